//! Reads the kernel's counters for a family: thread times, system calls and memory.

use std::collections::BTreeMap;
use std::fs;

use machine::procfs::{self, TICKS_PER_S, read_small_file};
use policy::balance::role::COMPUTING_DEMAND_MIN;

use super::meter::FamilyToMeasure;
use crate::programs::managed::exec_lock;

/// Cumulative scheduler statistics of one thread. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SchedStats {
    pub(super) run_ns: u64,
    pub(super) wait_ns: u64,
    /// Number of time slices that the thread has run.
    pub(super) timeslices: u64,
    /// Number of voluntary context switches.
    pub(super) sleeps: u64,
    /// Whether the thread is currently running or waiting for a core.
    pub(super) is_runnable: bool,
}

impl SchedStats {
    pub(super) fn delta_since(self, before: SchedStats) -> SchedStats {
        let run_ns = self.run_ns.saturating_sub(before.run_ns);
        // On a busy node, a thread that mostly sleeps is often found waiting for a core. That does not make it CPU-bound.
        let was_asleep = before.timeslices > 0 && !before.is_runnable;
        let has_just_woken = was_asleep && run_ns < BRIEF_WAKEUP_CPU_NS;
        SchedStats {
            run_ns,
            wait_ns: self.wait_ns.saturating_sub(before.wait_ns),
            timeslices: self.timeslices.saturating_sub(before.timeslices),
            sleeps: self.sleeps.saturating_sub(before.sleeps),
            is_runnable: self.is_runnable && !has_just_woken,
        }
    }

    /// Returns the fraction of a core that the thread would use if it never had to wait for one.
    pub(crate) fn demand(self, elapsed_s: f64) -> f64 {
        // The kernel accounts run-queue time only when the wait ends, and omits some of the time spent throttled by a
        // CPU quota.
        if self.is_runnable && self.sleeps <= CPU_BOUND_SLEEPS_MAX + self.run_ns / BRIEF_WAKEUP_CPU_NS {
            return 1.0;
        }
        let (ran_s, waited_s) = (ns_to_seconds(self.run_ns), ns_to_seconds(self.wait_ns));
        let sleep_s = (elapsed_s - ran_s - waited_s).max(0.0);
        if ran_s > 0.0 { ran_s / (ran_s + sleep_s) } else { (waited_s / elapsed_s).min(1.0) }
    }
}

/// Cumulative counts of the system calls that `/proc/PID/io` lists.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IoCalls {
    reads: u64,
    writes: u64,
}

impl IoCalls {
    pub(super) fn reads(self) -> f64 {
        self.reads as f64
    }
}

pub(crate) struct FamilyCounters {
    pub(crate) threads: BTreeMap<u32, SchedStats>,
    pub(super) io_calls: IoCalls,
    pub(crate) mem_mib: f64,
}

/// A family's CPU use and system call rate between two measurements.
pub(crate) struct FamilyActivity {
    /// CPU-seconds used.
    pub(super) cpu_s: f64,
    /// Cores that the family would have kept busy.
    pub(crate) demand: f64,
    /// Estimated system calls per second that would be forwarded home if the family were away.
    pub(crate) calls_per_s: f64,
    /// Number of write calls.
    pub(super) writes: f64,
}

impl FamilyCounters {
    /// Returns the activity of the last `elapsed_s` seconds, given each thread's earlier statistics and the earlier
    /// call count.
    pub(super) fn activity_since(
        &self,
        before: impl Fn(u32, SchedStats) -> SchedStats,
        calls: IoCalls,
        elapsed_s: f64,
    ) -> FamilyActivity {
        let (mut ran_s, mut demand, mut timeslices) = (0.0, 0.0, 0);
        let (mut has_computing_thread, mut helper_wakeups) = (false, 0.0);
        for (thread, stats) in &self.threads {
            let is_whole_process = thread & WHOLE_PROCESS_KEY_FLAG != 0;
            let since = stats.delta_since(before(*thread, *stats));
            let ran_since_s = ns_to_seconds(since.run_ns);
            // Cap a thread's run time: if it was previously counted as part of its whole process, its total is not all
            // from this interval.
            ran_s += if is_whole_process { ran_since_s } else { ran_since_s.min(elapsed_s) };
            demand += if is_whole_process { ran_since_s / elapsed_s } else { since.demand(elapsed_s) };
            // A preempted thread also ends its time slice early, as when the agent or a warden wakes up on its core.
            let own_timeslices = since.timeslices.min(since.sleeps);
            timeslices += own_timeslices;
            if since.demand(elapsed_s) >= COMPUTING_DEMAND_MIN {
                has_computing_thread = true;
            } else {
                helper_wakeups += (own_timeslices as f64).min(HELPER_WAKEUPS_PER_S_MAX * elapsed_s);
            }
        }
        let local_wakeups = if has_computing_thread { helper_wakeups } else { 0.0 };
        // A thread that gives up its core before its time slice ends is blocking, usually in a call that is counted as
        // neither a read nor a write.
        let blocking_calls = (timeslices as f64 - local_wakeups - ran_s * LOCAL_SLEEPS_PER_CPU_S).max(0.0);
        let reads = self.io_calls.reads.saturating_sub(calls.reads) as f64;
        let writes = self.io_calls.writes.saturating_sub(calls.writes) as f64;
        let calls_per_s = (reads + writes + blocking_calls) / elapsed_s;
        FamilyActivity { cpu_s: ran_s, demand, calls_per_s, writes }
    }
}

