//! Compares this build with the `homing` binary in `HOMING_ANOTHER_VERSION`, on two clusters that run the same steps
//! alternately.

use std::path::Path;
use std::time::Instant;
use std::{env, fs};

use cluster_tests::lab::{self, Program};
use cluster_tests::programs::BenchProgram;
use tempfile::TempPath;

use crate::calls::{self, KINDS};
use crate::fixture::{Bench, Result, prefault_memory};
use crate::freezes::LEGS;
use crate::sample::Sample;
use crate::table::{Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let Some(program) = env::var_os("HOMING_ANOTHER_VERSION") else {
        return Ok(Section {
            name: "Another version: skipped; HOMING_ANOTHER_VERSION is not set",
            rows: Vec::new(),
        });
    };
    // Copy the binary into the programs directory, which the nodes can see.
    let shared = TempPath::try_from_path(lab::programs_dir()?.join("bench-another-homing"))?;
    fs::copy(Path::new(&program), &shared)?;
    let other = Bench::with_binary(&shared, bench.is_quick)?;
    let mut figures = [Figures::default(), Figures::default()];
    for measure in [forwarded_calls, statements, moves] {
        for round in 0..bench.pick(3, 9) {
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

#[derive(Default)]
struct Figures(Vec<Row>);

impl Figures {
    fn add(&mut self, label: &str, unit: Unit, value: f64) {
        if self.0.iter().all(|row| row.what != label) {
            self.0.push(Row::new(label, unit, Sample::default()));
        }
        self.0.iter_mut().filter(|row| row.what == label).for_each(|row| row.values.push(value));
    }
}

fn forwarded_calls(bench: &Bench, figures: &mut Figures) -> Result<()> {
    bench.lab.node(1).write_file(calls::FILE, &vec![b'x'; calls::FILE_BYTES])?;
    let mut program = bench.start(BenchProgram::Calls, &[calls::FILE])?;
    bench.migrate_via_cli(&program, "n2")?;
    for kind in KINDS {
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

fn moves(bench: &Bench, figures: &mut Figures) -> Result<()> {
    for mebibytes in [16, 256] {
        prefault_memory(mebibytes * 3);
        let program = bench.start(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
        for (leg, to) in LEGS {
            let mut whole_ms = 0.0;
            let gaps = program.gaps_while(|| {
                let started = Instant::now();
                bench.migrate_via_cli(&program, to).map(|()| whole_ms = started.elapsed().as_secs_f64() * 1e3)
            })?;
            figures.add(&format!("freeze, {mebibytes} MiB, {leg}"), Unit::Millis, gaps.longest_ms);
            figures.add(&format!("whole migration, {mebibytes} MiB, {leg}"), Unit::Millis, whole_ms);
        }
    }
    Ok(())
}

/// Python script that runs each input line as a statement and prints its median time in microseconds.
const TIMER: &str = "import os, sys, threading, time, timeit
file, data = os.open('/tmp', os.O_TMPFILE | os.O_RDWR), bytes(1 << 20)
print('ready')
for line in sys.stdin: print(sorted(timeit.repeat(line, repeat=15, number=1, globals=globals()))[7] * 1e6)";

const STATEMENTS: [(&str, &str); 6] = [
    ("write of 1 MiB to a file", "os.pwrite(file, data, 0)"),
    ("open and close", "os.close(os.open('/etc/passwd', 0))"),
    ("start and join a thread", "thread = threading.Thread(); thread.start(); thread.join()"),
    ("fork and wait", "os.fork() or os._exit(0); os.wait()"),
    ("run a shell", "os.system('')"),
    ("read the process CPU time", "time.process_time()"),
];
