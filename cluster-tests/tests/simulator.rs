//! Runs the simulator on many seeds, and tests the simulator itself: it finds planted bugs, and a seed reproduces its
//! run.
//!
//! `HOMING_SEED=1234 cargo nextest run -p cluster-tests --test simulator replay` runs a single seed; add
//! `HOMING_BUG=NobodyIsFenced` to plant a bug. `HOMING_FULL=1` runs a million seeds.

use std::panic::resume_unwind;
use std::thread;

use cluster_tests::simulator::{Bug, Outcome, Point, mode, run};

/// Returns `full` if `HOMING_FULL` is set, and `short` otherwise.
fn seeds(few: u64, all: u64) -> u64 {
    if std::env::var_os("HOMING_FULL").is_some() { all } else { few }
}

/// Returns the command that reproduces a run.
fn line(seed: u64, bug: Option<Bug>) -> String {
    let bug = bug.map_or(String::new(), |bug| format!("HOMING_BUG={bug:?} "));
    format!("HOMING_SEED={seed} {bug}cargo nextest run -p cluster-tests --test simulator replay --no-capture")
}

/// Counters summed over many runs.
#[derive(Default)]
struct Sum {
    events: u64,
    calls: u64,
    moves: u64,
    tasks: u64,
    hits: Vec<u64>,
}

impl Sum {
    fn add(&mut self, other: &Sum) {
        self.events += other.events;
        self.calls += other.calls;
        self.moves += other.moves;
        self.tasks += other.tasks;
        self.hits.resize(Point::COUNT, 0);
        self.hits.iter_mut().zip(&other.hits).for_each(|(sum, hits)| *sum += hits);
    }
}

/// Calls `work(index, count)` on one thread per CPU and collects the results.
fn on_all_processors<T: Send>(work: impl Fn(usize, usize) -> T + Sync) -> Vec<T> {
    let count = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let work = &work;
        let parts: Vec<_> = (0..count).map(|part| scope.spawn(move || work(part, count))).collect();
        parts.into_iter().map(|part| part.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

#[test]
fn nothing_goes_wrong() {
    let all = seeds(SEEDS_FEW, SEEDS_ALL);
    let began = std::time::Instant::now();
    let parts = on_all_processors(|part, count| {
        let mut sum = Sum::default();
        for seed in (part as u64..all).step_by(count) {
            let Outcome { wrong, events, calls, moves, tasks, hits, .. } = run(seed, None);
            if let Some(wrong) = wrong {
                panic!("{:?}: {wrong}\n{}", mode(seed), line(seed, None));
            }
            sum.add(&Sum { events, calls, moves, tasks, hits: hits.to_vec() });
        }
        sum
    });
    let mut sum = Sum::default();
    parts.iter().for_each(|part| sum.add(part));
    let Sum { events, calls, moves, tasks, hits } = sum;
    let took = began.elapsed();
    println!(
        "{all} seeds, {events} events, {calls} calls, {moves} migrations, {tasks} job tasks in {took:.1?}"
    );
    println!("coverage points hit: {hits:?}");
    assert!(hits.iter().all(|hits| *hits > 0), "a coverage point was never hit: {hits:?}");
    assert!(tasks > 0, "no job was started");
}

#[test]
fn planted_bugs_are_found() {
    let most = seeds(BUG_SEEDS_FEW, BUG_SEEDS_ALL);
    let is_full = most == BUG_SEEDS_ALL;
    let bugs: Vec<Bug> = Bug::ALL.into_iter().filter(|bug| is_full || !SELDOM.contains(bug)).collect();
    let missed = on_all_processors(|part, count| {
        let mut missed = Vec::new();
        for bug in bugs.iter().skip(part).step_by(count).copied() {
            match (0..most).find_map(|seed| Some((seed, run(seed, Some(bug)).wrong?))) {
                Some((seed, wrong)) => {
                    let wrong: String = wrong.chars().take(150).collect();
                    println!("{bug:?}: seed {seed}: {wrong}");
                }
                None => missed.push(bug),
            }
        }
        missed
    });
    let missed = missed.concat();
    println!("bugs not found in {most} seeds: {missed:?}");
    assert_eq!(missed, []);
}

#[test]
fn a_seed_replays_what_it_found() {
    let found = (0..BUG_SEEDS_FEW).find(|seed| run(*seed, Some(Bug::SourceRunsOn)).wrong.is_some());
    let found = (found.expect("the planted bug should be found"), Some(Bug::SourceRunsOn));
    // The last two seeds also simulate a Raft cluster.
    for (seed, bug) in [found, (1, None), (2, None), (62, None), (63, None)] {
        let sum = |outcome: Outcome| (outcome.hash, outcome.events, outcome.wrong);
        let first = run(seed, bug);
        assert_eq!(first.tasks > 0, [62, 63].contains(&seed));
        let first = sum(first);
        for _ in 0..10 {
            assert_eq!(sum(run(seed, bug)), first, "{}", line(seed, bug));
        }
    }
}

#[test]
fn replay() {
    let Some(seed) = std::env::var("HOMING_SEED").ok().and_then(|seed| seed.parse().ok()) else { return };
    let named = std::env::var("HOMING_BUG").ok();
    let bug = Bug::ALL.into_iter().find(|bug| named == Some(format!("{bug:?}")));
    let outcome = run(seed, bug);
    println!("{:?} {outcome:?}", mode(seed));
    assert_eq!(outcome.wrong, None, "{}", line(seed, bug));
}

/// Number of seeds in a default run.
const SEEDS_FEW: u64 = 10_000;

/// Number of seeds with `HOMING_FULL=1`.
const SEEDS_ALL: u64 = 1_000_000;

/// Number of seeds within which a planted bug must be found.
const BUG_SEEDS_FEW: u64 = 1_000;

/// Planted bugs that need many more seeds, so only a full run searches for them.
const SELDOM: [Bug; 6] = [
    Bug::NobodyIsFenced,
    Bug::TakenBackAfterCalls,
    Bug::LateStopIsObeyed,
    Bug::HoldIsForever,
    Bug::AskerIsForgotten,
    Bug::DiscardBeforeRuns,
];

/// Number of seeds within which a planted bug must be found with `HOMING_FULL=1`.
const BUG_SEEDS_ALL: u64 = 100_000;
