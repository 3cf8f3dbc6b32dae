//! Derives the resource demand of each local family from the kernel's counters.
//!
//! The kernel counts how long a thread ran and how long it waited for a core; the rest of the time it slept. On an idle
//! machine it would run for the fraction `run / (run + sleep)` of the time. That is its CPU demand, however overloaded
//! this machine is.

use std::collections::BTreeMap;
use std::time::Duration;

use transport::ProcessId;

use super::count::{Counted, Did, Times, WHOLE, count, seconds};

/// Measured resource usage of one family.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Appetite {
    /// CPU demand: the cores that the family would keep busy.
    pub(super) demand: f64,
    /// CPU-seconds used, including on earlier nodes.
    pub(super) age_s: f64,
    /// CPU-seconds demanded on this node, whether the family ran or waited for a core.
    pub(super) asked_s: f64,
    /// Resident memory, in MiB.
    pub(super) mem_mib: f64,
    /// CPU actually used, in CPU-seconds per second.
    busy: f64,
    /// Calls that are forwarded home, or would be, per second.
    calls_per_s: f64,
}

impl Appetite {
    /// Creates a measurement from reported figures, for a family that has not been measured here yet.
    pub(super) fn told(demand: f64, age_s: f64) -> Appetite {
        Appetite { demand, age_s, ..Appetite::default() }
    }

    /// Returns the calls per CPU-second that are forwarded home, or would be.
    pub(super) fn calls_per_cpu_s(&self) -> f64 {
        self.per_cpu_s(self.calls_per_s)
    }

    pub(super) fn per_cpu_s(&self, per_s: f64) -> f64 {
        per_s / self.busy.max(BUSY_MIN)
    }
}

/// A family to be measured.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) process: ProcessId,
    /// PIDs of the family's processes on this node.
    pub(super) pids: Vec<u32>,
    /// Forwarded calls per second, if the family is away from home.
    pub(super) calls_per_s: Option<f64>,
    /// Usage reported by the previous node, if the family has just arrived.
    pub(super) told: Option<Appetite>,
    /// Time since the process started, if it has run only on this node.
    pub(super) lived: Option<Duration>,
    /// Whether the family has been nearly idle lately, so that its counters need not be read.
    pub(super) rests: bool,
    /// End of the family's last idle period, on the meter's clock. New activity is attributed to the time since then.
    pub(super) rested_until: Option<Duration>,
}

/// Measures families. Keeps each family's previous sample, because all rates are differences between samples.
#[derive(Debug, Default)]
pub(super) struct Meter(BTreeMap<ProcessId, LastLook>);

#[derive(Debug, Default)]
struct LastLook {
    at: Duration,
    counted_at: Duration,
    /// When the family was first measured here.
    arrived: Duration,
    threads: BTreeMap<u32, Times>,
    calls: u64,
    /// Whether there is an earlier sample or a reported usage to smooth against.
    known: bool,
    /// CPU demand that the previous node reported.
    told_demand: f64,
    appetite: Appetite,
}

impl Meter {
    /// Measures these families, and forgets all others.
    pub(super) fn look(&mut self, now: Duration, subjects: &[Subject]) {
        for subject in subjects {
            match self.0.get_mut(&subject.process) {
                Some(seen) => seen.look_again(now, subject),
                None => drop(self.0.insert(subject.process, LastLook::first(now, subject))),
            }
        }
        self.0.retain(|_, seen| seen.at == now);
    }

    /// Forgets a family that has left, so that it does not count until the next measurement.
    pub(super) fn forget(&mut self, process: &ProcessId) {
        self.0.remove(process);
    }

    /// Returns the measured usage of a family.
    pub(super) fn get(&self, process: &ProcessId) -> Option<&Appetite> {
        self.0.get(process).map(|seen| &seen.appetite)
    }

    /// Returns the measured usage of every family.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&ProcessId, &Appetite)> {
        self.0.iter().map(|(process, seen)| (process, &seen.appetite))
    }

    /// Returns the total CPU demand of all families, in cores.
    pub(super) fn demand(&self) -> f64 {
        self.0.values().map(|seen| seen.appetite.demand).sum()
    }
}

