//! Decides whether a process may leave home without its shared memory, so that each access to it takes a trip home.
//!
//! At home these accesses are invisible. A pool's worker makes them when it receives a task and when it writes the
//! result, so they are estimated from its write calls. Reads and context switches would mislead: the timers of a dask
//! worker cause many of both, and no access. The wardens measure the real accesses, and bring back a process for which
//! the estimate was too low.

use std::collections::HashMap;

use super::verdict::StayReason;

/// The remote accesses that a process makes, or would make, away from home.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct AccessLoad {
    /// Remote accesses per second.
    pub accesses_per_s: f64,
    /// Fraction of each second that their trips take.
    pub trip_fraction: f64,
}

impl AccessLoad {
    /// Estimates the load of a process at home, if it ran at an idle node with a round-trip time of `rtt_s`. `demand`
    /// is its CPU demand in cores.
    #[must_use]
    pub fn estimate(writes_per_cpu_s: f64, demand: f64, rtt_s: f64) -> AccessLoad {
        let per_cpu_s = estimate_accesses_per_cpu_s(writes_per_cpu_s);
        // Waiting for the trips slows the process down, and so lowers the rate.
        let slowdown = 1.0 + per_cpu_s * (rtt_s + ACCESS_HANDLING_S) * demand.min(1.0);
        AccessLoad::at_rate(per_cpu_s * demand / slowdown, rtt_s)
    }

    /// Returns the load of a measured rate. The time is derived from `rtt_s`, because a busy home delays the trips of
    /// all sharers at once, and their sum would say nothing about the memory.
    #[must_use]
    pub fn at_rate(accesses_per_s: f64, rtt_s: f64) -> AccessLoad {
        AccessLoad { accesses_per_s, trip_fraction: accesses_per_s * (rtt_s + ACCESS_HANDLING_S) }
    }
}

/// Returns the remote accesses per CPU-second that a sharer with this rate of write calls is expected to make.
#[must_use]
pub fn estimate_accesses_per_cpu_s(writes_per_cpu_s: f64) -> f64 {
    ACCESSES_PER_WRITE * writes_per_cpu_s
}

/// For each shared memory object, the fraction of each second that the trips of all its sharers take.
#[derive(Clone, Debug, Default)]
pub struct MemoryLoads(HashMap<u64, f64>);

impl MemoryLoads {
    /// Adds the load of one process to an object.
    pub fn add(&mut self, memory: u64, load: AccessLoad) {
        *self.0.entry(memory).or_default() += load.trip_fraction;
    }

    /// Returns the fraction of the busiest of these objects.
    #[must_use]
    pub fn highest(&self, memories: &[u64]) -> f64 {
        memories.iter().filter_map(|memory| self.0.get(memory)).copied().fold(0.0, f64::max)
    }
}

/// Returns why a process with the estimated load `own` must stay at home, if it must. `memory_trip_fraction` is that
/// of its [busiest object](MemoryLoads::highest).
#[must_use]
pub fn reason_to_stay(own: AccessLoad, memory_trip_fraction: f64) -> Option<StayReason> {
    if own.trip_fraction > OWN_TRIP_FRACTION_MAX {
        return Some(StayReason::ShortTasks);
    }
    (memory_trip_fraction >= MEMORY_TRIP_FRACTION_MAX).then_some(StayReason::BusyMemory)
}

/// Fraction of its time that a process may be expected to spend on trips if it is to leave. It is half of the fraction
/// at which the wardens bring a process back, so that none goes back and forth.
pub const OWN_TRIP_FRACTION_MAX: f64 = 0.25;

/// Fraction of each second that the trips for one object may take before no further sharer leaves. A lock in that
/// object is held across trips, so its holders take turns.
pub const MEMORY_TRIP_FRACTION_MAX: f64 = 0.5;

/// Remote accesses for each write call. A task of Python's `multiprocessing.Pool` takes one write, and
/// between 4 and 12 accesses, depending on the contention for the queue's locks.
const ACCESSES_PER_WRITE: f64 = 12.0;

/// Seconds that the two wardens add to the round trip of one access.
const ACCESS_HANDLING_S: f64 = 100e-6;

#[cfg(test)]
mod tests {
    use super::*;

    const RTT_S: f64 = 200e-6;

    fn worker(task_s: f64) -> AccessLoad {
        AccessLoad::estimate(1.0 / task_s, 1.0, RTT_S)
    }

    #[test]
    fn workers_with_short_tasks_stay_and_those_with_long_tasks_leave() {
        for task_s in [1e-6, 0.001, 0.01] {
            assert_eq!(reason_to_stay(worker(task_s), 0.0), Some(StayReason::ShortTasks), "{task_s}");
        }
        for task_s in [0.02, 0.25, 3600.0] {
            assert_eq!(reason_to_stay(worker(task_s), 0.0), None, "{task_s}");
        }
        assert!(worker(1e-6).trip_fraction < 1.0, "a thread cannot wait for more than all its time");
    }

    #[test]
    fn a_slower_network_needs_longer_tasks() {
        let at = |rtt_s| reason_to_stay(AccessLoad::estimate(1.0 / 0.25, 1.0, rtt_s), 0.0);
        assert_eq!([at(0.002), at(0.02)], [None, Some(StayReason::ShortTasks)]);
    }

    #[test]
    fn sharers_leave_until_their_trips_fill_half_of_each_second() {
        let leaving = |task_s| {
            let mut loads = MemoryLoads::default();
            let mut count = 0;
            while reason_to_stay(worker(task_s), loads.highest(&[7, 8])).is_none() {
                loads.add(8, worker(task_s));
                count += 1;
            }
            assert_eq!(reason_to_stay(worker(task_s), loads.highest(&[8])), Some(StayReason::BusyMemory));
            assert_eq!(loads.highest(&[7]), 0.0, "other objects are not affected");
            count
        };
        assert_eq!([leaving(0.02), leaving(0.25)], [4, 36]);
    }
}
