//! Waits for tracees and children, one decoded event at a time, without ever blocking indefinitely.

use std::os::fd::BorrowedFd;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{Errno, check};
use crate::pid::LocalPid;

/// A decoded wait status of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// `PTRACE_EVENT_STOP`: after an interrupt (signal SIGTRAP), at the first stop of a new task, or a group-stop
    /// (signal SIGSTOP, SIGTSTP, SIGTTIN or SIGTTOU).
    Stop(i32),
    /// Signal-delivery-stop: the task stopped before delivery of this signal.
    Signal(i32),
    /// Entry or exit of a system call after `Resume::Syscall`.
    Syscall,
    /// A new thread, after `clone`; its id is the event message.
    Clone,
    /// A new process, after `fork` or an equivalent `clone`.
    Fork,
    /// A new process that shares the parent's memory, after `vfork` or an equivalent `clone`.
    Vfork,
    /// A new program image; the event message is the old thread id.
    Exec,
    /// The seccomp filter returned `SECCOMP_RET_TRACE`.
    Seccomp,
    /// Exited with this code.
    Exited(i32),
    /// Killed by this signal.
    Killed(i32),
    /// A wait status that homing does not request.
    Other(i32),
}

impl Event {
    /// Returns whether the task has exited or was killed.
    #[must_use]
    pub fn is_terminated(self) -> bool {
        matches!(self, Event::Exited(_) | Event::Killed(_))
    }

    fn decode(status: i32) -> Event {
        if libc::WIFEXITED(status) {
            return Event::Exited(libc::WEXITSTATUS(status));
        }
        if libc::WIFSIGNALED(status) {
            return Event::Killed(libc::WTERMSIG(status));
        }
        if !libc::WIFSTOPPED(status) {
            return Event::Other(status);
        }
        let signal = libc::WSTOPSIG(status);
        match status >> 16 {
            0 if signal == libc::SIGTRAP | 0x80 => Event::Syscall,
            0 => Event::Signal(signal),
            libc::PTRACE_EVENT_STOP => Event::Stop(signal),
            libc::PTRACE_EVENT_CLONE => Event::Clone,
            libc::PTRACE_EVENT_FORK => Event::Fork,
            libc::PTRACE_EVENT_VFORK => Event::Vfork,
            libc::PTRACE_EVENT_EXEC => Event::Exec,
            libc::PTRACE_EVENT_SECCOMP => Event::Seccomp,
            _ => Event::Other(status),
        }
    }
}

/// A child that has been reaped, with the resources that it and its own reaped descendants have used.
#[derive(Clone, Copy, Debug)]
pub struct ReapedChild {
    /// The child's PID.
    pub pid: LocalPid,
    /// How the child has ended.
    pub event: Event,
    /// User and system time.
    pub cpu_us: u64,
    /// The peak resident size of the largest process.
    pub peak_rss_kib: u64,
}

/// Reaps one child that has exited, without blocking. Returns `None` if all children are still running.
///
/// # Errors
/// Returns the errno of `wait4`: ECHILD if there are no children.
pub fn reap_with_usage() -> Result<Option<ReapedChild>, Errno> {
    let mut status = 0;
    // SAFETY: the structure consists of integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes to the two locals.
    let pid = check(unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG, &raw mut usage) })?;
    let pid = u32::try_from(pid).map_err(|_| Errno(libc::EIO))?;
    let micros = |time: libc::timeval| time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_usec.unsigned_abs();
    Ok((pid != 0).then(|| ReapedChild {
        pid: LocalPid::new(pid),
        event: Event::decode(status),
        cpu_us: micros(usage.ru_utime) + micros(usage.ru_stime),
        peak_rss_kib: usage.ru_maxrss.unsigned_abs(),
    }))
}

/// Returns the next pending event of any tracee or child, without blocking.
///
/// # Errors
/// Returns the errno of `waitpid`, except that ECHILD (no children) yields `None`.
pub fn poll_any() -> Result<Option<(LocalPid, Event)>, Errno> {
    match try_waitpid(-1) {
        Err(Errno(libc::ECHILD)) => Ok(None),
        other => other,
    }
}

/// Returns the next pending event of one task, without blocking.
///
/// # Errors
/// Returns the errno of `waitpid`: ECHILD if the task no longer exists or is not our child or tracee.
pub fn poll_task(tid: LocalPid) -> Result<Option<Event>, Errno> {
    Ok(try_waitpid(tid.raw())?.map(|(_, event)| event))
}

/// Waits for one task's next event until `deadline`, woken by `sigchld`, a signalfd for SIGCHLD.
///
/// Events of other tasks stay pending. Their SIGCHLD may have been consumed here, so any other reader of the signalfd
/// must poll all tasks afterwards.
///
/// # Errors
/// Returns ETIMEDOUT at the deadline, ESRCH if the task no longer exists, or the errno of the call that failed.
pub fn wait_task_until(tid: LocalPid, sigchld: BorrowedFd<'_>, deadline: Instant) -> Result<Event, Errno> {
    loop {
        match poll_task(tid) {
            Ok(Some(event)) => return Ok(event),
            Ok(None) => {}
            Err(Errno(libc::ECHILD)) => return Err(Errno(libc::ESRCH)),
            Err(error) => return Err(error),
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(Errno(libc::ETIMEDOUT));
        }
        match poll(&mut [PollFd::new(&sigchld, PollFlags::IN)], Timespec::try_from(remaining).ok().as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => super::signal::drain_signalfd(sigchld),
            Err(errno) => return Err(errno.into()),
        }
    }
}

fn try_waitpid(pid: i32) -> Result<Option<(LocalPid, Event)>, Errno> {
    let mut status = 0;
    // SAFETY: the kernel writes the status to the local.
    let waited_pid = check(unsafe { libc::waitpid(pid, &raw mut status, libc::WNOHANG | libc::__WALL) })?;
    let tid = u32::try_from(waited_pid).map_err(|_| Errno(libc::EIO))?;
    Ok((tid != 0).then(|| (LocalPid::new(tid), Event::decode(status))))
}
