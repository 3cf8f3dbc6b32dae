//! Measures programs that make many file system calls, on a guest with and without the file cache.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;

use cluster_tests::lab::{Program, User, programs_dir};
use cluster_tests::programs::BenchProgram;
use cluster_tests::support::WAIT_TIMEOUT;
use tempfile::{NamedTempFile, TempPath};

use crate::fixture::{Bench, MeasuredProgram, Result, path};
use crate::helper::Helper;
use crate::sample::Sample;
use crate::scale::sum_mebibytes;
use crate::table::{Goal, Row, Section, Unit};
use crate::{delay, lua};

/// The name, command and goal of each workload.
const WORKLOADS: [(&str, &str, f64); 8] = [
    (
        "Python's start with four imports",
        "/usr/bin/python3 -c 'import argparse, json, logging, subprocess'",
        1.5,
    ),
    ("import numpy", "/usr/bin/python3 -c 'import numpy'", 1.5),
    ("pytest with 200 tests", "/usr/bin/python3 -m pytest -q tests", 1.3),
    ("make -j2 of Lua", "make -s -B -j2", 1.3),
    ("md5sum of 200 MB", "md5sum large", 1.5),
    ("a computation that logs 5,000 lines", LOGGER, 1.5),
    ("grep -r of the kernel's headers", "grep -rc homing /usr/include/linux || true", 8.0),
    ("git status of one copy", "git -C headers status --short", 8.0),
];

/// Creates the files of the workloads. Git's copy keeps its old times, because Git reads every file that is as new as its index.
const SET_UP: &str = r#"cd "$0"; ln -s "$1" large
    mkdir tests; for file in $(seq 10); do for test in $(seq 20); do
        echo "def test_$test(): assert sum(range(${test}000)) == ${test}000 * (${test}000 - 1) // 2"
    done >tests/test_$file.py; done
    mkdir copies; for copy in $(seq 10); do cp -r /usr/include/linux copies/$copy; done
    cp -rp /usr/include/linux headers; cd headers; git init -q; git add .
    git -c user.name=bench -c user.email=bench@localhost commit -qm headers"#;

const LOGGER: &str = r#"perl -e '$| = 1; for (1..5000) { $sum += sqrt for 1..400; print "$sum\n" }' >log"#;

/// Runs each line of its input, and prints the microseconds that it took. Its own redirections are not timed.
const TIMER: &str = r#"set -e; cd "$0"; echo ready
    while read -r command; do
        { start=${EPOCHREALTIME/./}; eval "$command"; end=${EPOCHREALTIME/./}; } >/dev/null; echo $((end - start))
    done"#;

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let _large = create_files(bench)?;
    let start = |mode| start_timer(bench, mode);
    let mut timers = [start("on")?, start("off")?, start("off")?];
    let traps = Program::new(path(BenchProgram::Traps)).args(&["bash", "-c", TIMER, DIR]);
    let mut trapped = bench.run_as(User::Worker, &traps.env("TRAP_FILES", "1"))?;
    timers[..2].iter().try_for_each(|timer| bench.migrate(timer, "n2").map(drop))?;
    let rows = delay::with_delay(bench, &bench.lab.nodes()[..2], delay::calibrate(bench, 200.0)?, |_| {
        let measure_workload = |workload| {
            let [warm, awake, cold, uncached] = measure(bench, &mut timers, workload)?;
            let in_new_family = in_new_families(bench, &mut timers[2], workload)?;
            Ok([
                warm,
                awake,
                cold,
                in_new_family,
                uncached,
                with_bare_traps(bench, [&mut trapped, &mut timers[2]], workload)?,
            ])
        };
        let rows = WORKLOADS.into_iter().map(measure_workload).collect::<Result<Vec<_>>>()?;
        Ok(rows.into_iter().flatten().chain(with_ten_times_the_files(bench)?).collect())
    })?;
    Ok(Section { name: "File system calls, with a round trip of 0.2 ms", rows })
}

/// Measures how the time and the guest warden's memory grow with the number of files, with a warm cache.
fn with_ten_times_the_files(bench: &Bench) -> Result<[Row; 2]> {
    let (mut timer, guest) = (start_timer(bench, "on")?, bench.lab.node(2));
    let other_wardens = guest.guest_wardens();
    bench.migrate(&timer, "n2")?;
    let (mut one, mut ten) = (Sample::default(), Sample::default());
    for round in 0..=WARM_UP_ROUNDS + bench.pick(1, 5) {
        for (directory, sample) in [("copies/1", &mut one), ("copies", &mut ten)] {
            let time = time_ms(&mut timer, &format!("grep -rc homing {directory} || true"))?;
            if round > WARM_UP_ROUNDS {
                sample.push(time);
            }
        }
    }
    let warden = guest.guest_wardens().into_iter().find(|pid| !other_wardens.contains(pid));
    let status = format!("/proc/{}/status", warden.ok_or("the family has no guest warden")?);
    let memory = Sample::from_iter([sum_mebibytes(status.as_ref(), "RssAnon")]);
    Ok([
        Row::new("grep -r of ten copies of the headers", Unit::Millis, ten)
            .against("one copy", &one)
            .goal(Goal::AtMost(11.0)),
        Row::new("  private memory of the guest warden", Unit::Mebibytes, memory)
            .goal(Goal::AtMost(CACHE_MEBIBYTES_MAX)),
    ])
}

