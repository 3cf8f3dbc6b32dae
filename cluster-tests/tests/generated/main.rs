//! Programs generated from seeds must behave the same away, and during migration, as natively: each system call returns
//! the same result, changes the same memory and leaves the same files.
//!
//! The programs first run natively three times, and whatever differs between those runs is not compared.
//! `HOMING_SEED=7` starts with program 7, and `HOMING_PROGRAMS=1` runs only that one.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod runs;
mod seldom;

use std::env;
use std::process::ExitCode;

use cluster_tests::check::Deviation;
use cluster_tests::harness::Tests;
use cluster_tests::lab::Ground;
use cluster_tests::support::{cluster, times};

use runs::{Runs, Travel};

fn main() -> ExitCode {
    Tests::new().on(Ground::Namespaces, "generated_programs_match_their_native_runs", compare).run()
}

fn compare(ground: Ground) {
    let lab = cluster(ground, 3);
    let mut runs = Runs::new(&lab);
    let first = number(FIRST_SWITCH).unwrap_or(1);
    let count = number(COUNT_SWITCH).unwrap_or(times(SHORT_COUNT, FULL_COUNT));
    let (mut calls, mut moves, mut returns, mut deviations) = (0, 0, 0, 0);
    for from in (first..first + count).step_by(BATCH) {
        let batch = from..(from + BATCH).min(first + count);
        let mut native = runs.play(&batch, Travel::None).record;
        for _ in 1..NATIVE_RUNS {
            native.keep_common(&runs.play(&batch, Travel::None).record);
        }
        assert!(
            native.len() >= batch.len() * LINES_MIN,
            "only {} comparable lines from {} programs",
            native.len(),
            batch.len()
        );
        for travel in [Travel::Away, Travel::AllTheTime] {
            let played = runs.play(&batch, travel);
            moves += played.moves;
            returns += if travel == Travel::Away { played.returns } else { 0 };
            let found = native.deviations(&played.record);
            found.iter().take(DEVIATIONS_MAX).for_each(|deviation| tell(travel, deviation));
            deviations += found.len();
        }
        calls += native.len();
        println!(
            "programs {first} to {}: {calls} calls, {moves} migrations, {returns} came home by themselves, {deviations} deviations",
            batch.end - 1
        );
        if deviations > DEVIATIONS_MAX {
            break;
        }
    }
    assert_eq!(deviations, 0, "system calls differed from the native run on {}", machine());
    // A program that has come home runs natively, so its comparison proves nothing.
    assert!(returns <= 1 + count / 5, "{returns} of {count} programs came home");
}

fn tell(travel: Travel, deviation: &Deviation) {
    println!("{travel:?}, {deviation}");
    println!(
        "  reproduce {FIRST_SWITCH}={} {COUNT_SWITCH}=1 cargo nextest run --workspace --test generated --no-capture",
        deviation.seed
    );
}

/// Describes the kernel and the CPU, on which deviations can depend.
fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap();
    let cpus = read("/proc/cpuinfo");
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")).unwrap_or_default();
    format!("Linux {}, CPU{}", read("/proc/sys/kernel/osrelease").trim(), model.trim())
}

fn number(switch: &str) -> Option<usize> {
    env::var(switch).ok().map(|text| text.parse().unwrap())
}

/// Environment variables that select the first seed and the number of programs.
const FIRST_SWITCH: &str = "HOMING_SEED";
const COUNT_SWITCH: &str = "HOMING_PROGRAMS";

const SHORT_COUNT: usize = 100;
const FULL_COUNT: usize = 10_400;

/// Number of programs that one process runs in sequence.
const BATCH: usize = 100;

const NATIVE_RUNS: usize = 3;

/// Minimum average number of comparable log lines per program.
const LINES_MIN: usize = 50;

/// Number of deviations after which the test stops.
const DEVIATIONS_MAX: usize = 50;
