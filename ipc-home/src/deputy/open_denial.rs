//! Lets a warden end a call that a fanotify guard blocks because it opens a file, such as `open` or `execve`.
//!
//! ptrace cannot interrupt that wait, and it lasts until the guard's family is home. Two families that open each other's
//! shared memory could therefore never return. So the warden asks all guards to deny the deputy's blocked opens, and
//! restarts the calls that fail. This applies to every call, because the kernel opens files for many. The request is a lock
//! on the warden's `/proc/PID/mem`, which only root can take. Its offset is the deputy's PID, because a traced process
//! that is being adopted still makes its own calls.

use std::cell::Cell;
use std::fs::File;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::Instant;

use machine::pid::LocalPid;
use machine::procfs::{self, real_uid};
use machine::sys::ptrace::ERESTARTNOINTR;
use machine::sys::range_lock::try_lock_byte;
use migration::process::memory::open_memory;
use rustix::process::{Flock, FlockType, fcntl_getlk};

use super::Deputy;
use super::calls::work::Call;
use super::descriptors::may_truncate_on_open;

/// A warden's requests to deny the blocked opens of its deputies.
#[derive(Debug, Default)]
pub(super) struct DenialRequests {
    in_force: Cell<u32>,
    last_ended_at: Cell<Option<Instant>>,
    /// Whether the denied call of a `vfork` child fails instead of being restarted.
    fails_vfork_children: Cell<bool>,
}

/// One request, which is in force until it is dropped.
#[derive(Debug)]
pub struct DenialRequest {
    requests: Rc<DenialRequests>,
    lock: Option<File>,
}

impl DenialRequests {
    /// Makes a request for these deputies. If that is impossible, their blocked threads do not stop in time.
    pub(super) fn start(self: &Rc<Self>, deputies: &[LocalPid]) -> DenialRequest {
        let lock = open_memory(LocalPid::own()).ok();
        if let Some(file) = &lock {
            // A byte is also unavailable if another request covers it already.
            deputies.iter().for_each(|pid| _ = try_lock_byte(file.as_fd(), pid.get().into()));
        }
        self.in_force.set(self.in_force.get() + 1);
        DenialRequest { requests: Rc::clone(self), lock }
    }

    /// Returns the result that the program gets for a call, which a guard may have denied at this warden's request.
    pub(super) fn hide_denial(&self, call: &Call, result: i64, is_vfork_child: bool) -> i64 {
        if !self.may_have_caused(result, call.started_at) {
            result
        } else if !(self.fails_vfork_children.get() && is_vfork_child) {
            ERESTARTNOINTR
        } else if call.is_exec() {
            // The other family has the file mapped for writing.
            -i64::from(libc::ETXTBSY)
        } else {
            result
        }
    }

    /// Returns whether a guard may have caused the result of a call that started at this time.
    fn may_have_caused(&self, result: i64, started_at: Instant) -> bool {
        result == -i64::from(libc::EPERM)
            && (self.in_force.get() > 0 || self.last_ended_at.get().is_some_and(|end| started_at <= end))
    }
}

impl Drop for DenialRequest {
    fn drop(&mut self) {
        self.lock = None;
        self.requests.in_force.set(self.requests.in_force.get() - 1);
        self.requests.last_ended_at.set(Some(Instant::now()));
    }
}

impl Deputy {
    /// Requests the denial of the blocked opens for which a guest would delay its freeze: those of an `execve`, and those
    /// of a `vfork` child. Returns `None` if no such call is in progress.
    ///
    /// A restart does not help a `vfork` child, whose family cannot be frozen before it has executed a program. If
    /// `has_failed_before`, its call therefore fails.
    #[must_use]
    pub fn deny_opens_that_delay_freeze(&self, has_failed_before: bool) -> Option<DenialRequest> {
        let delaying = self.threads.iter().filter(|thread| {
            thread
                .shadow
                .current_call()
                .is_some_and(|call| call.is_exec() || self.processes.is_vfork_child(thread.pid))
        });
        let pids: Vec<LocalPid> = delaying.map(|thread| thread.pid).collect();
        self.tracer.open_denials.fails_vfork_children.set(has_failed_before);
        (!pids.is_empty()).then(|| self.tracer.open_denials.start(&pids))
    }

    /// Returns the `vfork` children whose call in progress must not open the family's shared memory. It would truncate only
    /// home's copy, and they cannot come home to repeat it.
    #[must_use]
    pub fn truncating_vfork_children(&self) -> Vec<LocalPid> {
        let children = self.threads.iter().filter(|thread| self.processes.is_vfork_child(thread.pid));
        let truncating =
            children.filter(|thread| thread.shadow.current_call().is_some_and(may_truncate_on_open));
        truncating.map(|thread| thread.pid).collect()
    }

    /// Returns whether a `vfork` child has yet to call exec, and may be waiting for a thread other than its parent.
    #[must_use]
    pub fn may_vfork_child_await_family(&self) -> bool {
        let children = || self.threads.iter().filter(|thread| self.processes.is_vfork_child(thread.pid));
        children().any(|thread| !thread.shadow.current_call().is_some_and(Call::is_exec))
            && self.threads.count() > 2 * children().count()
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
        let (requests, denied, before) =
            (Rc::<DenialRequests>::default(), -i64::from(libc::EPERM), Instant::now());
        assert!(!requests.may_have_caused(denied, before));
        let is_denied = |pid| is_requested(LocalPid::own(), LocalPid::new(pid));
        // The last check shows that closing the file in the others has not released the lock.
        let request = requests.start(&[LocalPid::new(7)]);
        assert_eq!([6, 8, 7].map(is_denied), [false, false, true]);
        assert!(requests.may_have_caused(denied, Instant::now()));
        drop(request);
        assert!(!is_denied(7));
        assert!(requests.may_have_caused(denied, before));
        assert!(!requests.may_have_caused(-i64::from(libc::ENOENT), before));
        assert!(!requests.may_have_caused(denied, Instant::now() + std::time::Duration::from_nanos(1)));
    }
}
