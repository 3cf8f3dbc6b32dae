//! Measures this node's capacity: cores and memory within its cgroup limits, and CPU speed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hint::black_box;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::Duration;

use machine::clock::thread_cpu_time;
use machine::procfs;
use policy::balance::reference;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};

/// How many threads a node can run at once, and how much work they get done.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Cpus {
    /// Number of hardware threads.
    pub(super) threads: f64,
    /// Their throughput together, in cores that run a single thread.
    pub(super) cores: f64,
}

/// Returns the CPUs in the affinity of PID 1, or its cgroup CPU quota if that is lower.
#[must_use]
pub(super) fn usable_cpus() -> Cpus {
    static FIRST_SIBLINGS: LazyLock<BTreeMap<usize, usize>> =
        LazyLock::new(|| first_siblings(Path::new(CPU_ROOT)));
    // The mask in /proc/1/status would also count CPUs that are offline or absent.
    let usable: Vec<usize> = match sched_getaffinity(Some(Pid::INIT)) {
        Ok(set) => (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect(),
        // There are more CPUs than fit in a CPU set.
        Err(_) => (0..available_parallelism().map_or(1, usize::from)).collect(),
    };
    let Cpus { threads, cores } = count_cpus(&usable, &FIRST_SIBLINGS);
    let cgroup_list = fs::read_to_string("/proc/1/cgroup").unwrap_or_default();
    let quota = cpu_quota(Path::new(CGROUP_ROOT), &cgroup_list).unwrap_or(f64::INFINITY);
    Cpus { threads: threads.min(quota), cores: cores.min(quota) }
}

/// Returns, for each CPU below `root`, the first hardware thread of its core.
fn first_siblings(root: &Path) -> BTreeMap<usize, usize> {
    let read = |entry: fs::DirEntry| {
        let cpu = entry.file_name().to_str()?.strip_prefix("cpu")?.parse().ok()?;
        let siblings = fs::read_to_string(entry.path().join("topology/thread_siblings_list")).ok()?;
        Some((cpu, siblings.trim().split([',', '-']).next()?.parse().ok()?))
    };
    fs::read_dir(root).into_iter().flatten().flatten().filter_map(read).collect()
}

fn count_cpus(usable: &[usize], first_siblings: &BTreeMap<usize, usize>) -> Cpus {
    let cores: BTreeSet<&usize> = usable.iter().map(|cpu| first_siblings.get(cpu).unwrap_or(cpu)).collect();
    let [threads, cores] = [usable.len(), cores.len()].map(|count| count.max(1) as f64);
    Cpus { threads, cores: cores + (threads - cores) * EXTRA_THREAD_GAIN }
}

/// Returns the lowest CPU quota, in cores, of the cgroups in `cgroup_list` (the text of /proc/PID/cgroup) and their
/// ancestors.
fn cpu_quota(root: &Path, cgroup_list: &str) -> Option<f64> {
    let (v2_groups, v1_groups) =
        (cgroup_ancestors(root, cgroup_list, ""), cgroup_ancestors(root, cgroup_list, "cpu"));
    let quotas = v2_groups.iter().filter_map(|group| cgroup_v2_cores(group));
    quotas.chain(v1_groups.iter().filter_map(|group| cgroup_v1_cores(group))).min_by(f64::total_cmp)
}

/// Returns the cgroup memory limit and usage of PID 1, in bytes, or `None` if there is no limit.
pub(super) fn cgroup_memory() -> Option<(u64, u64)> {
    read_memory_limit(Path::new(CGROUP_ROOT), &fs::read_to_string("/proc/1/cgroup").ok()?)
}

fn read_memory_limit(root: &Path, cgroup_list: &str) -> Option<(u64, u64)> {
    let number =
        |group: &Path, file: &str| fs::read_to_string(group.join(file)).ok()?.trim().parse::<u64>().ok();
    let cached = |group: &Path, name: &str| {
        let text = fs::read_to_string(group.join("memory.stat")).ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok())
    };
    let versions = [
        ("", "memory.max", "memory.current", "inactive_file "),
        ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file "),
    ];
    let limits = versions.iter().flat_map(|(controller, limit, usage, file_pages)| {
        let limited = cgroup_ancestors(root, cgroup_list, controller).into_iter();
        limited.filter_map(move |group| {
            // Inactive file pages are reclaimable, so they do not count as used.
            let used = number(&group, usage)?.saturating_sub(cached(&group, file_pages).unwrap_or(0));
            Some((number(&group, limit)?, used))
        })
    });
    limits
        .filter(|(limit, _)| *limit < UNLIMITED_MEMORY_BYTES)
        .min_by_key(|(limit, used)| limit.saturating_sub(*used))
}

/// Returns the directories of a process's cgroup for `controller` (empty for cgroup v2) and of its ancestors. In a
/// container the path may be that of the host; the container's own cgroup is then the root.
fn cgroup_ancestors(root: &Path, cgroup_list: &str, controller: &str) -> Vec<PathBuf> {
    let line = cgroup_list.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let mut matching = line.filter(|(names, _)| names.split(',').any(|name| name == controller));
    let base = root.join(controller);
    let ancestors_of = |(_, path): (&str, &str)| {
        let group = base.join(path.trim_start_matches('/'));
        group.ancestors().take_while(|group| group.starts_with(&base)).map(Path::to_owned).collect()
    };
    matching.next().map(ancestors_of).unwrap_or_default()
}

