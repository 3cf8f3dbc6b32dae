//! Unmodified programs migrate home -> n2 -> n3 -> home repeatedly while they work, with no visible effect.
//!
//! By default each program makes a few moves on namespaces, as either root or an ordinary user. Two programs
//! also run in containers, as the other user; `HOMING_LAB=containers` runs all of them there. `--full` runs each as both
//! users. `--endurance` migrates each for as long as it runs, at least twenty times, on both backends.

mod inputs;
mod pipelines;
mod self_checking;
mod servers;
mod system;

use std::env;
use std::time::Duration;

use cluster_tests::check::{CheckError, Destination, Expectations, MigrationLog, Scenario, check};
use cluster_tests::harness::{BACKEND_VARIABLE, Tests};
use cluster_tests::lab::{Backend, LabNode, Ticks, User, Work};
use cluster_tests::support::{by_tier, cluster, is_endurance};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let length = if is_endurance() { RunLength::Long } else { RunLength::Short };
    let all = self_checking::WORKLOADS.iter().chain(system::WORKLOADS).chain(pipelines::WORKLOADS);
    let all = all.chain(servers::WORKLOADS);
    all.enumerate().fold(tests, |tests, (number, workload)| {
        let users = [User::Root, User::Worker];
        // A short run uses one of the users on namespaces and the other in containers.
        let (first, second) = (users[number % 2], users[1 - number % 2]);
        let containers_selected =
            env::var(BACKEND_VARIABLE).is_ok_and(|backend| backend == Backend::Containers.name());
        let runs_in_containers = containers_selected || number % CONTAINER_STRIDE == 0;
        let container_run = runs_in_containers.then_some((Backend::Containers, second));
        let short_runs: Vec<_> = [(Backend::Namespaces, first)].into_iter().chain(container_run).collect();
        let all = BACKENDS.into_iter().flat_map(|backend| users.map(|user| (backend, user))).collect();
        let as_both_users = [short_runs.clone(), vec![(Backend::Namespaces, second)]].concat();
        by_tier(short_runs, as_both_users, all).into_iter().fold(tests, |tests, (backend, user)| {
            let name = format!("{}_as_{}", workload.name, user.name());
            tests.on_if_installed(workload.needs, backend, &name, move |backend| {
                run_workload(workload, RunConfig { backend, user, length })
            })
        })
    })
}

/// A program that is migrated while it works.
struct Workload {
    name: &'static str,
    /// Required programs that a minimal Debian lacks.
    needs: &'static [&'static str],
    /// Installs the program's files at its home and returns how to run it.
    scenario: fn(&LabNode, RunLength) -> Scenario,
    /// Expected exit code.
    code: i32,
}

/// Size of a test run: how much work the program gets and how often it is migrated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunLength {
    Short,
    Long,
}

impl RunLength {
    fn select<T>(self, short: T, long: T) -> T {
        match self {
            RunLength::Short => short,
            RunLength::Long => long,
        }
    }
}

#[derive(Clone, Copy)]
struct RunConfig {
    backend: Backend,
    user: User,
    length: RunLength,
}

fn run_workload(workload: &Workload, RunConfig { backend, user, length }: RunConfig) {
    let lab = cluster(backend, 3);
    let mut scenario = (workload.scenario)(lab.node(1), length);
    scenario.program = scenario.program.user(user);
    scenario.dwell = length.select(Duration::from_millis(50), Duration::from_millis(1000));
    scenario.dwell_home = length.select(Duration::from_millis(50), Duration::from_millis(200));
    scenario.timeout = length.select(Duration::from_secs(60), Duration::from_secs(600));
    // A server runs until its clients finish, so limit its number of rounds.
    let long_rounds = if scenario.load.is_some() { SERVER_ROUNDS } else { usize::MAX };
    let route = [Destination::Node(2), Destination::Node(3), Destination::Home];
    let scenario = scenario.with_route(&route, length.select(2, long_rounds));
    // An I/O-bound program spends its CPU time in the shadow thread at home, so require no share of it at the guest.
    // A server must answer requests there instead.
    let is_cpu_bound = scenario.load.is_none() && scenario.work == Work::Computes;
    let away_share_min = if is_cpu_bound { length.select(0.0, 0.5) } else { 0.0 };
    let moves_min = length.select(route.len(), 20);
    let native_time_min = length.select(Duration::ZERO, LONG_NATIVE_TIME_MIN);
    let expect = Expectations { code: workload.code, native_time_min, moves_min, away_share_min };
    // On a loaded machine a short run can end before its route does. Its results have been compared all the same.
    let mut result = check(&lab, &scenario, expect);
    for _ in 1..length.select(RUNS_MAX, 1) {
        let Err(error @ CheckError::TooFewMoves { .. }) = &result else { break };
        println!("{error}");
        result = check(&lab, &scenario, expect);
    }
    let journey = result.unwrap_or_else(|error| {
        lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
        panic!("{}", error_chain(&error))
    });
    print_journey(&journey);
}

fn print_journey(journey: &MigrationLog) {
    for (time, message) in &journey.move_outputs {
        println!("{:7.3} s  {message}", time.as_secs_f64());
    }
    let seconds = |ticks: Ticks| format!("{}+{} ticks", ticks.user, ticks.system);
    println!("{:.1} s natively", journey.native_time.as_secs_f64());
    println!(
        "{} migrations, {:.0} % of the CPU time away (away {}, home {}; user+system)",
        journey.moves,
        100.0 * journey.away_share(),
        seconds(journey.away_ticks),
        seconds(journey.home_ticks),
    );
    if !journey.client_stats.is_empty() {
        println!("{} requests were served away", journey.requests_away);
    }
    for (number, served) in journey.client_stats.iter().enumerate() {
        let wait_ms = served.longest_wait.as_millis();
        println!("client {number}: {} requests, longest wait {wait_ms} ms", served.requests);
    }
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// The short runs that a program gets to complete its route once.
const RUNS_MAX: usize = 5;

const BACKENDS: [Backend; 2] = [Backend::Namespaces, Backend::Containers];

/// By default only the first program and the first server run in containers, which take three times as long as
/// namespaces to create and remove, and differ in little else.
const CONTAINER_STRIDE: usize =
    self_checking::WORKLOADS.len() + system::WORKLOADS.len() + pipelines::WORKLOADS.len();

/// Minimum native run time of a program in a long run.
const LONG_NATIVE_TIME_MIN: Duration = Duration::from_secs(20);

/// Number of rounds, of three moves each, for a server in a long run.
const SERVER_ROUNDS: usize = 20;
