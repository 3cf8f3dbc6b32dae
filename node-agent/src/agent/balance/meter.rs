//! What each family here asks for, from what the kernel counts.
//!
//! The kernel counts for how long a thread ran and for how long it waited for a processor. For the rest of the time it
//! waited for something else. So on a free machine it would run for `ran` of each `ran + rest`: that much of a processor
//! it asks for, however crowded this one is.

use std::collections::BTreeMap;
use std::time::Duration;

use transport::ProcessId;

use super::count::{Counted, Did, Times, WHOLE, count, seconds};

/// What one family asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Appetite {
    /// Processors that it would keep busy.
    pub(super) demand: f64,
    /// CPU-seconds that it has used, at earlier nodes too.
    pub(super) age_s: f64,
    /// CPU-seconds that it has asked for here, whether it was given them or had to wait.
    pub(super) asked_s: f64,
    /// Resident memory, in MiB.
    pub(super) mem_mib: f64,
    /// CPU-seconds per second.
    busy: f64,
    /// Calls that are forwarded home, or would be, per second.
    calls_per_s: f64,
}

impl Appetite {
    /// What is known of a family that has not been looked at here.
    pub(super) fn told(demand: f64, age_s: f64) -> Appetite {
        Appetite { demand, age_s, ..Appetite::default() }
    }

    /// Calls that are forwarded home, or would be, per CPU-second.
    pub(super) fn calls_per_cpu_s(&self) -> f64 {
        self.per_cpu_s(self.calls_per_s)
    }

    pub(super) fn per_cpu_s(&self, per_s: f64) -> f64 {
        per_s / self.busy.max(BUSY_MIN)
    }
}

/// A family to look at.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) process: ProcessId,
    /// Its processes, as this node numbers them.
    pub(super) pids: Vec<u32>,
    /// Forwarded calls per second of one that is away from home.
    pub(super) calls_per_s: Option<f64>,
    /// Of one that has just come: what its last node said.
    pub(super) told: Option<Appetite>,
    /// For how long it has lived, if it has done so here.
    pub(super) lived: Option<Duration>,
    /// It has done next to nothing lately, so there is nothing to count.
    pub(super) rests: bool,
    /// What is counted was done after this time, on the clock of the looks.
    pub(super) rested_until: Option<Duration>,
}

/// Remembers what the last look saw, since all of it are differences.
#[derive(Debug, Default)]
pub(super) struct Meter(BTreeMap<ProcessId, LastLook>);

#[derive(Debug, Default)]
struct LastLook {
    at: Duration,
    counted_at: Duration,
    /// When it was first measured here.
    arrived: Duration,
    threads: BTreeMap<u32, Times>,
    calls: u64,
    /// There was a look before, or something was told.
    known: bool,
    /// What it asked for at its last node.
    told_demand: f64,
    appetite: Appetite,
}

impl Meter {
    /// Looks at these families, and forgets all others.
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

    /// What a family asks for.
    pub(super) fn get(&self, process: &ProcessId) -> Option<&Appetite> {
        self.0.get(process).map(|seen| &seen.appetite)
    }

    /// What each family asks for.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&ProcessId, &Appetite)> {
        self.0.iter().map(|(process, seen)| (process, &seen.appetite))
    }

    /// Processors that all of them ask for.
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
        // Whoever comes without a word was sent by a person, and nobody sends what is about to end.
        let age_s = if subject.calls_per_s.is_some() { SENT_AGE_S } else { 0.0 };
        let told = subject.told.unwrap_or_else(|| Appetite::told(0.0, age_s));
        let appetite = match since_birth {
            // Until the next look it is taken to go on as it has begun.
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
            // A process that is only now looked at as a whole has not done all its work since the last look.
            let unseen = if thread & WHOLE != 0 { times } else { Times::default() };
            self.threads.get(&thread).copied().unwrap_or(unseen)
        };
        let Did { ran_s, mut demand, calls_per_s } = counted.since(before, self.calls, elapsed_s);
        let Counted { threads, calls, mem_mib } = counted;
        let calls_per_s = subject.calls_per_s.unwrap_or(calls_per_s);
        if subject.calls_per_s.is_some() {
            // Away from home it waits for its calls, which says nothing of how much it would compute without that.
            demand = demand.max(self.told_demand.min(demand + calls_per_s * CALL_S_MAX));
            // A home that is still sending its other workers answers slowly, and this node would take too many of them.
            if now < self.arrived + SETTLES_WITHIN {
                demand = demand.max(self.told_demand);
            }
        }
        // A first measure is better than nothing; later ones are smoothed.
        // Nor is the start of a program, with its burst of calls, worth remembering.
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

/// Between two looks there is more time than this, in seconds.
const ELAPSED_MIN_S: f64 = 0.001;

/// A younger process has shown nothing yet, in seconds.
const SHOWN_AFTER_S: f64 = 0.1;

/// CPU-seconds after which a program has loaded its libraries and read its input.
const STARTED_AFTER_S: f64 = 0.1;

/// For this long after its arrival a guest counts at least as much as its last node said.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// Time over which a load is smoothed, in seconds.
const SMOOTHED_OVER_S: f64 = 2.0;

/// CPU-seconds that a family is taken to have used before a person sent it here.
const SENT_AGE_S: f64 = 1.0;

/// For how long somebody may wait for a forwarded call who would not wait for it at home, in seconds.
const CALL_S_MAX: f64 = 0.01;

/// Below this use of a processor, calls per CPU-second say nothing.
const BUSY_MIN: f64 = 0.001;

#[cfg(test)]
mod tests;
