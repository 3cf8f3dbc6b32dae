//! Each user's recent usage, by which fair share orders the users.
//!
//! Usage is cores times milliseconds, and decays exponentially. A task is charged when it ends, from two
//! timestamps of its home, so clocks that differ between nodes do not change the amount. The arithmetic uses integers,
//! because every replica must compute the same result.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{JobSpec, Queue, TaskId, TaskState, UserLoad};
use crate::StorageFormat;

/// The usage of one user's ended tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PastUsage {
    core_ms: u64,
    /// The time up to which `core_ms` has decayed.
    at_unix_ms: u64,
}

/// A user's current load and recent usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserShare {
    /// The sum of the running tasks.
    pub load: UserLoad,
    /// Decayed usage of the ended and the running tasks.
    pub usage_core_ms: u64,
}

impl PastUsage {
    fn core_ms_at(self, unix_ms: u64, half_life_ms: u64) -> u64 {
        let factor = decay_factor(unix_ms.saturating_sub(self.at_unix_ms), half_life_ms);
        u64::try_from(u128::from(self.core_ms) * factor / ONE).unwrap_or(u64::MAX)
    }
}

impl Queue {
    /// Returns the share of every user who has run a task, by user ID.
    #[must_use]
    pub fn shares(&self, now_unix_ms: u64) -> BTreeMap<u32, UserShare> {
        let half_life_ms = self.settings.half_life_ms;
        let mut shares: BTreeMap<u32, UserShare> = BTreeMap::new();
        for (uid, past) in &self.past_usage {
            shares.entry(*uid).or_default().usage_core_ms = past.core_ms_at(now_unix_ms, half_life_ms);
        }
        for (_, job, task) in self.running_tasks() {
            let TaskState::Running { at_unix_ms, .. } = task.state else { continue };
            let used = task_usage(&job.spec, now_unix_ms.saturating_sub(at_unix_ms), half_life_ms);
            let share = shares.entry(job.owner.uid).or_default();
            share.load = share.load.with_task(&job.spec);
            share.usage_core_ms = share.usage_core_ms.saturating_add(used);
        }
        shares
    }

    /// Charges the owner of a running task for the attempt that is ending.
    pub(super) fn charge_attempt(&mut self, id: TaskId, end_unix_ms: u64) {
        let Some(job) = self.jobs.get(&id.job).filter(|_| self.format >= StorageFormat::V2) else { return };
        let Some(task) = job.stored_task(id.index) else { return };
        let TaskState::Running { at_unix_ms, .. } = task.state else { return };
        // A prefetched task holds no core between its claim and its start.
        let recorded = task.recorded.as_ref().filter(|recorded| recorded.attempt == task.attempt);
        let since_unix_ms =
            recorded.map_or(at_unix_ms, |recorded| recorded.usage.started_unix_ms.max(at_unix_ms));
        let half_life_ms = self.settings.half_life_ms;
        let run_ms = end_unix_ms.saturating_sub(since_unix_ms);
        let reserved_ms =
            run_ms.saturating_add(task.earlier_run_ms()).saturating_mul(job.spec.cpus.max(1).into());
        let cpu_ms =
            recorded.filter(|_| self.format >= StorageFormat::V3).map_or(0, |last| last.usage.cpu_ms);
        // CPU time beyond the reservation is assumed to be spread evenly over the run.
        let unreserved =
            u128::from(cpu_ms.saturating_sub(reserved_ms)) * u128::from(weighted_ms(run_ms, half_life_ms));
        let unreserved = u64::try_from(unreserved / u128::from(run_ms.max(1))).unwrap_or(u64::MAX);
        let used = task_usage(&job.spec, run_ms, half_life_ms).saturating_add(unreserved);
        let past = self.past_usage.entry(job.owner.uid).or_default();
        past.core_ms = past.core_ms_at(end_unix_ms, half_life_ms).saturating_add(used);
        past.at_unix_ms = past.at_unix_ms.max(end_unix_ms);
    }
}

/// Returns the usage of the reservation of a task that has run for `run_ms` until now.
fn task_usage(spec: &JobSpec, run_ms: u64, half_life_ms: u64) -> u64 {
    weighted_ms(run_ms, half_life_ms).saturating_mul(UserLoad::default().with_task(spec).charged_cores())
}

/// Returns the integral of the decay over the last `run_ms`.
fn weighted_ms(run_ms: u64, half_life_ms: u64) -> u64 {
    let decayed = ONE - decay_factor(run_ms, half_life_ms);
    u64::try_from((decayed * u128::from(half_life_ms)).div_ceil(LN_2)).unwrap_or(u64::MAX)
}

/// Returns 2 to the power of `-elapsed_ms / half_life_ms`, as a fraction of [`ONE`].
fn decay_factor(elapsed_ms: u64, half_life_ms: u64) -> u128 {
    let half_life_ms = half_life_ms.max(1);
    let exponent = u128::from(elapsed_ms % half_life_ms) * LN_2 / u128::from(half_life_ms);
    // The Taylor series of exp(-x), in Horner's form.
    let fraction = (1..=12_u128).rev().fold(ONE, |rest, term| ONE - exponent * rest / ONE / term);
    fraction >> (elapsed_ms / half_life_ms).min(127)
}

/// The number 1 in fixed-point arithmetic.
const ONE: u128 = 1 << 60;

/// The natural logarithm of 2, as a fraction of [`ONE`].
const LN_2: u128 = 0x0b17_217f_7d1c_f79a;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::Home;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn usage_halves_with_each_half_life() {
        let past = PastUsage { core_ms: 1_000_000, at_unix_ms: DAY_MS };
        let times = [0, DAY_MS, DAY_MS * 3 / 2, 2 * DAY_MS, 4 * DAY_MS, u64::MAX];
        let expected = [1_000_000, 1_000_000, 707_106, 500_000, 125_000, 0];
        assert_eq!(times.map(|time| past.core_ms_at(time, DAY_MS)), expected);
    }

    #[test]
    fn many_short_tasks_without_cores_cost_as_much_as_one_long_task() {
        let spec = JobSpec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any);
        let coreless = JobSpec { cpus: 0, ..spec.clone() };
        let mut past = PastUsage::default();
        for end in (1..=10_000).map(|step| step * DAY_MS / 10_000) {
            let core_ms = past.core_ms_at(end, DAY_MS) + task_usage(&coreless, DAY_MS / 10_000, DAY_MS);
            past = PastUsage { core_ms, at_unix_ms: end };
        }
        let long = task_usage(&spec, DAY_MS, DAY_MS);
        assert!(past.core_ms.abs_diff(long) < long / 1000, "{} and {long}", past.core_ms);
    }
}
