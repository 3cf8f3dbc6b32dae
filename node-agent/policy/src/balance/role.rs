//! Recognises the processes that look busy but must stay at home: coordinators, and workers that load their libraries.
//!
//! Away from home, a coordinator delays every worker that waits for it, and loading costs home about as much CPU time as
//! it saves. All periods are in the process's own CPU time, so that the result does not depend on the load of its node.

use serde::{Deserialize, Serialize};

/// The part that a process currently plays in its run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The process may migrate by its load.
    #[default]
    Worker,
    /// The process is still loading libraries or modules.
    Loading,
    /// The process starts or serves other processes.
    Coordinator,
}

impl Role {
    /// Returns the part of a process's demand that counts as load. A coordinator's wake-ups make it look busy on an
    /// overloaded node, which would drive the last worker from home.
    #[must_use]
    pub fn counted_demand(self, demand: f64, cores_used: f64) -> f64 {
        if self == Role::Coordinator { demand.min(cores_used) } else { demand }
    }
}

/// The live descendants of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Descendants {
    /// Start time and PID of the youngest child.
    pub youngest_child: Option<(u64, u32)>,
    /// Number of descendants that compute or are away from home.
    pub busy: u32,
}

/// One observation of a process at home.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Observation {
    /// CPU-seconds used so far.
    pub cpu_s: f64,
    /// CPU demand since the previous observation, in cores.
    pub demand: f64,
    /// Read calls so far.
    pub reads: f64,
    /// Size of the executable mappings of libraries, in KiB, if it was read.
    pub code_kib: Option<u64>,
    /// The process's descendants.
    pub descendants: Descendants,
}

/// Derives the [`Role`] of one process from successive observations.
#[derive(Clone, Debug, Default)]
pub struct RoleTracker {
    coordination: Coordination,
    loading: Loading,
}

