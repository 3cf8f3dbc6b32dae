//! Measures how fast one node runs an array of tasks that do nothing, and what they leave on its disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, User};
use cluster_tests::support::cpu_time;

use crate::fixture::{Bench, Result, host_path};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Measures a node whose files are in memory, so that syncing the Raft log costs nothing.
pub(crate) fn in_memory(bench: &Bench) -> Result<Section> {
    Ok(Section { name: "Short tasks, state on tmpfs", rows: compare(bench, Backend::Namespaces)? })
}

/// Measures a container, whose files are on the machine's disk.
pub(crate) fn on_disk(bench: &Bench) -> Result<Section> {
    Ok(Section { name: "Short tasks, state on disk", rows: compare(bench, Backend::Containers)? })
}

/// Alternates an array with GNU parallel. Both run one task for each core at a time.
fn compare(bench: &Bench, backend: Backend) -> Result<Vec<Row>> {
    let count = bench.pick(1000, 10_000);
    let (mut arrays, mut parallel) = (Vec::new(), Sample::default());
    for _ in 0..bench.pick(1, 3) {
        let lab = single_node(backend)?;
        arrays.push(run_array(lab.node(1), count)?);
        let (elapsed, _) = run_script(lab.node(1), &format!("seq {count} | parallel true"))?;
        parallel.push(f64::from(count) / elapsed.as_secs_f64());
    }
    let rates = arrays.iter().map(|array| f64::from(count) / array.elapsed.as_secs_f64()).collect();
    let rate = Row::new(format!("{count} tasks of `true` on one node"), Unit::PerSecond, rates);
    let mut rows = vec![rate.against("GNU parallel", &parallel).goal(Goal::AtLeast(2.0))];
    rows.extend(cost_rows(&arrays));
    Ok(rows)
}

/// Runs the largest array between two that have a tenth of its tasks.
pub(crate) fn scale(bench: &Bench) -> Result<Section> {
    let count = bench.pick(10_000, 100_000);
    let run = |count: u32| -> Result<ArrayRun> {
        let lab = single_node(Backend::Namespaces)?;
        run_array(lab.node(1), count)
    };
    let (before, large, after) = (run(count / 10)?, run(count)?, run(count / 10)?);
    let millis = |elapsed: Duration| Sample::from_iter([elapsed.as_secs_f64() * 1e3]);
    let tenth = millis((before.elapsed + after.elapsed) / 2);
    let whole = Row::new(format!("{count} tasks of `true` on one node"), Unit::Millis, millis(large.elapsed));
    let mut rows = vec![whole.against("a tenth", &tenth).goal(Goal::AtMost(11.0))];
    rows.extend(cost_rows(&[large]));
    Ok(Section { name: "Growth with the number of tasks, state on tmpfs", rows })
}

/// The measurements of one array.
struct ArrayRun {
    /// The time from `homing submit` until `homing wait` has exited.
    elapsed: Duration,
    agent_cpu_us_per_task: f64,
    /// Growth of the node's state directory, including the Raft log.
    disk_bytes_per_task: f64,
    /// The duration of each `homing jobs` that ran meanwhile.
    listing_ms: Sample,
}

fn cost_rows(arrays: &[ArrayRun]) -> [Row; 3] {
    let sample = |value: fn(&ArrayRun) -> f64| arrays.iter().map(value).collect::<Sample>();
    let listing = sample(|array| array.listing_ms.quantile(0.95));
    [
        Row::new("  agent CPU for each task", Unit::Micros, sample(|array| array.agent_cpu_us_per_task)),
        Row::new("  left on disk for each task", Unit::Bytes, sample(|array| array.disk_bytes_per_task))
            .goal(Goal::AtMost(2000.0)),
        Row::new("  `homing jobs` meanwhile, 95th percentile", Unit::Millis, listing)
            .goal(Goal::AtMost(50.0)),
    ]
}

fn single_node(backend: Backend) -> Result<Lab> {
    let lab = Lab::new(backend, 1)?;
    lab.start_cluster()?;
    Ok(lab)
}

fn run_array(node: &LabNode, count: u32) -> Result<ArrayRun> {
    let agent = node.agent_pid().ok_or("the node has no running agent")?;
    let state_dir = host_path(node, "/var/lib/homing");
    let (bytes_before, cpu_before) = (disk_bytes(&state_dir), cpu_time(agent).unwrap_or_default());
    // The shell times `homing jobs`, because entering the node takes longer than that command.
    let script = format!(
        r#"job=$("$0" submit --array 1-{count} -- true) || exit
        while sleep 0.5 >/dev/null 2>&1; do
            start=${{EPOCHREALTIME/[.,]}}
            "$0" jobs >/dev/null && echo $((${{EPOCHREALTIME/[.,]}} - start))
        done &
        "$0" wait "$job"
        code=$?
        kill $!
        exit $code"#
    );
    let (elapsed, output) = run_script(node, &script)?;
    let cpu = cpu_time(agent).unwrap_or_default().saturating_sub(cpu_before);
    let listing_us: Sample = output.lines().filter_map(|line| line.parse::<f64>().ok()).collect();
    Ok(ArrayRun {
        elapsed,
        agent_cpu_us_per_task: cpu.as_secs_f64() * 1e6 / f64::from(count),
        disk_bytes_per_task: disk_bytes(&state_dir).saturating_sub(bytes_before) as f64 / f64::from(count),
        listing_ms: listing_us.scaled(1e-3),
    })
}

/// Runs a script as an ordinary user, with the path of `homing` in `$0`. Returns its duration and its output.
fn run_script(node: &LabNode, script: &str) -> Result<(Duration, String)> {
    let (homing, script) = (node.homing_path()?.display().to_string(), format!("cd /tmp; {script}"));
    let program = Program::new("bash").args(&["-c", script.as_str(), homing.as_str()]).user(User::Worker);
    let started = Instant::now();
    let finished = node.exec(&program)?.finish(SCRIPT_TIMEOUT)?;
    if finished.code != 0 {
        let errors = String::from_utf8_lossy(&finished.stderr);
        return Err(format!("the script exited with {}: {errors}", finished.code).into());
    }
    Ok((started.elapsed(), finished.text()))
}

/// Returns the disk space of a file or a directory tree, including its inodes.
fn disk_bytes(path: &Path) -> u64 {
    let own = fs::symlink_metadata(path).map_or(0, |file| file.blocks() * 512 + INODE_BYTES);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}

/// The default size of an inode in ext4.
const INODE_BYTES: u64 = 256;

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(1800);
