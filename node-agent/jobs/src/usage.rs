//! Measures an attempt in the job's parent. That needs no agent, and the kernel keeps the figures at no cost.

use cluster::queue::AttemptUsage;
use machine::clock::unix_ms;
use machine::procfs::{Process, TICKS_PER_S};
use machine::sys::wait::ReapedChild;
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

/// The resources that the reaped processes of one attempt have used.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReapedUsage {
    cpu_us: u64,
    peak_rss_kib: u64,
}

impl ReapedUsage {
    /// Adds the CPU time of processes that still exist.
    pub(crate) fn with_unreaped(self, processes: &[Process]) -> ReapedUsage {
        let ticks: u64 = processes.iter().map(|process| process.cpu_ticks + process.children_cpu_ticks).sum();
        ReapedUsage { cpu_us: self.cpu_us.saturating_add(ticks * (1_000_000 / TICKS_PER_S)), ..self }
    }

    /// Counts another process.
    pub(crate) fn include(&mut self, child: &ReapedChild) {
        self.cpu_us = self.cpu_us.saturating_add(child.cpu_us);
        self.peak_rss_kib = self.peak_rss_kib.max(child.peak_rss_kib);
    }
}

impl HomeUsage {
    /// Returns the usage of an attempt that has just ended.
    pub(crate) fn ending_now(started_unix_ms: u64, reaped: ReapedUsage) -> HomeUsage {
        HomeUsage {
            started_unix_ms,
            ended_unix_ms: unix_ms(),
            cpu_ms: reaped.cpu_us.saturating_add(500) / 1000,
            peak_memory_bytes: reaped.peak_rss_kib.saturating_mul(1024),
        }
    }

    /// Adds the usage of the same attempt before its suspension.
    pub(crate) fn continuing(self, earlier: HomeUsage) -> HomeUsage {
        HomeUsage {
            started_unix_ms: earlier.started_unix_ms,
            ended_unix_ms: self.ended_unix_ms,
            cpu_ms: self.cpu_ms.saturating_add(earlier.cpu_ms),
            peak_memory_bytes: self.peak_memory_bytes.max(earlier.peak_memory_bytes),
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
