//! The sets of signals in `/proc/PID/status`.

use std::io;

use super::{bad, parse_status, text};

/// The signals of a thread at one moment, as sets with bit n-1 for signal n.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signals {
    /// They wait for this thread.
    pub for_thread: u64,
    /// They wait for any thread of its process.
    pub for_process: u64,
    /// Its mask.
    pub blocked: u64,
    /// Its process has a handler for them.
    pub caught: u64,
    /// Their action is `SIG_IGN`.
    pub ignored: u64,
}

impl Signals {
    /// Those of both queues.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.for_thread | self.for_process
    }

    /// Whether one waits that the thread does not block.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.waiting() & !self.blocked != 0
    }
}

/// All sets of a thread, by one read.
///
/// # Errors
/// When the thread is gone.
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
