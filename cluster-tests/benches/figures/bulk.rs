//! Measures the migration of a large heap, compared with the same bytes through TCP with TLS on the same link.

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, prefault_memory};
use crate::peers;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mebibytes = bench.pick(256, 1024);
    let mut rows = Vec::new();
    for row in against_tls(bench, mebibytes, bench.pick(2, 5))? {
        let rates = row.values.inverse().scaled((mebibytes << 20) as f64 / 1e3);
        rows.extend([row, Row::new("  throughput", Unit::MegabytesPerSecond, rates)]);
    }
    for (content, random_bytes) in [("incompressible", "4096"), ("half-compressible", "2048")] {
        let program = bench.start_managed(BenchProgram::Ticks, &["128", "0", random_bytes])?;
        let report = bench.migrate(&program, "n2")?;
        let megabytes = |bytes: u64| Sample::from_iter([bytes as f64 / 1e6]);
        let sent =
            Row::new(format!("data sent, {content} heap"), Unit::Megabytes, megabytes(report.bytes_sent));
        rows.push(sent.against("resident", &megabytes(report.bytes_resident)));
    }
    Ok(Section { name: "Memory transfer: the whole migration", rows })
}

/// Migrates a heap of random bytes to a guest and back, alternating with transfers in the same direction. Returns a row
/// for each direction.
pub(crate) fn against_tls(bench: &Bench, mebibytes: usize, repetitions: usize) -> Result<[Row; 2]> {
    Ok(measure_legs(bench, mebibytes, repetitions)?.map(|(name, migrations, tls)| {
        let row = Row::new(format!("{mebibytes} MiB of random bytes, {name}"), Unit::Millis, migrations);
        row.against("TCP with TLS", &tls).goal(Goal::AtMost(1.5))
    }))
}

/// The name of a direction, and the milliseconds of its migrations and of its transfers through TCP with TLS.
type Leg = (&'static str, Sample, Sample);

fn measure_legs(bench: &Bench, mebibytes: usize, repetitions: usize) -> Result<[Leg; 2]> {
    prefault_memory(mebibytes * 2);
    let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
    let (home, guest) = (bench.lab.node(1), bench.lab.node(2));
    let mut legs = ["home -> B", "B -> home"].map(|name| (name, Sample::default(), Sample::default()));
    for _ in 0..repetitions {
        let directions = [("n2", home, guest), ("home", guest, home)];
        for ((_, migrations, tls), (target, from, to)) in legs.iter_mut().zip(directions) {
            // The source frees its memory after the migration, which must not slow down the baseline.
            program.undisturbed();
            tls.push(peers::bulk(from, to, mebibytes << 20)?);
            migrations.push(bench.migrate(&program, target)?.total_us as f64 / 1e3);
        }
    }
    Ok(legs)
}
