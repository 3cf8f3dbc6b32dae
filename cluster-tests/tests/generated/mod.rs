//! Programs generated from seeds must behave the same away, and during migration, as natively: each system call returns
//! the same result, changes the same memory and leaves the same files.
//!
//! The programs first run natively three times, and whatever differs between those runs is not compared.
//! `HOMING_SEED=7` starts with program 7, and `HOMING_PROGRAMS=1` runs only that one.

mod rare;
mod runs;

use std::env;

use cluster_tests::check::Deviation;
use cluster_tests::harness::Tests;
use cluster_tests::lab::Backend;
use cluster_tests::support::{by_tier, cluster, is_full};

pub(crate) use rare::RARE_OPERATIONS;
use runs::{BatchRunner, MigrationMode};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on(
            Backend::Namespaces,
            "generated_programs_match_their_native_runs",
            generated_programs_match_their_native_runs,
        )
        .repeat_in_check_mode("generated_programs_match_their_native_runs")
}

fn generated_programs_match_their_native_runs(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut runner = BatchRunner::new(&lab);
    let first = env_number(SEED_VARIABLE).unwrap_or(1);
    let count = env_number(COUNT_VARIABLE).unwrap_or(by_tier(SHORT_COUNT, FULL_COUNT, ENDURANCE_COUNT));
    let (mut calls, mut moves, mut deviations) = (0, 0, 0);
    let mut returns = [0; MODES.len()];
    for from in (first..first + count).step_by(BATCH) {
        let batch = from..(from + BATCH).min(first + count);
        let mut native = runner.run_batch(&batch, MigrationMode::None).record;
        for _ in 1..NATIVE_RUNS {
            native.keep_common(&runner.run_batch(&batch, MigrationMode::None).record);
        }
        assert!(
            native.len() >= batch.len() * LINES_MIN,
            "only {} comparable lines from {} programs",
            native.len(),
            batch.len()
        );
        for (mode, returns) in
            MODES.into_iter().zip(&mut returns).take(if is_full() { MODES.len() } else { SHORT_MODES })
        {
            let mut tries = (0..TRIES_MAX).map(|_| runner.run_batch(&batch, mode));
            // The first migration precedes the programs, and a short batch can end before the second.
            let result = tries.find(|result| {
                mode.stays_away()
                    || result.moves > 1
                    || batch.len() < SHORT_COUNT
                    || !native.deviations(&result.record).is_empty()
            });
            let result = result.expect("no running program has migrated");
            moves += result.moves;
            *returns += if mode.stays_away() { result.returns } else { 0 };
            let found = native.deviations(&result.record);
            found.iter().take(DEVIATIONS_MAX).for_each(|deviation| print_deviation(mode, deviation));
            deviations += found.len();
        }
        calls += native.len();
        println!(
            "programs {first} to {}: {calls} calls, {moves} migrations, {} came home by themselves, {deviations} deviations",
            batch.end - 1,
            returns.iter().sum::<usize>()
        );
        if deviations > DEVIATIONS_MAX {
            break;
        }
    }
    assert_eq!(deviations, 0, "system calls differed from the native run on {}", describe_machine());
    // A program that has come home runs natively, so its comparison proves nothing.
    for (mode, returns) in MODES.into_iter().zip(returns) {
        assert!(returns <= 1 + count / 5, "{mode:?}: {returns} of {count} programs came home");
    }
}

fn print_deviation(mode: MigrationMode, deviation: &Deviation) {
    println!("{mode:?}, {deviation}");
    println!(
        "  reproduce {SEED_VARIABLE}={} {COUNT_VARIABLE}=1 cargo nextest run --workspace --test lab generated:: --no-capture",
        deviation.seed
    );
}

/// Describes the kernel and the CPU, on which deviations can depend.
fn describe_machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap();
    let cpus = read("/proc/cpuinfo");
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    format!("Linux {}, CPU{}", read("/proc/sys/kernel/osrelease").trim(), model.trim())
}

fn env_number(variable: &str) -> Option<usize> {
    env::var(variable).ok().map(|text| text.parse().unwrap())
}

/// Environment variables that select the first seed and the number of programs.
const SEED_VARIABLE: &str = "HOMING_SEED";
const COUNT_VARIABLE: &str = "HOMING_PROGRAMS";

/// The short form uses only the first [`SHORT_MODES`].
const MODES: [MigrationMode; 4] =
    [MigrationMode::Away, MigrationMode::Constant, MigrationMode::AwayAlone, MigrationMode::ConstantAlone];
const SHORT_MODES: usize = 3;

const SHORT_COUNT: usize = 12;
const FULL_COUNT: usize = 200;
const ENDURANCE_COUNT: usize = 10_400;

/// Number of programs that one process runs in sequence.
const BATCH: usize = 100;

pub(crate) const NATIVE_RUNS: usize = 3;

/// Minimum average number of comparable log lines per program.
const LINES_MIN: usize = 50;

/// Number of deviations after which the test stops.
const DEVIATIONS_MAX: usize = 50;

const TRIES_MAX: usize = 5;
