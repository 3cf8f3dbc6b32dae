//! Compares this build with the `homing` binary in `HOMING_ANOTHER_VERSION`, on two clusters that run the same steps
//! alternately.

use std::path::Path;
use std::time::Instant;
use std::{env, fs};

use cluster_tests::lab::{self, Program};
use cluster_tests::programs::BenchProgram;
use tempfile::TempPath;

use crate::calls::{self, EXEC, GETPPID, LARGE_READ, LARGE_WRITE, PIPE, READ, WRITE};
use crate::criu;
use crate::fixture::{Bench, MeasuredProgram, Result, host_path, prefault_memory};
use crate::freezes::LEGS;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let Some((other, _binary)) = start_another_version(bench)? else {
        return Ok(Section {
            name: "Another version: skipped; HOMING_ANOTHER_VERSION is not set",
            rows: Vec::new(),
        });
    };
    let mut figures = [Figures::default(), Figures::default()];
    let steps: [(Step, usize); 5] = [
        (forwarded_calls, bench.pick(1, 5)),
        (statements, bench.pick(1, 5)),
        (known_program, bench.pick(3, 9)),
        (moves, bench.pick(1, 3)),
        (dirtied_heap, bench.pick(1, 3)),
    ];
    for (measure, rounds) in steps {
        for round in 0..rounds {
            for side in [round % 2, 1 - round % 2] {
                measure([bench, &other][side], &mut figures[side])?;
            }
        }
    }
    let [Figures(this_build), Figures(other_build)] = figures;
    let rows = this_build
        .into_iter()
        .zip(other_build)
        .map(|(row, other)| row.against("other version", &other.values));
    Ok(Section { name: "Compared with another version", rows: rows.collect() })
}

/// Starts a cluster of the other version, if there is one. It needs the returned file.
pub(crate) fn start_another_version(bench: &Bench) -> Result<Option<(Bench, TempPath)>> {
    let Some(program) = env::var_os("HOMING_ANOTHER_VERSION") else { return Ok(None) };
    // Copy the binary into the programs directory, which the nodes can see.
    let shared = TempPath::try_from_path(lab::programs_dir()?.join("bench-another-homing"))?;
    fs::copy(Path::new(&program), &shared)?;
    Ok(Some((Bench::with_binary(&shared, bench.is_quick)?, shared)))
}

type Step = fn(&Bench, &mut Figures) -> Result<()>;

#[derive(Default)]
struct Figures(Vec<Row>);

impl Figures {
    fn add(&mut self, label: &str, unit: Unit, value: f64) -> &mut Row {
        let index = self.0.iter().position(|row| row.what == label).unwrap_or(self.0.len());
        if index == self.0.len() {
            self.0.push(Row::new(label, unit, Sample::default()));
        }
        self.0[index].values.push(value);
        &mut self.0[index]
    }
}

fn forwarded_calls(bench: &Bench, figures: &mut Figures) -> Result<()> {
    let mut program = calls::start_away(bench)?;
    for kind in [GETPPID, READ, WRITE, LARGE_READ, LARGE_WRITE, PIPE, EXEC] {
        figures.add(kind.label, Unit::Micros, calls::time_calls(&mut program, kind, kind.count / 2)?.p50_us);
    }
    Ok(())
}

fn statements(bench: &Bench, figures: &mut Figures) -> Result<()> {
    let mut python = bench.run(&Program::new("python3").args(&["-uc", TIMER]))?;
    bench.migrate_via_cli(&python, "n2")?;
    for (label, statement) in STATEMENTS {
        figures.add(
            label,
            Unit::Micros,
            *python.query(statement)?.first().ok_or("expected a time from the Python timer")?,
        );
    }
    Ok(())
}

/// Migrates a perl program to a node where another process of the same program has run.
fn known_program(bench: &Bench, figures: &mut Figures) -> Result<()> {
    let perl = Program::new("perl").args(&["-e", PERL]);
    bench.migrate_via_cli(&bench.run(&perl)?, "n2")?;
    let program = bench.run(&perl)?;
    let MoveTimes { whole_ms, pause_ms } = time_move(bench, &program, "n2")?;
    figures.add("whole migration of perl, to a node that has had it", Unit::Millis, whole_ms).goal =
        Some(Goal::AtMost(0.2));
    figures.add("  its reported pause", Unit::Millis, pause_ms);
    figures.add("  a move to where it is", Unit::Millis, time_move(bench, &program, "n2")?.whole_ms);
    Ok(())
}

