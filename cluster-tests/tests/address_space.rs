//! Programs generated from seeds change their address space while they are migrated continuously.
//!
//! Each program checks its memory and its files against a model, and logs the result of every call. The log must equal that of
//! a native run, which also shows that the model is right. `docs/internals/contributing.md` lists the variables that select programs.

use std::env;
use std::ops::Range;
use std::time::Instant;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Program, RunningProgram, User};
use cluster_tests::migrator::{Cluster, Tally, number_from_env};
use cluster_tests::programs::address_space;
use cluster_tests::support::{WAIT_TIMEOUT, by_tier};
use tempfile::TempDir;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests.on(
        Backend::Namespaces,
        "memory_matches_its_model_under_constant_migration",
        memory_matches_its_model_under_constant_migration,
    )
}

fn memory_matches_its_model_under_constant_migration(backend: Backend) {
    let cluster = Cluster::start(backend);
    let directory = TempDir::new().unwrap();
    cluster.lab.node(1).install(&address_space(directory.path()).unwrap(), PROGRAM).unwrap();
    let first = number_from_env("HOMING_SEED").unwrap_or(1);
    let count = number_from_env("HOMING_PROGRAMS");
    let end = first + count.unwrap_or(by_tier(10, 200, 5000));
    let (mut tally, mut different) = (Tally::default(), Vec::new());
    let batches = (first..end).step_by(BATCH).map(|from| from..(from + BATCH).min(end));
    // A program waits until it has left home, but for no further migration, so a few more may have to run.
    let spare_batches =
        (end..).take(if count.is_some() { 0 } else { SPARE_PROGRAMS }).map(|seed| seed..seed + 1);
    for seeds in batches.chain(spare_batches) {
        let from = seeds.start;
        if from >= end && tally.hops > 0 {
            break;
        }
        let native = run_natively(&cluster, &seeds);
        let (migrated, failure) = run_migrating(&cluster, &seeds, &mut tally);
        for (seed, (native, migrated)) in seeds.clone().zip(logs(&native).zip(logs(&migrated))) {
            if native != migrated {
                report(seed, native, migrated);
                different.push(seed);
            }
        }
        if let Some(failure) = failure {
            let (seed, unfinished) =
                (from + logs(&migrated).count(), migrated.rsplit(END_MARKER).next().unwrap());
            panic!("program {seed} {failure}\n{tally}\nprogram log so far:\n{unfinished}");
        }
        assert_eq!(logs(&migrated).count(), seeds.len());
        println!(
            "programs {first} to {}: {} migrations, {} differ",
            seeds.end - 1,
            tally.migrations,
            different.len()
        );
        if different.len() >= DIFFERENCES_MAX {
            break;
        }
    }
    println!("{tally}");
    assert!(different.is_empty(), "these programs differ from their native runs: {different:?}");
    assert!(tally.hops > 0 || count.is_some(), "no program has migrated between guests");
}

fn start(cluster: &Cluster, seeds: &Range<usize>, mode: &str) -> RunningProgram {
    let classes = env::var("HOMING_CLASSES").unwrap_or_else(|_| "all".to_owned());
    let args = [&seeds.start.to_string(), &seeds.len().to_string(), User::Worker.home(), &classes, mode];
    let trace = env::var_os("HOMING_TRACE").map(|_| "trace");
    cluster.lab.node(1).exec(&Program::new(PROGRAM).args(&args).args(trace.as_slice())).unwrap()
}

fn run_natively(cluster: &Cluster, seeds: &Range<usize>) -> String {
    let finished = start(cluster, seeds, "native").finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "native run failed: {}", String::from_utf8_lossy(&finished.stderr));
    let output = String::from_utf8(finished.output).unwrap();
    assert_eq!(logs(&output).count(), seeds.len());
    let wrong = logs(&output).find(|log| log.contains(MISMATCH_MARKER));
    assert!(wrong.is_none(), "the model does not describe this kernel:\n{}", wrong.unwrap());
    output
}

/// Runs the programs under constant migration. Returns the output and, if the process did not finish, a description of
/// the failure.
fn run_migrating(cluster: &Cluster, seeds: &Range<usize>, tally: &mut Tally) -> (String, Option<String>) {
    let mut running = start(cluster, seeds, "migrating");
    let (mut output, mut last_progress) = (Vec::new(), Instant::now());
    let mut route = ROUTE.iter().cycle();
    while !running.has_exited().unwrap() {
        cluster.migrate(running.pid(), route.next().unwrap(), tally);
        let now = running.output_so_far();
        if now.len() > output.len() {
            (output, last_progress) = (now, Instant::now());
        } else if last_progress.elapsed() > WAIT_TIMEOUT {
            // Returning kills the process, so the diagnosis cannot be left to the caller.
            let failure = format!("hangs or cannot leave home\n{}", cluster.diagnosis());
            return (String::from_utf8_lossy(&output).into_owned(), Some(failure));
        }
    }
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    let errors = String::from_utf8_lossy(&finished.stderr);
    let failure = (finished.code != 0)
        .then(|| format!("exited with {}: {errors}\n{}", finished.code, cluster.diagnosis()));
    (String::from_utf8_lossy(&finished.output).into_owned(), failure)
}

/// Splits `output` into the logs of the programs that have finished.
fn logs(output: &str) -> impl Iterator<Item = &str> {
    output.split_inclusive(END_MARKER).filter(|log| log.ends_with(END_MARKER))
}

/// Prints a log up to its first difference.
fn report(seed: usize, native: &str, migrated: &str) {
    println!("program {seed} differs; repeat it with HOMING_SEED={seed} HOMING_PROGRAMS=1");
    for (native, migrated) in native.lines().zip(migrated.lines()) {
        if native != migrated {
            return println!("  native:   {native}\n  migrated: {migrated}");
        }
        println!("            {native}");
    }
}

const PROGRAM: &str = "/tmp/address_space";

/// The last line of a program's log, and the marker of a line that reports a mismatch with the model.
const END_MARKER: &str = "end\n";
const MISMATCH_MARKER: &str = "WRONG";

/// Migration targets in order. Most moves are between guests, because the programs pause while they are at home.
const ROUTE: [&str; 5] = ["n2", "n3", "n2", "n3", "home"];

/// Number of programs that one process runs in sequence.
const BATCH: usize = 100;

const SPARE_PROGRAMS: usize = 50;

/// No new batch is started once this many programs have differed from their native runs.
const DIFFERENCES_MAX: usize = 10;
