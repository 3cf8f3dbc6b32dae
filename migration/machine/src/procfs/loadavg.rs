//! The scheduler's counts in `/proc/loadavg`.

use super::read_small_file;

/// The fields of `/proc/loadavg` that follow the averages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadAvg {
    /// The number of runnable threads on the machine, including the reader.
    pub runnable_threads: u32,
    /// The PID that was allocated last in the reader's PID namespace.
    pub last_pid: u32,
}

impl LoadAvg {
    /// Reads the current counts.
    #[must_use]
    pub fn read() -> Option<LoadAvg> {
        LoadAvg::parse(&read_small_file("/proc/loadavg")?)
    }

    pub(crate) fn parse(text: &str) -> Option<LoadAvg> {
        let mut fields = text.split_whitespace().skip(3);
        let (runnable, _) = fields.next()?.split_once('/')?;
        Some(LoadAvg { runnable_threads: runnable.parse().ok()?, last_pid: fields.next()?.parse().ok()? })
    }
}
