//! The sets of signals in `/proc/PID/status`.

use std::io;

use super::{bad, parse_status, text};

/// The signals of a thread at one moment, as sets with bit n-1 for signal n.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signals {
    /// Signals pending for this thread.
    pub for_thread: u64,
    /// Signals pending for the whole process.
    pub for_process: u64,
    /// The thread's signal mask.
    pub blocked: u64,
    /// Signals for which the process has a handler.
    pub caught: u64,
    /// Signals whose action is `SIG_IGN`.
    pub ignored: u64,
}

impl Signals {
    /// Returns the signals that are pending for the thread or for its process.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.for_thread | self.for_process
    }

    /// Returns whether an unblocked signal is pending.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.waiting() & !self.blocked != 0
    }
}

/// Reads all signal sets of a thread with a single read of its `status` file.
///
/// # Errors
/// Fails if the thread has exited.
pub fn signals(tid: u32) -> io::Result<Signals> {
    let status = text(format!("/proc/{tid}/status"))?;
    let set =
        |key| parse_status(&status, key).and_then(|set| u64::from_str_radix(set, 16).ok()).ok_or_else(bad);
    Ok(Signals {
        for_thread: set("SigPnd")?,
        for_process: set("ShdPnd")?,
        blocked: set("SigBlk")?,
        caught: set("SigCgt")?,
        ignored: set("SigIgn")?,
    })
}
