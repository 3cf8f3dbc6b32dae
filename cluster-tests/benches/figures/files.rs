//! Measures programs that make many file system calls, on a guest with and without the file cache.

use std::fs;
use std::path::Path;

use cluster_tests::lab::{Program, User};

use crate::delay;
use crate::fixture::{Bench, MeasuredProgram, Result};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// The name, command and goal of each workload.
const WORKLOADS: [(&str, &str, f64); 5] = [
    (
        "Python's start with four imports",
        "/usr/bin/python3 -c 'import argparse, json, logging, subprocess'",
        1.5,
    ),
    ("make -j2 of 17 C files", "make -s -B -j2 CFLAGS=-O1 $(for c in *.c; do echo ${c%c}o; done)", 1.3),
    ("md5sum of 200 MB", "md5sum large", 1.5),
    ("a computation that logs 5,000 lines", LOGGER, 1.5),
    ("grep -r of the kernel's headers", "grep -rc homing /usr/include/linux || true", 8.0),
];

const LOGGER: &str = r#"perl -e '$| = 1; for (1..5000) { $sum += sqrt for 1..400; print "$sum\n" }' >log"#;

/// Runs each line of its input, and prints the microseconds that it took.
const TIMER: &str = r#"set -e; cd "$0"; echo ready
    while read -r command; do
        start=${EPOCHREALTIME/./}; eval "$command" >/dev/null; echo $((${EPOCHREALTIME/./} - start))
    done"#;

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    create_files(bench)?;
    let start = |mode| {
        bench.run_as(
            User::Worker,
            &Program::new("bash").args(&["-c", TIMER, DIR]).env("HOMING_FILE_CACHE", mode),
        )
    };
    let mut timers = [start("on")?, start("off")?, start("off")?];
    timers[..2].iter().try_for_each(|timer| bench.migrate(timer, "n2").map(drop))?;
    let rows = delay::with_delay(bench, &bench.lab.nodes()[..2], delay::calibrate(bench, 200.0)?, |_| {
        WORKLOADS
            .into_iter()
            .map(|workload| measure(bench, &mut timers, workload))
            .collect::<Result<Vec<_>>>()
    })?;
    Ok(Section {
        name: "File system calls, with a round trip of 0.2 ms",
        rows: rows.into_iter().flatten().collect(),
    })
}

fn measure(
    bench: &Bench,
    timers: &mut [MeasuredProgram; 3],
    (what, command, goal): (&str, &str, f64),
) -> Result<[Row; 2]> {
    let mut samples = [(); 3].map(|()| Sample::default());
    // The first round warms the caches.
    for round in 0..=bench.pick(1, 3) {
        for (timer, sample) in timers.iter_mut().zip(&mut samples) {
            let micros = *timer.query(command)?.first().ok_or("no time was printed")?;
            if round > 0 {
                sample.push(micros / 1000.0);
            }
        }
    }
    let [cached, uncached, native] = samples;
    Ok([
        Row::new(what, Unit::Millis, cached).against("native", &native).goal(Goal::AtMost(goal)),
        Row::new("  without the file cache", Unit::Millis, uncached).against("native", &native),
    ])
}

/// Creates the working directory, with the sources of the differential fuzzer's program.
fn create_files(bench: &Bench) -> Result<()> {
    let home = bench.lab.node(1);
    home.run(&["sh", "-ec", "mkdir -pm 777 $0; head -c 200000000 /dev/urandom >$0/large", DIR])?;
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/generated"))? {
        let entry = entry?;
        home.write_file(&format!("{DIR}/{}", entry.file_name().display()), &fs::read(entry.path())?)?;
    }
    Ok(())
}

const DIR: &str = "/tmp/files";
