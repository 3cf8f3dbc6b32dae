//! The CPU time that a family has used at this guest. The kernel keeps no sum, because the bodies' parent never waits for them.

use std::collections::HashMap;
use std::time::Duration;

use machine::sys::clock;

use super::Guest;

/// The last readings of the live bodies, by local PID, and the total of those that have exited.
#[derive(Debug, Default)]
pub(super) struct CpuTime {
    living: HashMap<u32, Duration>,
    ended: Duration,
}

impl CpuTime {
    /// Reads the CPU clock of a body. It must be read once more just before the body exits.
    pub(super) fn read(&mut self, outer_pid: u32) {
        if let Ok(ns) = clock::cpu_time_ns(outer_pid) {
            self.living.insert(outer_pid, Duration::from_nanos(ns.unsigned_abs()));
        }
    }

    /// Adds the last reading of an exited body to the total.
    pub(super) fn close(&mut self, outer_pid: u32) {
        self.ended += self.living.remove(&outer_pid).unwrap_or_default();
    }
}

impl Guest {
    /// Returns the CPU time of all bodies that the family has had here.
    pub fn cpu_time(&mut self) -> Duration {
        self.processes.values().for_each(|process| self.cpu_time.read(process.outer_pid));
        self.cpu_time.ended + self.cpu_time.living.values().sum::<Duration>()
    }
}
