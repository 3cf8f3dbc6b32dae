//! The sets of signals in `/proc/PID/status`.

use std::io;

use super::{bad, parse_status, status_value, text};

/// A signal set of `/proc/PID/status` (`SigBlk`, `SigCgt`, ...), bit n-1 for signal n.
///
/// # Errors
/// When it cannot be read.
pub fn signal_set(task: &str, key: &str) -> io::Result<u64> {
    u64::from_str_radix(&status_value(task, key)?, 16).map_err(|_| bad())
}

/// The signals of a thread at one moment, as such sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signals {
    /// They wait for this thread.
    pub for_thread: u64,
    /// They wait for any thread of its process.
    pub for_process: u64,
    /// Its mask.
    pub blocked: u64,
}

impl Signals {
    /// Those of both queues.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.for_thread | self.for_process
    }
}

/// What waits for a thread, and what it blocks.
///
/// # Errors
/// When the thread is gone.
pub fn signals(tid: u32) -> io::Result<Signals> {
    let status = text(format!("/proc/{tid}/status"))?;
    let set =
        |key| parse_status(&status, key).and_then(|set| u64::from_str_radix(set, 16).ok()).ok_or_else(bad);
    Ok(Signals { for_thread: set("SigPnd")?, for_process: set("ShdPnd")?, blocked: set("SigBlk")? })
}
