//! Killing an agent or warden at any point of a migration before home commits it does not affect the program.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{
    Backend, Lab, LabNode, Program, ProgramOutput, User, homing, kill, resume, suspend,
};
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, by_tier, cluster, location_and_state, migrate, no_process_is_away, wait_for,
};

use crate::control::work::Worker;

/// A migration and the process that is killed during it. The wardens of a family that is already away are never chosen,
/// because their death kills the family.
#[derive(Clone, Copy, Debug)]
struct KillCase {
    from: &'static str,
    to: &'static str,
    victim: Victim,
}

/// The process to kill; the number identifies its node.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Agent(usize),
    HomeWarden,
    GuestWarden(usize),
}

const KILL_CASES: &[KillCase] = &[
    KillCase { from: "home", to: "n2", victim: Victim::Agent(1) },
    KillCase { from: "n2", to: "n3", victim: Victim::Agent(1) },
    KillCase { from: "home", to: "n2", victim: Victim::GuestWarden(2) },
    KillCase { from: "n2", to: "home", victim: Victim::Agent(2) },
    KillCase { from: "home", to: "n2", victim: Victim::HomeWarden },
    KillCase { from: "n2", to: "n3", victim: Victim::GuestWarden(3) },
    KillCase { from: "home", to: "n2", victim: Victim::Agent(2) },
    KillCase { from: "n2", to: "n3", victim: Victim::Agent(2) },
    KillCase { from: "n2", to: "home", victim: Victim::Agent(1) },
    KillCase { from: "n2", to: "n3", victim: Victim::Agent(3) },
];

pub(crate) fn a_kill_before_commit_is_harmless() {
    run_kill_cases(KILL_CASES, by_tier(5, KILL_CASES.len(), 10 * KILL_CASES.len()));
}

/// A home warden may die at any point before the commit: the program recovers by itself.
pub(crate) fn killing_the_home_warden_before_commit_is_harmless() {
    let leaving_home = KillCase { from: "home", to: "n2", victim: Victim::HomeWarden };
    run_kill_cases(&[leaving_home], by_tier(2, 5, 200));
}

fn run_kill_cases(cases: &[KillCase], times: usize) {
    let lab = cluster(Backend::Namespaces, 3);
    let worker = Worker::start(lab.node(1), "kills", User::Worker);
    let mut rng = Rng::new();
    let durations = MoveDurations::measure(&lab, &worker);
    for case in cases.iter().cycle().take(times) {
        let killed = (0..TRIES_MAX).any(|_| {
            ensure_at(&lab, &worker, case.from);
            kill_during_move(&lab, &worker, *case, durations.for_case(*case).mul_f64(rng.fraction()))
        });
        assert!(killed, "{case:?}: missed the window before the commit {TRIES_MAX} times");
        worker.wait_for_progress();
    }
    ensure_at(&lab, &worker, "home");
    wait_for("the guests to clean up", || no_process_is_away(&lab));
    println!("{} output lines match the native run", worker.finish());
}

