//! The CPU time and peak memory usage that a process carries from node to node.

use std::ops::Add;

use machine::pid::HomePid;
use serde::{Deserialize, Serialize};

/// CPU time used on earlier nodes, which the destination's kernel does not know about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastUsage {
    /// CPU time used before the process left home.
    pub cpu_at_home: CpuUsage,
    /// CPU time used on guests since the process left home.
    pub away: CpuUsage,
    /// CPU time used on guests by children that the process has waited for.
    pub children_cpu: CpuUsage,
    /// CPU time used on all nodes, by thread ID.
    pub threads: Vec<(HomePid, CpuUsage)>,
    /// Peak memory usage.
    pub peaks: PeakRss,
}

/// The largest resident set sizes in KiB, as in `ru_maxrss`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeakRss {
    /// Peak of the process on earlier nodes.
    pub own: u64,
    /// The peak of the children that it has waited for at guests.
    pub children_kib: u64,
}

/// CPU time in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuUsage {
    /// Time in user mode.
    pub user: u64,
    /// Time in kernel mode.
    pub system: u64,
}

impl CpuUsage {
    /// Decodes `ru_utime` and `ru_stime` from the start of a `struct rusage`.
    #[must_use]
    pub fn from_rusage(raw: &[u8; 32]) -> CpuUsage {
        let word = |at: usize| u64::from_le_bytes(raw.as_chunks().0[at]);
        let micros = |at| word(at).saturating_mul(MICROS_PER_SECOND).saturating_add(word(at + 1));
        CpuUsage { user: micros(0), system: micros(2) }
    }

    /// Encodes the times as `ru_utime` and `ru_stime`.
    #[must_use]
    pub fn to_rusage(self) -> Vec<u8> {
        let CpuUsage { user, system } = self;
        let timevals = [user, system].map(|micros| [micros / MICROS_PER_SECOND, micros % MICROS_PER_SECOND]);
        timevals.into_iter().flatten().flat_map(u64::to_le_bytes).collect()
    }
}

/// The addition saturates, because peers and programs can supply arbitrary values.
impl Add for CpuUsage {
    type Output = CpuUsage;

    fn add(self, other: CpuUsage) -> CpuUsage {
        CpuUsage {
            user: self.user.saturating_add(other.user),
            system: self.system.saturating_add(other.system),
        }
    }
}

/// Microseconds per second.
const MICROS_PER_SECOND: u64 = 1_000_000;