fn moves(bench: &Bench, figures: &mut Figures) -> Result<()> {
    for &mebibytes in bench.pick(&[16][..], &[16, 256]) {
        prefault_memory(mebibytes * 3);
        let program = bench.start(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
        for (leg, to) in LEGS {
            let (freeze_ms, MoveTimes { whole_ms, .. }) = freeze_and_times(bench, &program, to)?;
            figures.add(&format!("freeze, {mebibytes} MiB, {leg}"), Unit::Millis, freeze_ms);
            figures.add(&format!("whole migration, {mebibytes} MiB, {leg}"), Unit::Millis, whole_ms);
        }
    }
    Ok(())
}

fn dirtied_heap(bench: &Bench, figures: &mut Figures) -> Result<()> {
    for &(mebibytes, ratio_to_criu) in bench.pick(&HEAPS[..1], &HEAPS) {
        prefault_memory(mebibytes * 2);
        let program = bench.start(BenchProgram::Ticks, &[&mebibytes.to_string(), "80"])?;
        let smaps_ms = time_smaps(bench, &program)?;
        let (freeze_ms, MoveTimes { whole_ms, pause_ms }) = freeze_and_times(bench, &program, "n2")?;
        figures.add(&format!("freeze, {mebibytes} MiB, 80 MB/s"), Unit::Millis, freeze_ms).goal =
            (mebibytes == 1024).then_some(Goal::AtMost(0.5));
        figures.add(&format!("  reported pause, {mebibytes} MiB"), Unit::Millis, pause_ms);
        figures.add(&format!("  reading its smaps, {mebibytes} MiB"), Unit::Millis, smaps_ms);
        figures.add(&format!("whole migration, {mebibytes} MiB, 80 MB/s"), Unit::Millis, whole_ms).goal =
            Some(Goal::AtMost((100.0 * criu::GOAL / ratio_to_criu).floor() / 100.0));
    }
    Ok(())
}

/// Returns the milliseconds that the kernel needs to list a program's mappings with their flags, as each freeze must.
fn time_smaps(bench: &Bench, program: &MeasuredProgram) -> Result<f64> {
    let started = Instant::now();
    fs::read(host_path(bench.lab.node(1), &format!("/proc/{}/smaps", program.pid())))?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}

#[derive(Default)]
struct MoveTimes {
    whole_ms: f64,
    /// The pause that the command reports, or 0 if nothing has moved.
    pause_ms: f64,
}

/// Migrates a program, and returns its longest gap in milliseconds with the times of the migration.
fn freeze_and_times(bench: &Bench, program: &MeasuredProgram, to: &str) -> Result<(f64, MoveTimes)> {
    let mut times = MoveTimes::default();
    let gaps = program.gaps_while(|| time_move(bench, program, to).map(|measured| times = measured))?;
    Ok((gaps.longest_ms, times))
}

/// Runs `homing move`. A shell on the node times it, because entering the node takes as long as a small migration.
fn time_move(bench: &Bench, program: &MeasuredProgram, to: &str) -> Result<MoveTimes> {
    let home = bench.lab.node(1);
    let script = r#"began=${EPOCHREALTIME/./}; "$0" move "$@" 2>&1 && echo $((${EPOCHREALTIME/./} - began))"#;
    let (homing, pid) = (home.homing_path()?, program.pid().to_string());
    let output = home.run(&["bash", "-c", script, &homing.to_string_lossy(), &pid, to])?.text();
    // Release 162d9ef has no `--json` for this verb.
    let (report, micros) = output.rsplit_once('\n').ok_or("expected a report and a time")?;
    let pause = report.split_once(" pause ").and_then(|(_, rest)| rest.split_once(" ms"));
    let pause_ms = pause.map_or(Ok(0.0), |(millis, _)| millis.parse())?;
    Ok(MoveTimes { whole_ms: micros.parse::<f64>()? / 1e3, pause_ms })
}

/// Each heap's size in MiB, and the recorded time of release 162d9ef for it, divided by that of CRIU 4.2. This carries
/// the goal over to machines on which CRIU does not work.
const HEAPS: [(usize, f64); 3] = [(64, 1.6), (256, 2.2), (1024, 2.9)];

/// A busy loop with about 2 MB of data.
const PERL: &str = r#"my %kept = map { $_ => $_ } 1 .. 10000; $| = 1; print "ready\n"; my $n; $n++ while 1"#;

/// Python script that runs each input line as a statement and prints its median time in microseconds.
const TIMER: &str = "import os, subprocess, sys, threading, time, timeit
file, data = os.open('/tmp', os.O_TMPFILE | os.O_RDWR), bytes(1 << 20)
reader = subprocess.Popen('cat', stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
pipe = reader.stdin.fileno()
print('ready')
for line in sys.stdin: print(sorted(timeit.repeat(line, repeat=15, number=1, globals=globals()))[7] * 1e6)";

const STATEMENTS: [(&str, &str); 8] = [
    ("100 lines to a pipe", "for _ in range(100): os.write(pipe, data[:80])"),
    ("4 MiB to a pipe", "for _ in range(64): os.write(pipe, data[:1 << 16])"),
    ("write of 1 MiB to a file", "os.pwrite(file, data, 0)"),
    ("open and close", "os.close(os.open('/etc/passwd', 0))"),
    ("start and join a thread", "thread = threading.Thread(); thread.start(); thread.join()"),
    ("fork and wait", "os.fork() or os._exit(0); os.wait()"),
    ("run a shell", "os.system('')"),
    ("read the process CPU time", "time.process_time()"),
];
