//! The CPU time that a family has used at this guest. The kernel keeps no sum, because the bodies' parent never waits for them.

use std::collections::HashMap;
use std::time::Duration;

use migration::sys::clock;

use super::Guest;

/// The last readings of the living bodies, by local PID, and the sum over those that have ended.
#[derive(Debug, Default)]
pub(super) struct CpuTime {
    living: HashMap<u32, Duration>,
    ended: Duration,
}

impl CpuTime {
    /// Reads the clock of a body. This must be done once more just before it ends.
    pub(super) fn read(&mut self, outer: u32) {
        if let Ok(ns) = clock::processor_ns(outer) {
            self.living.insert(outer, Duration::from_nanos(ns.unsigned_abs()));
        }
    }

    /// Adds the last reading of a body that is gone to the sum.
    pub(super) fn close(&mut self, outer: u32) {
        self.ended += self.living.remove(&outer).unwrap_or_default();
    }
}

impl Guest {
    /// Returns the CPU time of all bodies that the family has had here.
    pub fn cpu_time(&mut self) -> Duration {
        self.processes.values().for_each(|process| self.cpu_time.read(process.outer));
        self.cpu_time.ended + self.cpu_time.living.values().sum::<Duration>()
    }
}
