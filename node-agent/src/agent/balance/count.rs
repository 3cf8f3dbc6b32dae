//! Reads the kernel's counters for a family: thread times, system calls and memory.

use std::collections::BTreeMap;
use std::fs;

use machine::proc::{self, TICKS_PER_S, short};
use migration::procfs;

use super::meter::Subject;

/// Cumulative scheduler statistics of one thread. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Times {
    pub(super) ran: u64,
    pub(super) waited: u64,
    /// Number of time slices that the thread has run.
    pub(super) turns: u64,
    /// Number of voluntary context switches.
    pub(super) sleeps: u64,
    /// Whether the thread is currently running or waiting for a core.
    pub(super) is_runnable: bool,
}

impl Times {
    pub(super) fn since(self, before: Times) -> Times {
        Times {
            ran: self.ran.saturating_sub(before.ran),
            waited: self.waited.saturating_sub(before.waited),
            turns: self.turns.saturating_sub(before.turns),
            sleeps: self.sleeps.saturating_sub(before.sleeps),
            is_runnable: self.is_runnable,
        }
    }

    /// Returns the fraction of a core that the thread would use if it never had to wait for one.
    pub(super) fn demand(self, elapsed_s: f64) -> f64 {
        // The kernel accounts run-queue time only when the wait ends, and omits some of the time spent throttled by a
        // CPU quota.
        if self.is_runnable && self.sleeps <= SLEEPS_MAX + self.ran / BURST_NS_MIN {
            return 1.0;
        }
        let (ran_s, waited_s) = (seconds(self.ran), seconds(self.waited));
        let rest_s = (elapsed_s - ran_s - waited_s).max(0.0);
        if ran_s > 0.0 { ran_s / (ran_s + rest_s) } else { (waited_s / elapsed_s).min(1.0) }
    }
}

pub(super) struct Counted {
    pub(super) threads: BTreeMap<u32, Times>,
    pub(super) calls: u64,
    pub(super) mem_mib: f64,
}

/// A family's activity during an interval.
pub(super) struct Did {
    /// CPU-seconds used.
    pub(super) ran_s: f64,
    /// Cores that the family would have kept busy.
    pub(super) demand: f64,
    /// Calls per second that would be forwarded.
    pub(super) calls_per_s: f64,
}

impl Counted {
    /// Returns the activity of the last `elapsed_s` seconds, given each thread's earlier statistics and the earlier
    /// call count.
    pub(super) fn since(&self, before: impl Fn(u32, Times) -> Times, calls: u64, elapsed_s: f64) -> Did {
        let (mut ran_s, mut demand, mut turns) = (0.0, 0.0, 0);
        for (thread, times) in &self.threads {
            let is_whole = thread & WHOLE != 0;
            let since = times.since(before(*thread, *times));
            let ran_since_s = seconds(since.ran);
            // Cap a thread's run time: if it was previously counted as part of its whole process, its total is not all
            // from this interval.
            ran_s += if is_whole { ran_since_s } else { ran_since_s.min(elapsed_s) };
            demand += if is_whole { ran_since_s / elapsed_s } else { since.demand(elapsed_s) };
            turns += since.turns;
        }
        // A thread that gives up its core before its time slice ends is blocking, usually in a call that is counted as
        // neither a read nor a write.
        let left_early = (float(turns) - ran_s * TURNS_PER_CPU_S).max(0.0);
        Did { ran_s, demand, calls_per_s: (float(self.calls.saturating_sub(calls)) + left_early) / elapsed_s }
    }
}

/// Reads the counters of a family. `last` holds its threads' statistics from the previous measurement.
pub(super) fn count(subject: &Subject, last: &BTreeMap<u32, Times>) -> Counted {
    let mut counted = Counted { threads: BTreeMap::new(), calls: 0, mem_mib: 0.0 };
    for pid in &subject.pids {
        let mut tids =
            if has_one_thread(*pid) { vec![*pid] } else { procfs::threads(*pid).unwrap_or_default() };
        if tids.len() > THREADS_MAX {
            tids.clear();
        }
        let known = counted.threads.len();
        let times = tids.iter().filter_map(|tid| Some((*tid, times(*pid, *tid, last.get(tid))?)));
        counted.threads.extend(times);
        if counted.threads.len() == known {
            // There are too many threads, or the kernel has no schedstat: fall back to the CPU time of the whole
            // process.
            let ticks = proc::process(*pid).map_or(0, |process| process.cpu_ticks);
            let ran = ticks.saturating_mul(1_000_000_000 / TICKS_PER_S);
            counted.threads.insert(*pid | WHOLE, Times { ran, ..Times::default() });
        }
        counted.mem_mib += resident_mib(*pid).unwrap_or(0.0);
        if subject.calls_per_s.is_none() {
            counted.calls += reads_and_writes(*pid).unwrap_or(0);
        }
    }
    counted
}

