//! Helpers shared by several test targets. They panic when the test should fail.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "test helpers may panic")]

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use policy::balance::Random;
pub use test_tier::{by_tier, is_endurance, is_full, repetitions};

use crate::harness::Tests;
use crate::lab::{Backend, Lab};

/// Returns whether to run one of a test's cases. `HOMING_CASE` can name a single one.
#[must_use]
pub fn is_selected(case: &str) -> bool {
    env::var("HOMING_CASE").map_or(true, |name| name == case)
}

/// Returns the CPU time of all threads of a process, or `None` once it has exited.
#[must_use]
pub fn cpu_time(pid: u32) -> Option<Duration> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let times = threads.filter_map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse().map(Duration::from_nanos).ok()
    });
    times.reduce(|sum, time| sum + time)
}

/// Returns the nice value of a process, or `None` once it has exited.
#[must_use]
pub fn nice(pid: u32) -> Option<i64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    text.rsplit(')').next()?.split_whitespace().nth(16)?.parse().ok()
}

/// Adds a test that needs the programs `needs`. It runs on namespaces, and with `--endurance` also in containers.
#[must_use]
pub fn on_backends(tests: Tests, needs: &[&str], name: &str, run: fn(Backend)) -> Tests {
    let tests = tests.on_if_installed(needs, Backend::Namespaces, name, run);
    if is_endurance() { tests.on_if_installed(needs, Backend::Containers, name, run) } else { tests }
}

/// A seeded pseudorandom number generator for tests.
#[derive(Clone, Debug)]
pub struct Rng(Random);

impl Rng {
    /// Creates a generator seeded from `HOMING_SEED`, or else from the seed of the whole run, and prints the seed.
    #[must_use]
    pub fn new() -> Rng {
        let seed = env::var(SEED_VARIABLE)
            .or_else(|_| env::var(RUN_SEED_VARIABLE))
            .map_or(1, |seed| seed.parse().unwrap());
        println!("{SEED_VARIABLE}={seed}");
        Rng(Random::new(seed))
    }

    /// Returns an independent generator, for example for another thread.
    #[must_use]
    pub fn split(&mut self) -> Rng {
        Rng(Random::new(self.0.next_bits()))
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        self.0.next_fraction()
    }

    /// Returns a number in `0..limit`.
    ///
    /// # Panics
    /// Panics if `limit` is 0.
    pub fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.0.next_bits() >> 32).unwrap() % limit
    }
}

impl Default for Rng {
    fn default() -> Rng {
        Rng::new()
    }
}

/// Starts a cluster of `count` nodes.
#[must_use]
pub fn cluster(backend: Backend, count: u8) -> Lab {
    let lab = Lab::new(backend, count).unwrap();
    lab.start_cluster().unwrap();
    lab
}

/// Returns the numbers of cached and forwarded calls of process `pid` of `n1`, from `homing why`.
#[must_use]
pub fn call_counts(lab: &Lab, pid: u32) -> (u64, u64) {
    let why = lab.node(1).homing(&["why", "--json", &pid.to_string()]).unwrap();
    assert_eq!(why.code, 0, "{}{}", String::from_utf8_lossy(&why.stderr), lab.node(2).logs());
    let report: serde_json::Value = serde_json::from_slice(&why.output).unwrap();
    (report["cached_calls"].as_u64().unwrap(), report["forwarded_calls"].as_u64().unwrap())
}

/// Migrates process `pid` of `n1`. On failure, prints the nodes' logs and panics with the error from `homing`.
#[track_caller]
pub fn migrate(lab: &Lab, pid: u32, to: &str) {
    expect_migrated(lab, try_to_migrate(lab, pid, to));
}

/// Like [`migrate`], but the process leaves without those that share memory with it, and that memory stays at home.
#[track_caller]
pub fn migrate_alone(lab: &Lab, pid: u32, to: &str) {
    expect_migrated(lab, try_to_migrate_alone(lab, pid, to));
}