impl LastLook {
    fn first(now: Duration, subject: &Subject) -> LastLook {
        let counted = count(subject, &BTreeMap::new());
        let lived_s = subject.lived.map_or(0.0, |lived| lived.as_secs_f64());
        let since_birth =
            (lived_s >= SHOWN_AFTER_S).then(|| counted.since(|_, _| Times::default(), 0, lived_s));
        // A guest process that arrives without reported usage was moved by a user, so it is probably not about to exit.
        let age_s = if subject.calls_per_s.is_some() { SENT_AGE_S } else { 0.0 };
        let told = subject.told.unwrap_or_else(|| Appetite::told(0.0, age_s));
        let appetite = match since_birth {
            // Until the next sample, assume that the family continues as it has behaved since it started.
            Some(Did { ran_s, demand, calls_per_s }) => Appetite {
                demand,
                asked_s: demand * lived_s.min(SMOOTHED_OVER_S),
                busy: ran_s / lived_s,
                calls_per_s,
                ..told
            },
            None => told,
        };
        let Counted { threads, calls, mem_mib } = counted;
        let age_s = told.age_s + threads.values().map(|times| seconds(times.ran)).sum::<f64>();
        let appetite = Appetite { age_s, mem_mib, ..appetite };
        LastLook {
            at: now,
            counted_at: now,
            arrived: now,
            threads,
            calls,
            known: subject.told.is_some(),
            told_demand: told.demand,
            appetite,
        }
    }

    fn look_again(&mut self, now: Duration, subject: &Subject) {
        if now <= self.at {
            return;
        }
        let (since, counted) = if subject.rests {
            let (mut threads, mem_mib) = (self.threads.clone(), self.appetite.mem_mib);
            threads.values_mut().for_each(|times| times.is_runnable = false);
            (self.at, Counted { threads, calls: self.calls, mem_mib })
        } else {
            let since = subject.rested_until.map_or(self.counted_at, |until| until.max(self.counted_at));
            self.counted_at = now;
            (since, count(subject, &self.threads))
        };
        let elapsed_s = now.saturating_sub(since).as_secs_f64().max(ELAPSED_MIN_S);
        let before = |thread: u32, times: Times| {
            // When a process is first counted as a whole, its total CPU time is not all from this interval.
            let unseen = if thread & WHOLE != 0 { times } else { Times::default() };
            self.threads.get(&thread).copied().unwrap_or(unseen)
        };
        let Did { ran_s, mut demand, calls_per_s } = counted.since(before, self.calls, elapsed_s);
        let Counted { threads, calls, mem_mib } = counted;
        let calls_per_s = subject.calls_per_s.unwrap_or(calls_per_s);
        if subject.calls_per_s.is_some() {
            // Away from home a family waits for forwarded calls, which hides how much CPU it would otherwise use.
            demand = demand.max(self.told_demand.min(demand + calls_per_s * CALL_S_MAX));
            // A home that is still sending its other workers replies slowly, and this node would accept too many of
            // them.
            if now < self.arrived + SETTLES_WITHIN {
                demand = demand.max(self.told_demand);
            }
        }
        // Take the first sample as it is, and smooth later ones. Also discard the history of a program's startup, with
        // its burst of calls.
        let has_started = self.appetite.age_s >= STARTED_AFTER_S || subject.calls_per_s.is_some();
        let weight = if self.known && has_started { 1.0 - (-elapsed_s / SMOOTHED_OVER_S).exp() } else { 1.0 };
        let smooth = |old: f64, new: f64| old + weight * (new - old);
        let old = self.appetite;
        self.appetite = Appetite {
            demand: smooth(old.demand, demand),
            age_s: old.age_s + ran_s,
            asked_s: old.asked_s + demand * elapsed_s,
            mem_mib,
            busy: smooth(old.busy, ran_s / elapsed_s),
            calls_per_s: smooth(old.calls_per_s, calls_per_s),
        };
        (self.at, self.threads, self.calls, self.known) = (now, threads, calls, true);
    }
}

/// Lower bound on the time between two samples, in seconds.
const ELAPSED_MIN_S: f64 = 0.001;

/// Minimum lifetime, in seconds, before a process's counters are used to estimate its demand.
const SHOWN_AFTER_S: f64 = 0.1;

/// CPU-seconds after which a program has loaded its libraries and read its input.
const STARTED_AFTER_S: f64 = 0.1;

/// Time after its arrival during which a guest process is assumed to demand at least what its previous node reported.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// Time constant for smoothing loads, in seconds.
const SMOOTHED_OVER_S: f64 = 2.0;

/// CPU-seconds that a family is assumed to have used before a user moved it here.
const SENT_AGE_S: f64 = 1.0;

/// Maximum wait per forwarded call, in seconds, that is attributed to forwarding rather than to the call itself.
const CALL_S_MAX: f64 = 0.01;

/// Lower bound on CPU use when computing rates per CPU-second, which are meaningless below it.
const BUSY_MIN: f64 = 0.001;

#[cfg(test)]
mod tests;