/// Starts a migration and kills the victim after a delay. Returns true if the migration could still be rolled back at
/// that point.
fn kill_during_move(lab: &Lab, worker: &Worker<'_>, case: KillCase, delay: Duration) -> bool {
    let home = lab.node(1);
    let epoch = home.epoch(worker.pid());
    // Ignore existing guest wardens: one requested by an agent that was then killed still waits for its home for a
    // while.
    let earlier: Vec<u32> = lab.nodes().iter().flat_map(LabNode::guest_wardens).collect();
    let move_command =
        Program::new(homing().unwrap()).args(&["move", &worker.pid().to_string(), case.to]).user(User::Root);
    let running = home.exec(&move_command).unwrap();
    thread::sleep(delay);
    // The home warden commits by writing its record, so no commit can happen while it is stopped.
    let writers = home.home_wardens();
    writers.iter().copied().for_each(suspend);
    let is_before_commit = home.epoch(worker.pid()) == epoch;
    let victim = match case.victim {
        Victim::Agent(number) => lab.node(number).agent_pid(),
        Victim::HomeWarden => writers.first().copied(),
        Victim::GuestWarden(number) => {
            newest_guest_warden(lab.node(number)).filter(|pid| !earlier.contains(pid))
        }
    };
    let killed = victim.filter(|_| is_before_commit && !running.output_so_far().ends_with(b"\n"));
    killed.iter().copied().for_each(kill);
    writers.iter().copied().for_each(resume);
    let started = Instant::now();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    if killed.is_none() {
        // The victim did not exist yet, or the migration had already finished.
        assert_eq!(finished.code, 0, "{}", stderr_text(&finished));
        return false;
    }
    let took = started.elapsed();
    println!(
        "{case:?} after {delay:.1?}: exit code {} after {took:.1?}: {}",
        finished.code,
        stderr_text(&finished)
    );
    if let Victim::Agent(number) = case.victim {
        wait_for("the agent to exit", || lab.node(number).agent_pid().is_none());
        lab.node(number).start_agent().unwrap();
        lab.wait_for_members().unwrap();
    }
    let endpoints = [case.from, case.to].map(|name| if name == "home" { "n1" } else { name });
    let mut at = None;
    // Once no migration is in progress, a home warden exists only if the family is away.
    wait_for("the family to settle at one node", || {
        let expected = if home.home_wardens().is_empty() { "home" } else { "away" };
        at = location_and_state(lab, worker.pid()).filter(|(_, state)| state == expected);
        at.is_some()
    });
    let (at, _) = at.unwrap();
    assert!(endpoints.contains(&at.as_str()), "the family is at unexpected node {at}");
    if matches!(case.victim, Victim::HomeWarden) && finished.code == 0 {
        // A mere query may reach the new warden first, which then exits and is replaced. The kill hit that first
        // warden, so it does not count.
        assert_eq!(at, endpoints[1]);
        assert!(home.home_wardens().iter().all(|warden| Some(*warden) != killed));
        return false;
    }
    if !matches!(case.victim, Victim::Agent(_)) {
        assert_eq!((at.as_str(), finished.code), (endpoints[0], 1), "{}", stderr_text(&finished));
    }
    true
}

/// Moves the worker to `to` unless it is already there. This is also the first migration after each kill.
pub(crate) fn ensure_at(lab: &Lab, worker: &Worker<'_>, to: &str) {
    let name = if to == "home" { "n1" } else { to };
    if location_and_state(lab, worker.pid()).is_none_or(|(at, _)| at != name) {
        migrate(lab, worker.pid(), to);
    }
    if to == "home" {
        // Otherwise the next kill might hit the warden of this finished migration, which would test nothing.
        wait_for("the home warden to exit", || lab.node(1).home_wardens().is_empty());
    }
    worker.wait_for_progress();
}

/// Returns the most recently started guest warden.
fn newest_guest_warden(node: &LabNode) -> Option<u32> {
    node.guest_wardens().into_iter().max()
}

/// Measured duration of each kind of migration, from the start of the command to its exit.
struct MoveDurations {
    out: Duration,
    hop: Duration,
    back: Duration,
}

impl MoveDurations {
    fn measure(lab: &Lab, worker: &Worker<'_>) -> MoveDurations {
        let timed = |to| {
            let started = Instant::now();
            migrate(lab, worker.pid(), to);
            started.elapsed()
        };
        let durations = MoveDurations { out: timed("n2"), hop: timed("n3"), back: timed("home") };
        println!(
            "migrations take {:.1?} from home, {:.1?} between guests and {:.1?} to home",
            durations.out, durations.hop, durations.back
        );
        durations
    }

    fn for_case(&self, case: KillCase) -> Duration {
        match (case.from, case.to) {
            ("home", _) => self.out,
            (_, "home") => self.back,
            _ => self.hop,
        }
    }
}

fn stderr_text(finished: &ProgramOutput) -> String {
    String::from_utf8_lossy(&finished.stderr).trim().to_owned()
}

/// Maximum attempts per case; an attempt misses if the victim does not exist yet or the migration has finished.
const TRIES_MAX: usize = 20;