/// Migrates process `pid` of `n1`.
///
/// # Errors
/// Returns the exit code and error output of `homing move` if it fails.
pub fn try_to_migrate(lab: &Lab, pid: u32, to: &str) -> Result<(), String> {
    run_move(lab, &[], pid, to)
}

/// Migrates process `pid` of `n1` without the processes that share memory with it.
///
/// # Errors
/// Returns the exit code and error output of `homing move --alone` if it fails.
pub fn try_to_migrate_alone(lab: &Lab, pid: u32, to: &str) -> Result<(), String> {
    run_move(lab, &["--alone"], pid, to)
}

fn run_move(lab: &Lab, flags: &[&str], pid: u32, to: &str) -> Result<(), String> {
    let moved = lab.node(1).homing(&[&["move"], flags, &[&pid.to_string(), to]].concat()).unwrap();
    match moved.code {
        0 => Ok(()),
        code => Err(format!("move to {to}: code {code}, {}", String::from_utf8_lossy(&moved.stderr))),
    }
}

#[track_caller]
fn expect_migrated(lab: &Lab, result: Result<(), String>) {
    if let Err(reason) = result {
        lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
        panic!("{reason}");
    }
}

/// Returns the node and state of a process, as `n1` reports them.
#[must_use]
pub fn location_and_state(lab: &Lab, pid: u32) -> Option<(String, String)> {
    let listed = lab.node(1).homing(&["ps", "--all", "--json"]).unwrap();
    let listed: serde_json::Value = serde_json::from_slice(&listed.output).unwrap_or_default();
    let process = listed["processes"].as_array()?.iter().find(|process| process["pid"] == pid)?;
    Some((process["at"].as_str()?.to_owned(), process["state"].as_str()?.to_owned()))
}

/// Kills the agents of these nodes, restarts them with the given flags and environment, and waits for the cluster.
#[track_caller]
pub fn restart_agents(lab: &Lab, nodes: RangeInclusive<usize>, flags: &[&str], env: &[(&str, &str)]) {
    for node in nodes.map(|number| lab.node(number)) {
        node.kill_agent();
        node.start_agent_with(flags, env).unwrap();
    }
    lab.wait_for_members().unwrap();
}

/// Returns whether no node has a body or a guest warden.
#[must_use]
pub fn no_process_is_away(lab: &Lab) -> bool {
    lab.nodes().iter().all(|node| node.bodies().unwrap().is_empty() && node.guest_wardens().is_empty())
}

/// Returns the reasons for which programs of `n1` came home by themselves. All programs must have exited.
#[must_use]
pub fn home_return_reasons(lab: &Lab) -> Vec<String> {
    wait_for("the wardens' final reports", || !lab.node(1).has_pending_home_returns());
    let events = lab.node(1).homing(&["events"]).unwrap().text();
    events
        .lines()
        .filter_map(|line| Some(line.split_once("came home by itself, for ")?.1.to_owned()))
        .collect()
}

/// Polls a condition, and panics on timeout with a message that names `what`.
#[track_caller]
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let is_met = poll(WAIT_TIMEOUT, || condition().then_some(())).is_some();
    assert!(is_met, "timed out after {WAIT_TIMEOUT:?} waiting for: {what}");
}

/// Calls `check` until it returns a value, or until the timeout.
pub fn poll<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let check_started = Instant::now();
        let (value, waited) = (check(), started.elapsed());
        if value.is_some() || waited >= timeout {
            return value;
        }
        // A check that starts processes would take a whole CPU from the nodes during a long wait.
        let pause = (16 * check_started.elapsed()).min(waited);
        thread::sleep(pause.clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

/// Timeout for every wait, generous enough for any machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Environment variable that sets the random seed, to reproduce a run.
const SEED_VARIABLE: &str = "HOMING_SEED";

/// The seed that `cluster-tests/run` has chosen. Unlike [`SEED_VARIABLE`], it does not select generated programs.
const RUN_SEED_VARIABLE: &str = "HOMING_RUN_SEED";
