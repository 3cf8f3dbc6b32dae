//! Measures how the cost of migration grows with the size of a heap and with the number of processes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use cluster_tests::lab::{LabNode, Program, User};
use cluster_tests::programs::BenchProgram;
use cluster_tests::support::restart_agents;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT, host_path, prefault_memory};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Alternates migrations of a heap and of one ten times as large.
pub(crate) fn memory(bench: &Bench) -> Result<Section> {
    let mebibytes = bench.pick(64, 512);
    let [mut small, mut large] = <[[Sample; 4]; 2]>::default();
    for _ in 0..bench.pick(1, 3) {
        for (samples, size) in [(&mut small, mebibytes), (&mut large, 10 * mebibytes)] {
            for (sample, value) in samples.iter_mut().zip(migrate_heap(bench, size)?) {
                sample.push(value);
            }
        }
    }
    let [whole, home, guest, copy] = large;
    let whole = Row::new(format!("{} MiB of random bytes, home -> B", 10 * mebibytes), Unit::Millis, whole);
    let rows = vec![
        whole.against("a tenth", &small[0]).goal(Goal::AtMost(11.0)),
        Row::new("  peak memory of the home warden", Unit::Mebibytes, home).against("a tenth", &small[1]),
        Row::new("  peak memory of the guest warden", Unit::Mebibytes, guest).against("a tenth", &small[2]),
        Row::new("copying as much to new memory, natively", Unit::Millis, copy).against("a tenth", &small[3]),
    ];
    Ok(Section { name: "Growth with the size of the heap", rows })
}

/// Returns the milliseconds that a copy to new memory takes. In a virtual machine that need not be linear in the size.
fn copy_heap(mebibytes: usize) -> f64 {
    prefault_memory(mebibytes * 2);
    let heap = std::hint::black_box(vec![1u8; mebibytes << 20]);
    let started = Instant::now();
    let _copy = std::hint::black_box(heap.clone());
    started.elapsed().as_secs_f64() * 1e3
}

/// Returns the milliseconds of a migration, the peak resident memory of its home and guest wardens in MiB, and the
/// milliseconds of a native copy.
fn migrate_heap(bench: &Bench, mebibytes: usize) -> Result<[f64; 4]> {
    let (home, guest) = (bench.lab.node(1), bench.lab.node(2));
    let copy_ms = copy_heap(mebibytes);
    prefault_memory(mebibytes * 2);
    let earlier = [home.home_wardens(), guest.guest_wardens()].concat();
    let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
    let report = bench.migrate(&program, "n2")?;
    let peak = |wardens: Vec<u32>| {
        let new = wardens.into_iter().filter(|pid| !earlier.contains(pid));
        new.map(|pid| sum_mebibytes(Path::new(&format!("/proc/{pid}/status")), "VmHWM:"))
            .fold(f64::NAN, f64::max)
    };
    Ok([report.total_us as f64 / 1e3, peak(home.home_wardens()), peak(guest.guest_wardens()), copy_ms])
}

/// Migrates sleeping processes to one guest, each as its own family, and measures everything that runs on both nodes.
pub(crate) fn idle(bench: &Bench) -> Result<Section> {
    // Two users cannot have this many families with the default range of UDP ports.
    let bench = Bench::new(bench.is_quick)?;
    restart_agents(&bench.lab, 1..=2, &["--ports", "7750-9749"], &[]);
    let nodes = [("home", bench.lab.node(1)), ("guest", bench.lab.node(2))];
    let empty = nodes.map(|(_, node)| private_mebibytes(node));
    let count: usize = bench.pick(40, 500);
    let empty_shares = cpu_shares(&bench, nodes.map(|(_, node)| node))?;
    for user in User::UNPRIVILEGED {
        let script = format!("for _ in $(seq {}); do sleep 1d >/dev/null 2>&1 & echo $!; done", count / 2);
        let shell = bench.lab.node(1).exec(&Program::new("sh").args(&["-c", &script]).user(user))?;
        for pid in shell.finish(WAIT_TIMEOUT)?.text().lines() {
            bench.migrate_pid(pid.parse()?, "n2")?;
        }
    }
    let shares = cpu_shares(&bench, nodes.map(|(_, node)| node))?;
    let mut rows = Vec::new();
    for (index, (name, node)) in nodes.into_iter().enumerate() {
        let each = Sample::from_iter([(private_mebibytes(node) - empty[index]) / count as f64]);
        let added = Sample::from_iter([shares[index] - empty_shares[index]]);
        rows.push(Row::new(
            format!("no process, {name}: share of a core"),
            Unit::Percent,
            Sample::from_iter([empty_shares[index]]),
        ));
        let cpu = Row::new(format!("  added by {count} processes"), Unit::Percent, added);
        rows.push(cpu.goal(Goal::AtMost(1.0)));
        rows.push(
            Row::new("  private memory for each process", Unit::Mebibytes, each).goal(Goal::AtMost(4.0)),
        );
    }
    Ok(Section { name: "Idle migrated processes", rows })
}

/// Lets the nodes settle, and returns the percentage of a core that each then uses over two heartbeats of idle wardens.
fn cpu_shares(bench: &Bench, nodes: [&LabNode; 2]) -> Result<Vec<f64>> {
    thread::sleep(Duration::from_secs(bench.pick(4, 10)));
    let before = nodes.map(|node| (Instant::now(), cpu_seconds(node)));
    thread::sleep(Duration::from_secs(bench.pick(2, 40)));
    let share = |(node, (started, used)): (&LabNode, (Instant, Result<f64>))| {
        let elapsed = started.elapsed().as_secs_f64();
        Ok(100.0 * (cpu_seconds(node)? - used?) / elapsed)
    };
    nodes.into_iter().zip(before).map(share).collect()
}

/// Returns the CPU time of the node's threads. It comes from `schedstat`, because each uses less than a clock tick.
fn cpu_seconds(node: &LabNode) -> Result<f64> {
    let threads = processes(node).into_iter().flat_map(|process| numbered_entries(&process.join("task")));
    let times = threads.filter_map(|task| {
        fs::read_to_string(task.join("schedstat")).ok()?.split_whitespace().next()?.parse::<f64>().ok()
    });
    let seconds = times.sum::<f64>() / 1e9;
    if seconds > 0.0 { Ok(seconds) } else { Err("the kernel has no /proc/PID/schedstat".into()) }
}

fn private_mebibytes(node: &LabNode) -> f64 {
    processes(node).iter().map(|process| sum_mebibytes(&process.join("smaps_rollup"), "Private_")).sum()
}

/// Adds the sizes in the lines of a `/proc` file that start with `prefix`; zero if the process has exited.
pub(crate) fn sum_mebibytes(file: &Path, prefix: &str) -> f64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let lines = text.lines().filter(|line| line.starts_with(prefix));
    lines.filter_map(|line| line.split_whitespace().nth(1)?.parse::<f64>().ok()).sum::<f64>() / 1024.0
}

/// Returns the `/proc` directories of the node's processes, including those in nested PID namespaces.
fn processes(node: &LabNode) -> Vec<PathBuf> {
    numbered_entries(&host_path(node, "/proc"))
}

fn numbered_entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let numbered = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    numbered.map(|entry| entry.path()).collect()
}
