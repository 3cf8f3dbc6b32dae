//! Measures the migration of processes that share memory, which should be sent only once.

use cluster_tests::lab::Program;

use crate::fixture::{Bench, Result, prefault_memory};
use crate::programs::PYTHON_GAP_LOOP;
use crate::sample::Sample;
use crate::table::{Row, Section, Unit};

/// Migrates a parent and three children, each with private memory in addition to the shared memory.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = Vec::new();
    for (shared, own) in bench.pick(&[(96, 8)][..], &[(96, 8), (3072, 256)]) {
        rows.extend(family(bench, *shared, *own)?);
    }
    Ok(Section { name: "Four processes that share memory: the parent's longest pause", rows })
}

fn family(bench: &Bench, shared: usize, own: usize) -> Result<Vec<Row>> {
    let mebibytes = shared + 4 * own;
    prefault_memory(mebibytes * 2);
    let source = format!("shared, own = {shared} << 20, {own} << 20\n{FAMILY}{PYTHON_GAP_LOOP}");
    let parent = bench.run(&Program::new("python3").args(&["-c", &source]))?;
    let (mut outbound, mut back) = (Sample::default(), Sample::default());
    let (mut total, mut sent, mut resident) = (Sample::default(), Sample::default(), Sample::default());
    for _ in 0..bench.pick(1, 3) {
        let (report, gaps) = parent.migrate_with_gaps(bench, "n2")?;
        outbound.push(gaps.longest_ms);
        total.push(report.total_us as f64 / 1e3);
        sent.push(report.bytes_sent as f64 / 1e6);
        resident.push((mebibytes << 20) as f64 / 1e6);
        back.push(parent.migrate_with_gaps(bench, "home")?.1.longest_ms);
    }
    Ok(vec![
        Row::new(format!("{shared} MiB shared, {own} private each, home -> B"), Unit::Millis, outbound),
        Row::new("  B -> home", Unit::Millis, back),
        Row::new("  whole migration to B", Unit::Millis, total),
        Row::new("  sent", Unit::Megabytes, sent).against("memory in use", &resident),
    ])
}

/// Python script for the family. The children wait for EOF on a pipe that the parent holds, so that none outlives it.
const FAMILY: &str = "\
import mmap, os, time
common = mmap.mmap(-1, shared)
for at in range(0, shared, 1 << 20):
    common[at:at + (1 << 20)] = os.urandom(1 << 20)
end, held = os.pipe()
for child in range(3):
    if os.fork() == 0:
        os.close(held)
        kept = os.urandom(own)
        common[child] = 1
        os.read(end, 1)
        os._exit(0)
kept = os.urandom(own)
while common[:3] != bytes([1, 1, 1]):
    time.sleep(0.001)
";
