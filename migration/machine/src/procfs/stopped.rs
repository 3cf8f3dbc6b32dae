//! The `stat`, `status` and `limits` files of a stopped process, read once for several checks.

use super::limits::ResourceLimits;
use super::process::{Process, parse_process};
use super::read_text;
use super::signals::{SignalSets, parse_signals};
use super::stat::{parse_stat, stat};
use crate::pid::LocalPid;

/// The `/proc` data of a single-threaded process that cannot change its own state, because it is stopped.
#[derive(Clone, Debug)]
pub struct StoppedProcess {
    /// Its name, credentials and start time.
    pub process: Process,
    /// Its signal sets.
    pub signals: SignalSets,
    /// The fields of its `stat` file, as [`stat_numbers`](super::stat_numbers) returns them.
    pub stat_numbers: Vec<u64>,
    /// The text of its `status` file.
    pub status: String,
    /// Its resource limits.
    pub limits: ResourceLimits,
}

impl StoppedProcess {
    /// Reads the files. Returns `None` if there is no process with this PID.
    #[must_use]
    pub fn read(pid: LocalPid) -> Option<StoppedProcess> {
        let (stat, status) = (stat(pid)?, read_text(format!("/proc/{pid}/status")).ok()?);
        Some(StoppedProcess {
            process: parse_process(pid.get(), &stat, &status)?,
            signals: parse_signals(&status).ok()?,
            stat_numbers: parse_stat(&stat)?,
            status,
            limits: ResourceLimits::read(pid).ok()?,
        })
    }
}