fn has_one_thread(pid: u32) -> bool {
    use std::os::unix::fs::MetadataExt;
    // A directory's link count is two plus the number of its subdirectories.
    fs::metadata(format!("/proc/{pid}/task")).is_ok_and(|tasks| tasks.nlink() == 3)
}

fn times(pid: u32, tid: u32, last: Option<&Times>) -> Option<Times> {
    let text = short(&format!("/proc/{pid}/task/{tid}/schedstat"))?;
    let mut numbers = text.split_whitespace().map_while(|number| number.parse().ok());
    let times =
        Times { ran: numbers.next()?, waited: numbers.next()?, turns: numbers.next()?, ..Times::default() };
    // `status` is slow to read, and cannot have changed for a thread that slept throughout.
    if let Some(last) = last.filter(|last| !last.is_runnable && last.turns == times.turns) {
        return Some(*last);
    }
    let status = procfs::text(format!("/proc/{pid}/task/{tid}/status")).ok()?;
    let sleeps = procfs::parse_status(&status, "voluntary_ctxt_switches")?.parse().ok()?;
    Some(Times { sleeps, is_runnable: procfs::parse_status(&status, "State")?.starts_with('R'), ..times })
}

fn resident_mib(pid: u32) -> Option<f64> {
    let pages: u32 = short(&format!("/proc/{pid}/statm"))?.split_whitespace().nth(1)?.parse().ok()?;
    Some(f64::from(pages) / PAGES_PER_MIB)
}

fn reads_and_writes(pid: u32) -> Option<u64> {
    let text = short(&format!("/proc/{pid}/io"))?;
    let number =
        |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    Some(number("syscr:")? + number("syscw:")?)
}

pub(super) fn seconds(nanoseconds: u64) -> f64 {
    float(nanoseconds) / 1e9
}

#[expect(clippy::cast_precision_loss, reason = "a load needs no more than 53 bits")]
fn float(count: u64) -> f64 {
    count as f64
}

/// Time slices per CPU-second that a CPU-bound thread gets on an overloaded machine.
const TURNS_PER_CPU_S: f64 = 1000.0;

/// A runnable thread counts as CPU-bound if it slept at most this often between two measurements.
const SLEEPS_MAX: u64 = 3;

/// A CPU-bound thread may sleep once more for each burst of this much CPU time, in nanoseconds.
const BURST_NS_MIN: u64 = 2_000_000;

/// Maximum number of threads per process that are measured individually.
const THREADS_MAX: usize = 64;

/// Flag on a PID that marks an entry for a whole process rather than a thread. No real PID has this bit.
pub(super) const WHOLE: u32 = 1 << 31;

pub(super) const PAGES_PER_MIB: f64 = 256.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_asks_for_what_it_would_run_on_a_free_machine() {
        let times = |ran, waited| Times { ran, waited, ..Times::default() }.demand(1.0);
        assert_eq!(times(1_000_000_000, 0), 1.0);
        assert_eq!(times(60_000_000, 940_000_000), 1.0, "one of sixteen CPU-bound threads on one core must demand a whole core");
        assert!((times(50_000_000, 500_000_000) - 0.1).abs() < 1e-9, "a thread that mostly sleeps must demand a tenth of a core");
        assert_eq!((times(0, 0), times(0, 1_000_000_000)), (0.0, 1.0));
    }

    #[test]
    fn a_runnable_thread_that_hardly_sleeps_wants_a_core_even_if_its_wait_is_not_counted() {
        let throttled =
            |sleeps| Times { ran: 10_000_000, sleeps, is_runnable: true, ..Times::default() }.demand(1.0);
        assert_eq!(throttled(0), 1.0);
        assert!(throttled(100) < 0.02);
    }
}
