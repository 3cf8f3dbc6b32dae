//! Measures an attempt in the job's parent. That needs no agent, and the kernel keeps the figures at no cost.

use cluster::queue::AttemptUsage;
use machine::clock::unix_ms;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use serde::{Deserialize, Serialize};

/// The times of an attempt, and the resources that it used at its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeUsage {
    /// Time at which the program was started.
    pub started_unix_ms: u64,
    /// Time at which the program ended.
    pub ended_unix_ms: u64,
    /// User and system time at home.
    pub cpu_ms: u64,
    /// The peak resident size of the largest process.
    pub peak_memory_bytes: u64,
}

impl HomeUsage {
    /// Measures an attempt that has just ended, whose processes are all the children that this process has reaped.
    pub(crate) fn of_reaped_children(started_unix_ms: u64) -> HomeUsage {
        let (cpu_us, peak_kib) = getrusage(UsageWho::RUSAGE_CHILDREN).map_or((0, 0), |usage| {
            ((usage.user_time() + usage.system_time()).num_microseconds(), usage.max_rss())
        });
        HomeUsage {
            started_unix_ms,
            ended_unix_ms: unix_ms(),
            cpu_ms: (cpu_us.unsigned_abs() + 500) / 1000,
            peak_memory_bytes: peak_kib.unsigned_abs().saturating_mul(1024),
        }
    }

    /// Adds these figures to those that the agent has collected from its samples and from guests.
    #[must_use]
    pub fn added_to(&self, sampled: AttemptUsage) -> AttemptUsage {
        AttemptUsage {
            started_unix_ms: Some(self.started_unix_ms),
            home_cpu_ms: self.cpu_ms,
            peak_memory_bytes: self.peak_memory_bytes.max(sampled.peak_memory_bytes),
            ..sampled
        }
    }
}
