//! Lets a warden stop a shadow thread whose `open` is blocked by a fanotify guard.
//!
//! ptrace cannot interrupt that wait, and it lasts until the guard's family is home. Two families that open each other's
//! shared memory could therefore never return. So the warden asks all guards to deny its tracees' blocked opens, and
//! restarts those that fail. The request is a lock on its `/proc/PID/mem`, which only root can take.

use std::cell::Cell;
use std::os::fd::AsFd;
use std::time::Instant;

use machine::pid::LocalPid;
use machine::procfs::{self, real_uid};
use machine::sys::range_lock::try_lock_byte;
use migration::process::memory::open_memory;
use rustix::process::{FlockType, fcntl_getlk};

/// A warden's requests to deny the blocked opens of its tracees.
#[derive(Debug, Default)]
pub(super) struct DenialRequests {
    last_ended_at: Cell<Option<Instant>>,
}

impl DenialRequests {
    /// Keeps a request in force while `wait` runs. If it cannot be made, a blocked thread does not stop in time.
    pub(super) fn while_in_force<T>(&self, wait: impl FnOnce() -> T) -> T {
        let lock = open_memory(LocalPid::own()).ok().filter(|file| try_lock_byte(file.as_fd(), 0).is_ok());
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

/// Returns whether a tracer requests the denial of its tracees' opens. That covers only opens that are blocked already.
pub(super) fn is_requested_by(tracer: LocalPid) -> bool {
    let has_lock = |file| fcntl_getlk(file, &FlockType::WriteLock.into()).is_ok_and(|lock| lock.is_some());
    open_memory(tracer).is_ok_and(has_lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_covers_only_the_opens_that_overlap_it() {
        let (requests, denied, before) = (DenialRequests::default(), -i64::from(libc::EPERM), Instant::now());
        assert!(!requests.may_have_caused(denied, before));
        // A check closes the file, which must not release the lock.
        assert!(
            requests.while_in_force(|| is_requested_by(LocalPid::own()) && is_requested_by(LocalPid::own()))
        );
        assert!(!is_requested_by(LocalPid::own()));
        assert!(requests.may_have_caused(denied, before));
        assert!(!requests.may_have_caused(-i64::from(libc::ENOENT), before));
        assert!(!requests.may_have_caused(denied, Instant::now() + std::time::Duration::from_nanos(1)));
    }
}
