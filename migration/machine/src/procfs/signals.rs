//! The sets of signals in `/proc/PID/status`.

use std::io;

use super::{malformed, parse_status, read_text};
use crate::pid::KernelPid;

/// The signals of a thread at one moment, as sets with bit n-1 for signal n.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignalSets {
    /// Signals pending for this thread.
    pub thread_pending: u64,
    /// Signals pending for the whole process.
    pub process_pending: u64,
    /// The thread's signal mask.
    pub blocked: u64,
    /// Signals for which the process has a handler.
    pub caught: u64,
    /// Signals whose action is `SIG_IGN`.
    pub ignored: u64,
}

impl SignalSets {
    /// Returns the signals that are pending for the thread or for its process.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.thread_pending | self.process_pending
    }

    /// Returns whether an unblocked signal is pending.
    #[must_use]
    pub fn has_deliverable(&self) -> bool {
        self.pending() & !self.blocked != 0
    }
}

/// Reads all signal sets of a thread with a single read of its `status` file.
///
/// # Errors
/// Fails if the thread has exited.
pub fn signals(tid: impl KernelPid) -> io::Result<SignalSets> {
    parse_signals(&read_text(format!("/proc/{tid}/status"))?)
}

pub(super) fn parse_signals(status: &str) -> io::Result<SignalSets> {
    let set = |key| {
        parse_status(status, key).and_then(|set| u64::from_str_radix(set, 16).ok()).ok_or_else(malformed)
    };
    Ok(SignalSets {
        thread_pending: set("SigPnd")?,
        process_pending: set("ShdPnd")?,
        blocked: set("SigBlk")?,
        caught: set("SigCgt")?,
        ignored: set("SigIgn")?,
    })
}
