//! Runs the simulator on many seeds, and tests the simulator itself: it finds planted bugs, and a seed reproduces its
//! run.
//!
//! `HOMING_SEED=1234 cargo nextest run --workspace --test simulator replay` runs a single seed; add
//! `HOMING_BUG=NobodyIsFenced` to plant a bug. `--endurance` runs a million seeds.

use std::panic::resume_unwind;
use std::thread;

use simulator::{Bug, FailPoint, Outcome, mode, run};
use test_tier::{by_tier, is_full};

/// Returns the command that reproduces a run.
fn replay_command(seed: u64, bug: Option<Bug>) -> String {
    let bug = bug.map_or(String::new(), |bug| format!("HOMING_BUG={bug:?} "));
    format!("HOMING_SEED={seed} {bug}cargo nextest run --workspace --test simulator replay --no-capture")
}

/// Counters summed over many runs.
#[derive(Default)]
struct Totals {
    events: u64,
    calls: u64,
    moves: u64,
    recoveries: u64,
    tasks: u64,
    hits: Vec<u64>,
}

impl Totals {
    fn add(&mut self, other: &Totals) {
        self.events += other.events;
        self.calls += other.calls;
        self.moves += other.moves;
        self.recoveries += other.recoveries;
        self.tasks += other.tasks;
        self.hits.resize(FailPoint::COUNT, 0);
        self.hits.iter_mut().zip(&other.hits).for_each(|(sum, hits)| *sum += hits);
    }
}

/// Calls `work(index, count)` on one thread per CPU and collects the results.
fn on_all_cpus<T: Send>(work: impl Fn(usize, usize) -> T + Sync) -> Vec<T> {
    let count = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let work = &work;
        let parts: Vec<_> = (0..count).map(|part| scope.spawn(move || work(part, count))).collect();
        parts.into_iter().map(|part| part.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

#[test]
fn no_seed_violates_an_invariant() {
    let total_seeds = by_tier(10_000, 50_000, 1_000_000);
    let started = std::time::Instant::now();
    let parts = on_all_cpus(|part, count| {
        let mut sum = Totals::default();
        for seed in (part as u64..total_seeds).step_by(count) {
            let Outcome { violation, events, calls, moves, recoveries, tasks, hits, .. } = run(seed, None);
            if let Some(violation) = violation {
                panic!("{:?}: {violation}\n{}", mode(seed), replay_command(seed, None));
            }
            sum.add(&Totals { events, calls, moves, recoveries, tasks, hits: hits.to_vec() });
        }
        sum
    });
    let mut sum = Totals::default();
    parts.iter().for_each(|part| sum.add(part));
    let Totals { events, calls, moves, recoveries, tasks, hits } = sum;
    let took = started.elapsed();
    println!(
        "{total_seeds} seeds, {events} events, {calls} calls, {moves} migrations, {recoveries} recoveries, \
         {tasks} job tasks in {took:.1?}"
    );
    println!("coverage points hit: {hits:?}");
    assert!(hits.iter().all(|hits| *hits > 0), "a coverage point was never hit: {hits:?}");
    assert!(recoveries > 0, "no family was recovered");
    assert!(tasks > 0, "no job was started");
}

#[test]
fn planted_bugs_are_found() {
    let max_seeds = if is_full() { FULL_BUG_SEEDS } else { SHORT_BUG_SEEDS };
    let bugs: Vec<Bug> = Bug::ALL.into_iter().filter(|bug| is_full() || !RARE_BUGS.contains(bug)).collect();
    let missed = on_all_cpus(|part, count| {
        let mut missed = Vec::new();
        for bug in bugs.iter().skip(part).step_by(count).copied() {
            match (0..max_seeds).find_map(|seed| Some((seed, run(seed, Some(bug)).violation?))) {
                Some((seed, violation)) => {
                    let violation: String = violation.chars().take(150).collect();
                    println!("{bug:?}: seed {seed}: {violation}");
                }
                None => missed.push(bug),
            }
        }
        missed
    });
    let missed = missed.concat();
    println!("bugs not found in {max_seeds} seeds: {missed:?}");
    assert_eq!(missed, []);
}

#[test]
fn a_seed_replays_what_it_found() {
    let found = (0..SHORT_BUG_SEEDS).find(|seed| run(*seed, Some(Bug::SourceRunsOn)).violation.is_some());
    let found = (found.expect("the planted bug should be found"), Some(Bug::SourceRunsOn));
    // The last two seeds also simulate a Raft cluster.
    for (seed, bug) in [found, (1, None), (2, None), (62, None), (63, None)] {
        let sum = |outcome: Outcome| (outcome.hash, outcome.events, outcome.violation);
        let first = run(seed, bug);
        assert_eq!(first.tasks > 0, [62, 63].contains(&seed));
        let first = sum(first);
        for _ in 0..10 {
            assert_eq!(sum(run(seed, bug)), first, "{}", replay_command(seed, bug));
        }
    }
}

#[test]
fn replay() {
    let seed =
        std::env::var("HOMING_SEED").map_or(0, |seed| seed.parse().expect("the seed should be a number"));
    let bug_name = std::env::var("HOMING_BUG").ok();
    let bug = Bug::ALL.into_iter().find(|bug| bug_name == Some(format!("{bug:?}")));
    let outcome = run(seed, bug);
    println!("{:?} {outcome:?}", mode(seed));
    assert_eq!(outcome.violation, None, "{}", replay_command(seed, bug));
}

/// Number of seeds within which a planted bug must be found.
const SHORT_BUG_SEEDS: u64 = 1_000;

/// Planted bugs that need many more seeds, so only a full run searches for them.
const RARE_BUGS: [Bug; 6] = [
    Bug::NobodyIsFenced,
    Bug::TakenBackAfterCalls,
    Bug::LateStopIsObeyed,
    Bug::HoldIsForever,
    Bug::AskerIsForgotten,
    Bug::DiscardBeforeRuns,
];

/// Number of seeds within which a planted bug must be found in a full run.
const FULL_BUG_SEEDS: u64 = 100_000;
