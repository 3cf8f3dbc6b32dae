//! Clock readings, and the offsets with which time namespaces continue from them; see time_namespaces(7).

use std::fmt::Display;
use std::ops::{Add, Sub};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::procfs;
use crate::sys::{Errno, clock};

/// Readings of `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` at one instant, in nanoseconds. Checkpoint files store them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clocks {
    /// CLOCK_MONOTONIC.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME.
    pub boottime_ns: i64,
}

impl Clocks {
    /// Reads this machine's clocks.
    ///
    /// # Errors
    /// Returns the errno of `clock_gettime`.
    pub fn now() -> Result<Clocks, Errno> {
        Ok(Clocks { monotonic_ns: clock::monotonic_ns()?, boottime_ns: clock::boottime_ns()? })
    }

    /// Returns the readings of clocks that are ahead of these.
    #[must_use]
    pub fn shifted(self, ahead: ClockOffsets) -> Clocks {
        Clocks {
            monotonic_ns: self.monotonic_ns.saturating_add(ahead.monotonic_ns),
            boottime_ns: self.boottime_ns.saturating_add(ahead.boottime_ns),
        }
    }

    /// Returns how far these clocks are ahead of `other`.
    #[must_use]
    pub fn lead_over(self, other: Clocks) -> ClockOffsets {
        ClockOffsets {
            monotonic_ns: self.monotonic_ns.saturating_sub(other.monotonic_ns),
            boottime_ns: self.boottime_ns.saturating_sub(other.boottime_ns),
        }
    }

    /// Returns the largest amount by which either clock is ahead of its counterpart in `other`.
    #[must_use]
    pub fn max_lead_over(self, other: Clocks) -> Duration {
        let lead = self.lead_over(other);
        Duration::from_nanos(u64::try_from(lead.monotonic_ns.max(lead.boottime_ns)).unwrap_or(0))
    }
}

/// How far one set of clocks is ahead of another, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffsets {
    /// Offset of CLOCK_MONOTONIC.
    pub monotonic_ns: i64,
    /// Offset of CLOCK_BOOTTIME.
    pub boottime_ns: i64,
}

impl ClockOffsets {
    /// Returns how far the clocks of a process's children are ahead of the machine's. `process` may be `"self"`. They
    /// are zero for a process that is exiting.
    #[must_use]
    pub fn of(process: impl Display) -> ClockOffsets {
        let text = procfs::read_text(format!("/proc/{process}/timens_offsets")).unwrap_or_default();
        let offset = |clock: &str| {
            let mut fields = text.lines().find_map(|line| line.strip_prefix(clock))?.split_whitespace();
            let mut next = || fields.next()?.parse::<i64>().ok();
            Some(next()?.saturating_mul(NS_PER_S).saturating_add(next()?))
        };
        ClockOffsets {
            monotonic_ns: offset("monotonic").unwrap_or(0),
            boottime_ns: offset("boottime").unwrap_or(0),
        }
    }

    /// Sets the offsets of the namespace that this process has created for its children.
    ///
    /// # Errors
    /// EACCES once that namespace contains a process, and ERANGE if a clock would be negative.
    pub fn set_for_children(self) -> io::Result<()> {
        let line =
            |clock, ns: i64| format!("{clock} {} {}\n", ns.div_euclid(NS_PER_S), ns.rem_euclid(NS_PER_S));
        fs::write(
            "/proc/self/timens_offsets",
            line("monotonic", self.monotonic_ns) + &line("boottime", self.boottime_ns),
        )
    }

    fn combine(self, other: ClockOffsets, operation: fn(i64, i64) -> i64) -> ClockOffsets {
        ClockOffsets {
            monotonic_ns: operation(self.monotonic_ns, other.monotonic_ns),
            boottime_ns: operation(self.boottime_ns, other.boottime_ns),
        }
    }
}

impl Add for ClockOffsets {
    type Output = ClockOffsets;

    fn add(self, other: ClockOffsets) -> ClockOffsets {
        self.combine(other, i64::saturating_add)
    }
}

impl Sub for ClockOffsets {
    type Output = ClockOffsets;

    fn sub(self, other: ClockOffsets) -> ClockOffsets {
        self.combine(other, i64::saturating_sub)
    }
}

const NS_PER_S: i64 = 1_000_000_000;
