//! Clock readings of a family's home, from which its clocks continue on other nodes.

use std::time::Duration;

use machine::sys::{Errno, clock};
use machine::time_namespace::ClockOffsets;
use serde::{Deserialize, Serialize};

/// Readings of `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` at one instant, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Clocks {
    /// CLOCK_MONOTONIC.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME.
    pub boottime_ns: i64,
}

impl Clocks {
    /// Reads this machine's clocks.
    pub(super) fn now() -> Result<Clocks, Errno> {
        Ok(Clocks { monotonic_ns: clock::monotonic_ns()?, boottime_ns: clock::boottime_ns()? })
    }

    /// Returns the readings of clocks that are ahead of these.
    pub(super) fn shifted(self, ahead: ClockOffsets) -> Clocks {
        Clocks {
            monotonic_ns: self.monotonic_ns.saturating_add(ahead.monotonic_ns),
            boottime_ns: self.boottime_ns.saturating_add(ahead.boottime_ns),
        }
    }

    /// Returns the largest amount by which either clock is ahead of its counterpart in `other`.
    pub(super) fn max_lead_over(self, other: Clocks) -> Duration {
        let monotonic_ns = self.monotonic_ns.saturating_sub(other.monotonic_ns);
        let lead_ns = monotonic_ns.max(self.boottime_ns.saturating_sub(other.boottime_ns));
        Duration::from_nanos(u64::try_from(lead_ns).unwrap_or(0))
    }
}