impl RoleTracker {
    /// Adds an observation, and returns the current role.
    pub fn observe(&mut self, seen: &Observation) -> Role {
        match (self.coordination.observe(seen), self.loading.observe(seen)) {
            (true, _) => Role::Coordinator,
            (_, true) => Role::Loading,
            _ => Role::Worker,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Coordination {
    youngest_child: Option<(u64, u32)>,
    /// The CPU time at which the process last started a child or waited beside busy descendants.
    last_seen_at_s: f64,
    /// The CPU time at which it first did so.
    first_seen_at_s: Option<f64>,
}

impl Coordination {
    fn observe(&mut self, seen: &Observation) -> bool {
        let Descendants { youngest_child, busy } = seen.descendants;
        if youngest_child > self.youngest_child || busy >= WORKERS_MIN && seen.demand < CPU_BOUND_DEMAND {
            self.last_seen_at_s = seen.cpu_s;
            self.first_seen_at_s.get_or_insert(seen.cpu_s);
        }
        self.youngest_child = self.youngest_child.max(youngest_child);
        // A coordinator that gets too little CPU time has a backlog, and looks CPU-bound for a while.
        let serving_since_s = self.first_seen_at_s.filter(|_| busy >= WORKERS_MIN);
        let backlog_s =
            serving_since_s.map_or(0.0, |since_s| (self.last_seen_at_s - since_s).min(BACKLOG_CPU_S_MAX));
        youngest_child.is_some() && seen.cpu_s - self.last_seen_at_s < OWN_WORK_CPU_S + backlog_s
    }
}

#[derive(Clone, Debug, Default)]
struct Loading {
    /// The largest size so far, so that loading and unloading the same library is no growth.
    code_kib: Option<u64>,
    grown_at_s: f64,
    reads: f64,
    cpu_s: f64,
    /// The CPU time up to which the process counts as reading often. Each read extends it.
    reading_until_s: f64,
}

impl Loading {
    fn observe(&mut self, seen: &Observation) -> bool {
        if self.code_kib.is_some() && seen.code_kib > self.code_kib {
            self.grown_at_s = seen.cpu_s;
        }
        self.code_kib = self.code_kib.max(seen.code_kib);
        let extended_s = self.reading_until_s.max(self.cpu_s)
            + (seen.reads - self.reads).max(0.0) / LOADING_CALLS_PER_CPU_S;
        self.reading_until_s = extended_s.min(seen.cpu_s + READING_PAUSE_CPU_S);
        (self.reads, self.cpu_s) = (seen.reads, seen.cpu_s);
        let gap_s = if seen.cpu_s < self.reading_until_s {
            READING_GAP_CPU_S
        } else {
            QUIET_GAP_CPU_S.min(QUIET_GAP_FRACTION * self.grown_at_s)
        };
        seen.cpu_s < LOADING_CPU_S_MAX && seen.cpu_s - self.grown_at_s < gap_s
    }
}

/// CPU-seconds after which no process counts as loading. The code of a just-in-time compiler may grow for ever.
pub const LOADING_CPU_S_MAX: f64 = 10.0;

/// CPU demand, in cores, from which a process counts as busy. Others gain nothing by leaving home.
pub const BUSY_DEMAND_MIN: f64 = 0.2;

/// CPU demand, in cores, from which threads compute. Below it they only wait, poll or start.
pub const COMPUTING_DEMAND_MIN: f64 = 0.5;

/// CPU-seconds that a parent must compute on its own before it counts as a worker.
const OWN_WORK_CPU_S: f64 = 0.5;

/// Limit on the further CPU-seconds for a parent that has already served its workers for that long.
const BACKLOG_CPU_S_MAX: f64 = 5.0;

/// Number of busy descendants that make a waiting process their coordinator. One may be a stage of a pipeline.
const WORKERS_MIN: u32 = 2;

/// Demand, in cores, of a process that does not wait for others.
const CPU_BOUND_DEMAND: f64 = 0.9;

/// CPU-seconds without a new library after which loading is over, if the process reads little.
const QUIET_GAP_CPU_S: f64 = 0.25;

/// Limit on that gap as a fraction of the CPU time that loading has taken, so that small programs hardly wait.
const QUIET_GAP_FRACTION: f64 = 0.25;

/// The same gap for a process that reads often. Modules of an interpreter and header files are read, not mapped.
const READING_GAP_CPU_S: f64 = 0.5;

/// The rate of reads or other calls from which a process may still be starting. Python's imports make three times as many.
pub(super) const LOADING_CALLS_PER_CPU_S: f64 = 500.0;

/// CPU-seconds without a read after which a process no longer reads often, however much it has read before.
const READING_PAUSE_CPU_S: f64 = 0.08;

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a busy process eight times in each CPU-second, and returns the CPU time from which it is always a worker.
    fn worker_from_s(behave: impl Fn(u32, &mut Observation)) -> f64 {
        let mut tracker = RoleTracker::default();
        let held = (1..=160).filter(|step| {
            let mut seen =
                Observation { cpu_s: f64::from(*step) / 8.0, demand: 1.0, ..Observation::default() };
            behave(*step, &mut seen);
            tracker.observe(&seen) != Role::Worker
        });
        held.max().map_or(0.0, |step| f64::from(step + 1) / 8.0)
    }

    #[test]
    fn loading_ends_soon_after_the_last_library() {
        assert_eq!(worker_from_s(|_, seen| seen.code_kib = Some(2000)), 0.0);
        assert_eq!(worker_from_s(|step, seen| seen.code_kib = Some(step.min(16).into())), 2.25);
    }

    #[test]
    fn a_starved_interpreter_is_loading_in_every_short_sample() {
        let mut tracker = RoleTracker::default();
        for (cpu_s, reads) in [(0.006, 20.0), (0.026, 28.0), (0.041, 56.0), (0.07, 56.0), (0.16, 197.0)] {
            assert_eq!(
                tracker.observe(&Observation { cpu_s, reads, ..Observation::default() }),
                Role::Loading,
                "{cpu_s}"
            );
        }
    }

    #[test]
    fn no_behaviour_looks_like_loading_for_ever() {
        assert_eq!(worker_from_s(|step, seen| seen.reads = 1000.0 * f64::from(step)), 0.5);
        assert_eq!(worker_from_s(|step, seen| seen.code_kib = Some((step % 2).into())), 0.0);
        assert_eq!(worker_from_s(|step, seen| seen.code_kib = Some(step.into())), LOADING_CPU_S_MAX);
    }

    #[test]
    fn a_coordinator_stays_while_it_works_off_a_backlog() {
        let cpu_s = worker_from_s(|step, seen| {
            seen.demand = if step <= 17 { 0.3 } else { 1.0 };
            seen.descendants = Descendants { youngest_child: Some((1, 1)), busy: 4 };
        });
        assert_eq!(cpu_s, 2.125 + 2.0 + OWN_WORK_CPU_S);
    }

    #[test]
    fn a_parent_is_a_worker_only_if_it_computes_on_its_own() {
        let parent = |demand, busy, starts_children: bool| {
            worker_from_s(|step, seen| {
                let youngest_child = Some((1, if starts_children { step } else { 1 }));
                (seen.demand, seen.descendants) = (demand, Descendants { youngest_child, busy });
            })
        };
        assert_eq!([parent(1.0, 4, false), parent(0.5, 1, false)], [0.625; 2]);
        assert!(parent(0.5, 2, false) > 20.0 && parent(1.0, 0, true) > 20.0);
    }
}
