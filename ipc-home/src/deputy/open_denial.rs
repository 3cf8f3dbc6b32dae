//! Lets a warden stop a shadow thread whose `open` is blocked by a fanotify guard.
//!
//! ptrace cannot interrupt that wait, and it lasts until the guard's family is home. Two families that open each other's
//! shared memory could therefore never return. So the warden asks all guards to deny the deputy's blocked opens, and
//! restarts those that fail. The request is a lock on the warden's `/proc/PID/mem`, which only root can take. Its offset is
//! the deputy's PID, because a traced process that is being adopted still makes its own calls.

use std::cell::Cell;
use std::os::fd::AsFd;
use std::time::Instant;

use machine::pid::LocalPid;
use machine::procfs::{self, real_uid};
use machine::sys::range_lock::try_lock_byte;
use migration::process::memory::open_memory;
use rustix::process::{Flock, FlockType, fcntl_getlk};

/// A warden's requests to deny the blocked opens of its deputies.
#[derive(Debug, Default)]
pub(super) struct DenialRequests {
    last_ended_at: Cell<Option<Instant>>,
}

impl DenialRequests {
    /// Keeps a request in force while `wait` runs. If it cannot be made, a blocked thread does not stop in time.
    pub(super) fn while_in_force<T>(&self, deputy: LocalPid, wait: impl FnOnce() -> T) -> T {
        let lock = open_memory(LocalPid::own()).ok();
        let lock = lock.filter(|file| try_lock_byte(file.as_fd(), deputy.get().into()).is_ok());
        let result = wait();
        drop(lock);
        self.last_ended_at.set(Some(Instant::now()));
        result
    }

    /// Returns whether a guard may have caused the result of an `open` that started at this time.
    pub(super) fn may_have_caused(&self, result: i64, started_at: Instant) -> bool {
        result == -i64::from(libc::EPERM) && self.last_ended_at.get().is_some_and(|end| started_at <= end)
    }
}

/// Returns the tracer of a process if it runs as root, as wardens do.
pub(super) fn root_tracer(pid: LocalPid) -> Option<LocalPid> {
    procfs::tracer(pid).filter(|tracer| real_uid(*tracer).is_ok_and(|user| user == 0))
}

/// Returns whether a tracer requests the denial of this process's opens. That covers only those that are blocked already.
pub(super) fn is_requested(tracer: LocalPid, opener: LocalPid) -> bool {
    let byte = Flock { start: opener.get().into(), length: 1, ..FlockType::WriteLock.into() };
    open_memory(tracer).is_ok_and(|file| fcntl_getlk(file, &byte).is_ok_and(|lock| lock.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_covers_only_the_opens_that_overlap_it() {
        let (requests, denied, before) = (DenialRequests::default(), -i64::from(libc::EPERM), Instant::now());
        assert!(!requests.may_have_caused(denied, before));
        let is_denied = |pid| is_requested(LocalPid::own(), LocalPid::new(pid));
        // The last check shows that closing the file in the others has not released the lock.
        assert_eq!(
            requests.while_in_force(LocalPid::new(7), || [6, 8, 7].map(is_denied)),
            [false, false, true]
        );
        assert!(!is_denied(7));
        assert!(requests.may_have_caused(denied, before));
        assert!(!requests.may_have_caused(-i64::from(libc::ENOENT), before));
        assert!(!requests.may_have_caused(denied, Instant::now() + std::time::Duration::from_nanos(1)));
    }
}
