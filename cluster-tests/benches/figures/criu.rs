//! Compares whole migrations of a heap that is dirtied at 80 MB/s with CRIU's, over plain TCP between the same nodes.

use std::time::{Duration, Instant};
use std::{fs, thread};

use cluster_tests::lab::{self, LabNode, Program, User};
use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Gaps, Result, WAIT_TIMEOUT, host_path, path, prefault_memory};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = Vec::new();
    for &(mebibytes, recorded_ms) in bench.pick(&HEAPS[..2], &HEAPS) {
        let [mut whole, mut pause, mut criu_whole, mut criu_pause] = <[Sample; 4]>::default();
        let mut has_baseline = true;
        for _ in 0..bench.pick(1, 3) {
            prefault_memory(mebibytes * 3);
            if has_baseline {
                match migrate_with_criu(bench, mebibytes) {
                    Ok((whole_ms, pause_ms)) => {
                        criu_whole.push(whole_ms);
                        criu_pause.push(pause_ms);
                    }
                    Err(error) => {
                        eprintln!("no baseline for {mebibytes} MiB: {error}");
                        has_baseline = false;
                    }
                }
            }
            let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), DIRTIED])?;
            let (report, gaps) = program.migrate_with_gaps(bench, "n2")?;
            whole.push(report.total_us as f64 / 1e3);
            pause.push(gaps.longest_ms);
        }
        let note = if has_baseline { "" } else { " (CRIU missing or failed; recorded goal)" };
        let whole = Row::new(format!("{mebibytes} MiB{note}"), Unit::Millis, whole);
        let pause = Row::new("  pause", Unit::Millis, pause);
        rows.extend(if has_baseline {
            [whole.against("CRIU", &criu_whole).goal(Goal::AtMost(GOAL)), pause.against("CRIU", &criu_pause)]
        } else {
            [whole.goal(Goal::AtMost((GOAL * recorded_ms).round())), pause]
        });
    }
    Ok(Section { name: "Whole migration with 80 MB/s dirtied, compared with CRIU", rows })
}

/// Migrates a new program from `n1` to `n2`, and returns the whole time and the pause in milliseconds.
fn migrate_with_criu(bench: &Bench, mebibytes: usize) -> Result<(f64, f64)> {
    let (from, to) = (bench.lab.node(1), bench.lab.node(2));
    from.run(&["criu", "check"])?;
    let tracks_writes = from.run(&["criu", "check", "--feature", "mem_dirty_track"]).is_ok();
    let pre_dumps = if tracks_writes { PRE_DUMPS } else { 0 };
    let ticks = path(BenchProgram::Ticks);
    to.install(&host_path(from, &ticks), &ticks)?;
    let _directories = [Directory::create(from)?, Directory::create(to)?];
    // In a PID namespace of its own, the program's PID is free on the other node.
    let start = format!("exec unshare -pf setsid {ticks} {mebibytes} {DIRTIED} </dev/null >{OUTPUT} 2>&1");
    let parent = from.exec(&shell(&start))?;
    let original = parent.child("ticks", START_TIMEOUT)?;
    let _original = KillOnDrop(original);
    wait_for_output(from, |output| output.starts_with(b"ready"))?;

    let started = Instant::now();
    for round in 0..=pre_dumps {
        let previous = if round > 0 { format!("--prev-images-dir ../{}", round - 1) } else { String::new() };
        let common = format!("-D {DIRECTORY}/{round} {previous} --address {} --port {PORT}", to.address());
        let verb = if round < pre_dumps { "pre-dump" } else { "dump" };
        let track = if tracks_writes { "--track-mem" } else { "" };
        for node in [from, to] {
            fs::create_dir(host_path(node, &format!("{DIRECTORY}/{round}")))?;
        }
        // The page server writes a byte to its status descriptor when it listens.
        let server = to.exec(&shell(&format!("exec criu page-server {common} --status-fd 3 3>&1 >&2")))?;
        server.wait_for_output(START_TIMEOUT, |output| !output.is_empty())?;
        from.run(&["sh", "-c", &format!("criu {verb} -t {} {track} --page-server {common}", original.pid)])?;
        server.finish(WAIT_TIMEOUT)?;
    }
    // The remaining images are small, and are copied without the network.
    let images = format!("{DIRECTORY}/{pre_dumps}");
    for entry in fs::read_dir(host_path(from, &images))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), host_path(to, &images).join(entry.file_name()))?;
        }
    }
    fs::copy(host_path(from, OUTPUT), host_path(to, OUTPUT))?;
    let restore = to.exec(&shell(&format!("exec criu restore -D {images}")))?;
    // The clocks of `n2` are ahead, so the program sees a gap that is longer by this much.
    let step_ms = lab::CLOCK_STEP_S as f64 * 1e3;
    let output = wait_for_output(to, |output| Gaps::parse(output).longest_ms > step_ms);
    let whole_ms = started.elapsed().as_secs_f64() * 1e3;
    let _restored = KillOnDrop(restore.child("ticks", Duration::ZERO)?);
    Ok((whole_ms, Gaps::parse(&output?).longest_ms - step_ms))
}

fn shell(script: &str) -> Program {
    Program::new("sh").args(&["-c", script]).user(User::Root)
}

fn wait_for_output(node: &LabNode, condition: impl Fn(&[u8]) -> bool) -> Result<Vec<u8>> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let output = node.read_file(OUTPUT)?;
        if condition(&output) {
            return Ok(output);
        }
        thread::sleep(Duration::from_millis(1));
    }
    Err(format!("the program did not run on {}", node.name()).into())
}

struct KillOnDrop(lab::LabProcess);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if !self.0.has_exited() {
            lab::kill(self.0.outer_pid);
        }
    }
}

/// A node's directory for the images, which is in memory and is removed when dropped.
struct Directory<'a>(&'a LabNode);

impl<'a> Directory<'a> {
    fn create(node: &'a LabNode) -> Result<Directory<'a>> {
        fs::create_dir(host_path(node, DIRECTORY))?;
        Ok(Directory(node))
    }
}

impl Drop for Directory<'_> {
    fn drop(&mut self) {
        // If this fails, so does the next attempt to create it.
        let _ = fs::remove_dir_all(host_path(self.0, DIRECTORY));
    }
}

/// Each heap's size in MiB, and the milliseconds that CRIU 4.2 was recorded to take for it on a machine with 2 cores.
/// The goal refers to these where CRIU does not work.
const HEAPS: [(usize, f64); 3] = [(64, 460.0), (256, 1050.0), (1024, 2900.0)];
pub(crate) const GOAL: f64 = 0.8;
const DIRTIED: &str = "80";
const PRE_DUMPS: u32 = 2;
const PORT: u16 = 9876;
const DIRECTORY: &str = "/tmp/criu";
const OUTPUT: &str = "/tmp/criu/output";
const START_TIMEOUT: Duration = Duration::from_secs(15);
