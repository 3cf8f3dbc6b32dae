//! The offsets of time namespaces; see time_namespaces(7).

use std::fmt::Display;
use std::ops::{Add, Sub};
use std::{fs, io};

use crate::procfs;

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