/// Reads the counters of a family. `last` holds its threads' statistics from the previous measurement.
pub(super) fn read_counters(family: &FamilyToMeasure, last: &BTreeMap<u32, SchedStats>) -> FamilyCounters {
    let mut counters =
        FamilyCounters { threads: BTreeMap::new(), io_calls: IoCalls::default(), mem_mib: 0.0 };
    for pid in &family.pids {
        let mut tids =
            if has_one_thread(*pid) { vec![*pid] } else { procfs::threads(*pid).unwrap_or_default() };
        if tids.len() > MEASURED_THREADS_MAX {
            tids.clear();
        }
        let previous_len = counters.threads.len();
        let stats = tids.iter().filter_map(|tid| Some((*tid, read_sched_stats(*pid, *tid, last.get(tid))?)));
        counters.threads.extend(stats);
        if counters.threads.len() == previous_len {
            // There are too many threads, or the kernel has no schedstat: fall back to the CPU time of the whole
            // process.
            let ticks = exec_lock::unlocked_process(*pid).map_or(0, |process| process.cpu_ticks);
            let run_ns = ticks.saturating_mul(1_000_000_000 / TICKS_PER_S);
            let stats = SchedStats { run_ns, ..SchedStats::default() };
            counters.threads.insert(*pid | WHOLE_PROCESS_KEY_FLAG, stats);
        }
        counters.mem_mib += resident_mib(*pid).unwrap_or(0.0);
        if family.calls_per_s.is_none() {
            let IoCalls { reads, writes } = read_io_calls(*pid).unwrap_or_default();
            counters.io_calls.reads += reads;
            counters.io_calls.writes += writes;
        }
    }
    counters
}

fn has_one_thread(pid: u32) -> bool {
    use std::os::unix::fs::MetadataExt;
    // A directory's link count is two plus the number of its subdirectories.
    fs::metadata(format!("/proc/{pid}/task")).is_ok_and(|tasks| tasks.nlink() == 3)
}

fn read_sched_stats(pid: u32, tid: u32, last: Option<&SchedStats>) -> Option<SchedStats> {
    let [run_ns, wait_ns, timeslices] = procfs::schedstat(format_args!("{pid}/task/{tid}"))?;
    // `status` is slow to read, and cannot have changed for a thread that slept throughout.
    if let Some(last) = last.filter(|last| !last.is_runnable && last.timeslices == timeslices) {
        return Some(*last);
    }
    let status = procfs::read_text(format!("/proc/{pid}/task/{tid}/status")).ok()?;
    let sleeps = procfs::parse_status(&status, "voluntary_ctxt_switches")?.parse().ok()?;
    let is_runnable = procfs::parse_status(&status, "State")?.starts_with('R');
    Some(SchedStats { run_ns, wait_ns, timeslices, sleeps, is_runnable })
}

fn resident_mib(pid: u32) -> Option<f64> {
    let statm = read_small_file(&format!("/proc/{pid}/statm"))?;
    let pages: u32 = statm.split_whitespace().nth(1)?.parse().ok()?;
    Some(f64::from(pages) / PAGES_PER_MIB)
}

/// Returns the size of the executable mappings of a process's libraries, in KiB.
pub(super) fn read_code_kib(pid: u32) -> Option<u64> {
    let status = procfs::read_text(format!("/proc/{pid}/status")).ok()?;
    Some(procfs::status_bytes(&status, "VmLib")? >> 10)
}

fn read_io_calls(pid: u32) -> Option<IoCalls> {
    if exec_lock::may_be_held(pid) {
        return None;
    }
    let text = read_small_file(&format!("/proc/{pid}/io"))?;
    let number = |key| procfs::parse_status(&text, key)?.parse().ok();
    Some(IoCalls { reads: number("syscr")?, writes: number("syscw")? })
}