fn start_timer(bench: &Bench, mode: &str) -> Result<MeasuredProgram> {
    bench.run_as(User::Worker, &Program::new("bash").args(&["-c", TIMER, DIR]).env("HOMING_FILE_CACHE", mode))
}

fn time_ms(timer: &mut MeasuredProgram, command: &str) -> Result<f64> {
    Ok(*timer.query(command)?.first().ok_or("no time was printed")? / 1000.0)
}

/// Measures a command's first run in each of several families, as jobs would run it.
fn in_new_families(
    bench: &Bench,
    at_home: &mut MeasuredProgram,
    (_, command, _): (&str, &str, f64),
) -> Result<Row> {
    let (mut away, mut native) = (Sample::default(), Sample::default());
    for _ in 0..bench.pick(1, 3) {
        let mut timer = start_timer(bench, "on")?;
        bench.migrate(&timer, "n2")?;
        away.push(time_ms(&mut timer, command)?);
        native.push(time_ms(at_home, command)?);
    }
    Ok(Row::new("  in another family", Unit::Millis, away).against("native", &native))
}

/// Measures a command at home, with a supervisor that only lets each file system call continue.
fn with_bare_traps(
    bench: &Bench,
    [trapped, at_home]: [&mut MeasuredProgram; 2],
    (_, command, _): (&str, &str, f64),
) -> Result<Row> {
    let (mut with_traps, mut native) = (Sample::default(), Sample::default());
    for _ in 0..bench.pick(1, 3) {
        with_traps.push(time_ms(trapped, command)?);
        native.push(time_ms(at_home, command)?);
    }
    Ok(Row::new("  at home with bare traps", Unit::Millis, with_traps).against("native", &native))
}

fn measure(
    bench: &Bench,
    timers: &mut [MeasuredProgram; 3],
    (what, command, goal): (&str, &str, f64),
) -> Result<[Row; 4]> {
    let time = |timer: &mut MeasuredProgram, sample: &mut Sample| -> Result<()> {
        sample.push(time_ms(timer, command)?);
        Ok(())
    };
    let [mut cold, mut uncached, mut unused] = [(); 3].map(|()| Sample::default());
    let [with_cache, without_cache, at_home] = timers;
    // This fills home's page cache, and lets Python write its bytecode.
    time(at_home, &mut unused)?;
    time(with_cache, &mut cold)?;
    (0..WARM_UP_ROUNDS).try_for_each(|_| time(with_cache, &mut unused))?;
    let mut alternate = |rounds| -> Result<_> {
        let (mut cached, mut native) = (Sample::default(), Sample::default());
        for _ in 0..rounds {
            time(with_cache, &mut cached)?;
            time(at_home, &mut native)?;
        }
        Ok((cached, native))
    };
    let (cached, native) = alternate(bench.pick(1, 5))?;
    let awake = Helper::start(bench, BenchProgram::Awake, &[])?;
    let (cached_awake, native_awake) = alternate(bench.pick(1, 5))?;
    drop(awake);
    // Other rounds in between would let the cache's session end.
    (0..bench.pick(1, 3)).try_for_each(|_| time(without_cache, &mut uncached))?;
    Ok([
        Row::new(what, Unit::Millis, cached).against("native", &native).goal(Goal::AtMost(goal)),
        Row::new("  with the CPUs kept awake", Unit::Millis, cached_awake).against("native", &native_awake),
        Row::new("  the first time", Unit::Millis, cold).against("native", &native),
        Row::new("  without the file cache", Unit::Millis, uncached).against("native", &native),
    ])
}

/// Returns the large file. It is on disk, because the nodes' own files are on tmpfs, whose pages no guest keeps.
fn create_files(bench: &Bench) -> Result<TempPath> {
    let mut large = NamedTempFile::new_in(programs_dir()?)?;
    large.as_file().set_permissions(Permissions::from_mode(0o644))?;
    io::copy(&mut File::open("/dev/urandom")?.take(200_000_000), &mut large)?;
    let large = large.into_temp_path();
    let home = bench.lab.node(1);
    home.run(&["mkdir", "-pm", "777", DIR])?;
    let set_up = Program::new("sh").args(&["-ec", SET_UP, DIR, &large.to_string_lossy()]).user(User::Worker);
    let finished = home.exec(&set_up)?.finish(WAIT_TIMEOUT)?;
    if finished.code != 0 {
        return Err(String::from_utf8_lossy(&finished.stderr).into());
    }
    lua::install(home, DIR)?;
    Ok(large)
}

/// Home promises a file only once it has been used repeatedly.
const WARM_UP_ROUNDS: usize = 2;

/// The documented limits for names, held files and read-ahead.
const CACHE_MEBIBYTES_MAX: f64 = 16.0 + 64.0 + 16.0;

const DIR: &str = "/tmp/files";
