//! The mark that identifies the descendants of a run without a tracer, filter or library.
//!
//! The mark is the soft `RLIMIT_LOCKS`. Linux ignores that limit, and it survives `fork`, `exec`, `setsid` and a
//! cleared environment. A control group would take the program out of its login session, and most containers cannot
//! create one. Any process can set any mark, so a mark counts only for processes of the run's user.

use std::io;

use derive_more::Display;
use rustix::process::{Resource, Rlimit, getrlimit, prlimit, setrlimit};
use serde::{Deserialize, Serialize};

use crate::pid::LocalPid;
use crate::procfs;

/// Identifies a run by the PID and start time of its first process.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RunMark(u64);

impl RunMark {
    /// Returns the mark, a value stored in an unused resource limit, for the run that starts with this process.
    #[must_use]
    pub fn new(pid: u32, start_ticks: u64) -> RunMark {
        RunMark(MARK_RLIMIT_BASE | (start_ticks << MARK_PID_BITS | u64::from(pid)) & (MARK_RLIMIT_BASE - 1))
    }

    /// Reads the mark of a process, if it has one. `prlimit` would need `CAP_SYS_RESOURCE`.
    #[must_use]
    pub fn read(pid: u32) -> Option<RunMark> {
        RunMark::from_limit(procfs::resource_limit(pid, Resource::Locks)?.current?)
    }

    /// Returns the mark that a soft `RLIMIT_LOCKS` is, unless it is a limit that a user has set.
    #[must_use]
    pub fn from_limit(soft: u64) -> Option<RunMark> {
        (soft & !(MARK_RLIMIT_BASE - 1) == MARK_RLIMIT_BASE).then_some(RunMark(soft))
    }

    /// Marks the calling process and its future descendants.
    ///
    /// # Errors
    /// If the hard limit is lower than the mark. Descendants are then found through their parents only.
    pub fn mark_this_process(self) -> io::Result<()> {
        let limit = Rlimit { current: Some(self.0), ..getrlimit(Resource::Locks) };
        Ok(setrlimit(Resource::Locks, limit)?)
    }

    /// Like [`RunMark::mark_this_process`], for another process of the same user.
    ///
    /// # Errors
    /// Also if the process has exited.
    pub fn mark_process(self, pid: LocalPid) -> io::Result<()> {
        let limit = procfs::resource_limit(pid, Resource::Locks).ok_or(io::ErrorKind::NotFound)?;
        prlimit(Some(pid.to_rustix()), Resource::Locks, Rlimit { current: Some(self.0), ..limit })?;
        Ok(())
    }
}

/// Base of the resource limit values that mark runs, far above any limit that a user would set on purpose.
const MARK_RLIMIT_BASE: u64 = 1 << 62;

/// Number of bits that hold the PID in a run's mark: `PID_MAX_LIMIT` is 2^22.
const MARK_PID_BITS: u32 = 22;

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_mark_survives_fork_setsid_and_an_empty_environment() {
        let mark = RunMark::new(4_194_303, 123_456_789);
        assert_ne!(mark, RunMark::new(4_194_303, 123_456_790));
        for (limit, expected) in [(mark.0.to_string(), Some(mark)), ("100".to_owned(), None)] {
            let script = format!("ulimit -S -x {limit}; setsid -w env -i /bin/sh -c 'echo $$; read line'");
            let mut command = Command::new("bash");
            command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut shell = command.spawn().unwrap();
            let mut pid = String::new();
            BufReader::new(shell.stdout.take().unwrap()).read_line(&mut pid).unwrap();
            let found = RunMark::read(pid.trim().parse().unwrap());
            shell.wait().unwrap();
            assert_eq!(found, expected);
        }
    }
}