pub(super) fn ns_to_seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// Sleeps per CPU-second that are assumed to be page faults and waits for locks, which are not forwarded.
const LOCAL_SLEEPS_PER_CPU_S: f64 = 1000.0;

/// Wakeups per second of each thread beside a computing one that are assumed to be timed waits for a lock, which are not
/// forwarded. A Python thread that waits for the interpreter lock wakes every 5 ms.
const HELPER_WAKEUPS_PER_S_MAX: f64 = 200.0;

/// A runnable thread counts as CPU-bound if it slept at most this often between two measurements.
const CPU_BOUND_SLEEPS_MAX: u64 = 3;

/// A runnable thread that has run for less than this after each sleep is not CPU-bound.
const BRIEF_WAKEUP_CPU_NS: u64 = 2_000_000;

/// Maximum number of threads per process that are measured individually.
const MEASURED_THREADS_MAX: usize = 64;

/// Bit that is set on a key of [`FamilyCounters::threads`] if the entry covers a whole process rather than one thread.
/// No real PID has this bit.
pub(super) const WHOLE_PROCESS_KEY_FLAG: u32 = 1 << 31;

const PAGES_PER_MIB: f64 = 256.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demand_is_the_cpu_use_on_an_idle_machine() {
        let times = |run_ns, wait_ns| SchedStats { run_ns, wait_ns, ..SchedStats::default() }.demand(1.0);
        assert_eq!(times(1_000_000_000, 0), 1.0);
        assert_eq!(
            times(60_000_000, 940_000_000),
            1.0,
            "one of sixteen CPU-bound threads on one core must demand a whole core"
        );
        assert!(
            (times(50_000_000, 500_000_000) - 0.1).abs() < 1e-9,
            "a thread that mostly sleeps must demand a tenth of a core"
        );
        assert_eq!((times(0, 0), times(0, 1_000_000_000)), (0.0, 1.0));
    }

    #[test]
    fn waits_for_a_computing_thread_are_no_calls() {
        let thread = |run_ms: u64, wait_ms: u64, timeslices| SchedStats {
            run_ns: run_ms * 1_000_000,
            wait_ns: wait_ms * 1_000_000,
            timeslices,
            sleeps: timeslices,
            is_runnable: false,
        };
        let calls_per_s = |threads: &[SchedStats]| {
            let threads = (1..).zip(threads.iter().copied()).collect();
            let counters = FamilyCounters { threads, io_calls: IoCalls::default(), mem_mib: 0.0 };
            counters.activity_since(|_, _| SchedStats::default(), IoCalls::default(), 1.0).calls_per_s.round()
        };
        let (computing, helper) = (thread(140, 830, 140), thread(10, 300, 190));
        assert_eq!(calls_per_s(&[computing, helper, helper]), 0.0);
        assert_eq!(calls_per_s(&[helper, helper]), 360.0);
        assert_eq!(calls_per_s(&[computing, thread(10, 300, 5210)]), 5000.0);
    }

    #[test]
    fn preemptions_are_no_calls() {
        let calls_per_s = |sleeps| {
            let thread = SchedStats { run_ns: 10_000_000, timeslices: 510, sleeps, ..SchedStats::default() };
            let counters =
                FamilyCounters { threads: [(1, thread)].into(), io_calls: IoCalls::default(), mem_mib: 0.0 };
            counters.activity_since(|_, _| SchedStats::default(), IoCalls::default(), 1.0).calls_per_s.round()
        };
        assert_eq!([0, 510].map(calls_per_s), [0.0, 500.0]);
    }

    #[test]
    fn a_thread_that_has_just_woken_is_not_cpu_bound() {
        let asleep = SchedStats { timeslices: 1, sleeps: 1, ..SchedStats::default() };
        let woken = SchedStats { run_ns: 500_000, timeslices: 3, sleeps: 3, is_runnable: true, ..asleep };
        let demand = |now: SchedStats, before: SchedStats| now.delta_since(before).demand(1.0);
        assert!(demand(woken, asleep) < 0.01);
        assert_eq!(demand(woken, woken), 1.0, "it still waits for a core at the next measurement");
        assert_eq!(demand(woken, SchedStats::default()), 1.0, "it is new");
        assert_eq!(
            demand(SchedStats { run_ns: 10_000_000, ..woken }, asleep),
            1.0,
            "it has begun to compute"
        );
    }

    #[test]
    fn throttled_cpu_bound_thread_demands_a_whole_core() {
        let throttled = |sleeps| {
            SchedStats { run_ns: 10_000_000, sleeps, is_runnable: true, ..SchedStats::default() }.demand(1.0)
        };
        assert_eq!(throttled(0), 1.0);
        assert!(throttled(100) < 0.02);
    }
}