/// Reads a cgroup v2 CPU quota from `cpu.max`, which contains `QUOTA PERIOD` or `max PERIOD`.
fn cgroup_v2_cores(group: &Path) -> Option<f64> {
    let text = fs::read_to_string(group.join("cpu.max")).ok()?;
    let (cpu_quota, period) = text.trim().split_once(' ')?;
    quota_to_cores(cpu_quota, period)
}

/// Reads a cgroup v1 CPU quota, where -1 means unlimited.
fn cgroup_v1_cores(group: &Path) -> Option<f64> {
    let read = |file| fs::read_to_string(group.join(file)).ok();
    quota_to_cores(read("cpu.cfs_quota_us")?.trim(), read("cpu.cfs_period_us")?.trim())
}

fn quota_to_cores(cpu_quota: &str, period: &str) -> Option<f64> {
    let (cpu_quota, period) = (cpu_quota.parse::<u32>().ok()?, period.parse::<u32>().ok()?);
    (cpu_quota > 0 && period > 0).then(|| f64::from(cpu_quota) / f64::from(period))
}

/// Returns the number of runnable threads on this machine, excluding the caller. Returns `None` outside the initial PID
/// namespace, as in a container, where the count would include other nodes.
pub(super) fn runnable_threads() -> Option<f64> {
    if fs::metadata("/proc/self/ns/pid").ok()?.ino() != INIT_PID_NAMESPACE_INODE {
        return None;
    }
    Some(f64::from(procfs::LoadAvg::read()?.runnable_threads.saturating_sub(1)))
}

/// Measures the speed of one core relative to the [reference](mod@reference) CPU. Takes [`CPU_BENCHMARK_DURATION`] of
/// CPU time.
///
/// The fastest of many short runs counts, because other load can only make a core appear slower.
#[must_use]
pub(super) fn measure_cpu_speed() -> f64 {
    let mut benchmark = reference::CpuBenchmark::default();
    let (calibration_start, mut best) = (thread_cpu_time(), Duration::MAX);
    while thread_cpu_time().saturating_sub(calibration_start) < CPU_BENCHMARK_DURATION {
        let start = thread_cpu_time();
        black_box(benchmark.run());
        best = best.min(thread_cpu_time().saturating_sub(start));
    }
    reference::speed_from_benchmark_time(best)
}

/// Inode number of the kernel's initial PID namespace.
const INIT_PID_NAMESPACE_INODE: u64 = 0xefff_fffc;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
const CPU_ROOT: &str = "/sys/devices/system/cpu";

/// The throughput that a second hardware thread adds to a core. It depends on the program; this is a typical figure.
const EXTRA_THREAD_GAIN: f64 = 0.25;

/// cgroup v1 reports a limit of at least this size when memory is unlimited.
const UNLIMITED_MEMORY_BYTES: u64 = 1 << 60;

/// CPU time spent on the benchmark that measures this node's CPU speed.
const CPU_BENCHMARK_DURATION: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_hardware_thread_is_less_than_a_core() {
        let root = tempfile::tempdir().unwrap();
        for (cpu, siblings) in ["0,2\n", "1\n", "0,2\n", "3-4\n", "3-4\n"].into_iter().enumerate() {
            let topology = root.path().join(format!("cpu{cpu}/topology"));
            fs::create_dir_all(&topology).unwrap();
            fs::write(topology.join("thread_siblings_list"), siblings).unwrap();
        }
        let siblings = first_siblings(root.path());
        assert_eq!(count_cpus(&[0, 1, 2, 3, 4], &siblings), Cpus { threads: 5.0, cores: 3.5 });
        assert_eq!(count_cpus(&[1, 2, 4, 9], &siblings), Cpus { threads: 4.0, cores: 4.0 });
    }

    #[test]
    fn capacity_respects_cgroup_limits() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("a/b/cpu.max", "250000 100000\n");
        write("a/cpu.max", "max 100000\n");
        write("cpu/n1/cpu.cfs_quota_us", "50000\n");
        write("cpu/n1/cpu.cfs_period_us", "100000\n");
        write("cpu/cpu.cfs_quota_us", "-1\n");
        write("cpu/cpu.cfs_period_us", "100000\n");
        let cpu_quota = |cgroup_list: &str| cpu_quota(root.path(), cgroup_list);
        assert_eq!(cpu_quota("0::/a/b/c\n"), Some(2.5));
        assert_eq!(cpu_quota("0::/a\n"), None);
        assert_eq!(cpu_quota("3:memory:/n1\n2:cpuacct,cpu:/n1/x\n0::/a/b\n"), Some(0.5));
        assert_eq!(cpu_quota("2:cpu:/elsewhere\n"), None);
        write("memory/n1/memory.limit_in_bytes", "1000\n");
        write("memory/n1/memory.usage_in_bytes", "900\n");
        write("memory/n1/memory.stat", "cache 1\ntotal_inactive_file 200\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        write("memory/memory.usage_in_bytes", "5000\n");
        write("a/memory.max", "300\n");
        write("a/memory.current", "100\n");
        write("a/b/memory.max", "max\n");
        write("a/b/memory.current", "50\n");
        assert_eq!(read_memory_limit(root.path(), "3:memory:/n1\n0::/\n"), Some((1000, 700)));
        assert_eq!(read_memory_limit(root.path(), "3:memory:/\n0::/\n"), None);
        assert_eq!(read_memory_limit(root.path(), "0::/a/b\n"), Some((300, 100)));
    }

    #[test]
    fn measured_cores_and_speed_are_plausible() {
        assert!(usable_cpus().cores > 0.0);
        let speed = measure_cpu_speed();
        assert!(speed > reference::CPU_SPEED_RANGE.0 && speed < reference::CPU_SPEED_RANGE.1, "{speed}");
    }
}
