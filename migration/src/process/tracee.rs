//! Typestate handles for traced threads: a stopped one can be read and modified, a running one can only be waited for.
//!
//! ```text
//!   seize            interrupt, event
//!  ───────▶ Running ─────────────────▶ Stopped
//!              ▲                         │ │
//!              └───── resume (consumes) ─┘ └── detach (consumes): untraced again
//! ```
//! An operation on a task that has died returns [`TraceError::Died`] and never panics.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{self, Registers, ResumeMode, SigInfo, SignalQueue, SyscallEntry};
use machine::sys::wait::{self, Event};
use machine::sys::{Errno, signal};

use crate::cpu;

/// An error from a ptrace operation on a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    /// The task has died.
    #[error("task {0} has died")]
    Died(LocalPid),
    /// The task did not stop in time.
    #[error("task {0} did not stop within {1:?}")]
    TimedOut(LocalPid, Duration),
    /// The task has syscall user dispatch, and is unchanged.
    #[error("task {0} intercepts its own system calls (PR_SET_SYSCALL_USER_DISPATCH)")]
    Dispatched(LocalPid),
    /// The kernel refused the operation.
    #[error("{what} on task {tid} failed")]
    Kernel {
        /// Description of the operation.
        what: &'static str,
        /// Thread ID of the task.
        tid: LocalPid,
        /// The kernel's error.
        #[source]
        errno: Errno,
    },
}

/// Returns a function that converts the errno of the ptrace operation `what` into a [`TraceError`].
fn trace_error(what: &'static str, tid: LocalPid) -> impl Fn(Errno) -> TraceError + Copy {
    move |errno| {
        if errno.is_task_gone() { TraceError::Died(tid) } else { TraceError::Kernel { what, tid, errno } }
    }
}

/// Kills a process if the calling thread traces it. Only the tracer can reap a tracee, so unlike a plain `kill` this
/// cannot hit another process that has reused the PID, and unlike a pidfd it needs no free descriptor.
pub fn kill_tracee(pid: LocalPid) {
    if ptrace::interrupt(pid).is_ok() {
        // This fails only if the process has already exited.
        let _ = signal::kill(pid, libc::SIGKILL);
    }
}

/// A traced task that is running.
#[derive(Debug, PartialEq, Eq)]
pub struct Running(LocalPid);

/// A traced task in a ptrace stop.
#[derive(Debug, PartialEq, Eq)]
pub struct Stopped(LocalPid);

impl Running {
    /// Attaches to a task without stopping it.
    ///
    /// # Errors
    /// EPERM if the task is already traced.
    pub fn seize(tid: LocalPid, options: u64) -> Result<Running, TraceError> {
        ptrace::seize(tid, options).map_err(trace_error("attaching", tid))?;
        Ok(Running(tid))
    }

    /// Creates a handle for a task that the kernel has attached automatically, as the child of a traced one.
    #[must_use]
    pub fn attached(tid: LocalPid) -> Running {
        Running(tid)
    }

    /// Returns the thread ID in the tracer's namespace.
    #[must_use]
    pub fn tid(&self) -> LocalPid {
        self.0
    }

    /// Requests a stop, which is reported later as an event.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn interrupt(&self) -> Result<(), TraceError> {
        ptrace::interrupt(self.0).map_err(trace_error("interrupting", self.0))
    }

    /// Converts the handle after an event has shown that the task is stopped.
    #[must_use]
    pub fn stopped(self) -> Stopped {
        Stopped(self.0)
    }
}

impl Stopped {
    /// Returns the thread ID in the tracer's namespace.
    #[must_use]
    pub fn tid(&self) -> LocalPid {
        self.0
    }

    /// Reads the general-purpose registers.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn registers(&self) -> Result<Registers, TraceError> {
        ptrace::registers(self.0).map_err(trace_error("reading registers", self.0))
    }

    /// Writes the general-purpose registers.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn set_registers(&self, registers: &Registers) -> Result<(), TraceError> {
        ptrace::set_registers(self.0, registers).map_err(trace_error("setting registers", self.0))
    }

    /// Returns the system call that the task is about to execute, if this is a syscall-enter-stop.
    pub(crate) fn syscall_entry(&self) -> Result<Option<SyscallEntry>, TraceError> {
        ptrace::syscall_entry(self.0).map_err(trace_error("reading the system call", self.0))
    }

    /// Sets a hardware breakpoint at an address, or clears it with `None`.
    ///
    /// # Errors
    /// Fails if the task has died or the CPU has no hardware breakpoints.
    pub fn set_breakpoint(&self, address: Option<u64>) -> Result<(), TraceError> {
        ptrace::set_breakpoint(self.0, address).map_err(trace_error("setting a breakpoint", self.0))
    }

    /// Reads the XSAVE area. On a CPU without XSAVE, it is built from the FXSAVE registers.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn xstate(&self) -> Result<Vec<u8>, TraceError> {
        let area = match ptrace::xstate(self.0) {
            Err(NO_XSAVE_ERRNO) => ptrace::fxstate(self.0).map(cpu::xsave_from_fxsave),
            area => area,
        };
        area.map_err(trace_error("reading vector registers", self.0))
    }

    /// Writes the XSAVE area.
    ///
    /// # Errors
    /// Fails if the task has died or this CPU lacks a state component.
    pub fn set_xstate(&self, area: &[u8]) -> Result<(), TraceError> {
        let set = match ptrace::set_xstate(self.0, area) {
            Err(NO_XSAVE_ERRNO) => ptrace::set_fxstate(self.0, area),
            set => set,
        };
        set.map_err(trace_error("setting vector registers", self.0))
    }

    /// Reads the x87 and SSE registers in FXSAVE format.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn fxstate(&self) -> Result<[u8; 512], TraceError> {
        let area = ptrace::fxstate(self.0).and_then(|area| area.try_into().map_err(|_| Errno(libc::EINVAL)));
        area.map_err(trace_error("reading SSE registers", self.0))
    }

    /// Writes the x87 and SSE registers from FXSAVE format.
    ///
    /// # Errors
    /// Fails if the task has died or `mxcsr` has a reserved bit.
    pub fn set_fxstate(&self, area: &[u8]) -> Result<(), TraceError> {
        ptrace::set_fxstate(self.0, area).map_err(trace_error("setting SSE registers", self.0))
    }

    /// Reads the signal mask.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn signal_mask(&self) -> Result<u64, TraceError> {
        ptrace::signal_mask(self.0).map_err(trace_error("reading the signal mask", self.0))
    }

    /// Sets the signal mask.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn set_signal_mask(&self, mask: u64) -> Result<(), TraceError> {
        ptrace::set_signal_mask(self.0, mask).map_err(trace_error("setting the signal mask", self.0))
    }

    /// Returns whether any of these signals is pending for the thread or its process.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn has_pending_signal(&self, signals: u64) -> Result<bool, TraceError> {
        let failed = trace_error("reading pending signals", self.0);
        for queue in [SignalQueue::Thread, SignalQueue::Process] {
            // Both queues are almost always empty, and ptrace shows that faster than `/proc`.
            if !ptrace::pending_signals(self.0, queue, 1).map_err(failed)?.is_empty() {
                let status = procfs::signals(self.0).map_err(|_| TraceError::Died(self.0))?;
                return Ok(status.pending() & signals != 0);
            }
        }
        Ok(false)
    }

    /// Reads the `siginfo` of the signal whose delivery stopped the task.
    ///
    /// # Errors
    /// Fails if the task has died or is in a group-stop.
    pub fn signal_info(&self) -> Result<SigInfo, TraceError> {
        ptrace::signal_info(self.0).map_err(trace_error("reading the siginfo", self.0))
    }

    /// Replaces the `siginfo` of the signal that is being delivered.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn set_signal_info(&self, info: &SigInfo) -> Result<(), TraceError> {
        ptrace::set_signal_info(self.0, info).map_err(trace_error("setting the siginfo", self.0))
    }

    /// Reads the ptrace event message, such as a new task's ID or the seccomp filter's data.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn event_message(&self) -> Result<u64, TraceError> {
        ptrace::event_message(self.0).map_err(trace_error("reading the ptrace event message", self.0))
    }

    /// Sets the task's ptrace options.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn set_options(&self, options: u64) -> Result<(), TraceError> {
        ptrace::set_options(self.0, options).map_err(trace_error("setting trace options", self.0))
    }

    /// Resumes the task, delivering `signal` (0 for none).
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn resume(self, how: ResumeMode, signal: i32) -> Result<Running, TraceError> {
        ptrace::resume(self.0, how, signal).map_err(trace_error("resuming", self.0))?;
        Ok(Running(self.0))
    }

    /// Lets the task finish its work in the kernel and stop again before it executes any instruction of its own. The
    /// stop is requested before resuming; in the other order, a short program could run to completion on a busy
    /// machine.
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn resume_to_stop(self) -> Result<Running, TraceError> {
        ptrace::interrupt(self.0).map_err(trace_error("interrupting", self.0))?;
        self.resume(ResumeMode::Cont, 0)
    }

    /// Detaches from the task, delivering `signal` (0 for none).
    ///
    /// # Errors
    /// Fails if the task has died.
    pub fn detach(self, signal: i32) -> Result<(), TraceError> {
        ptrace::detach(self.0, signal).map_err(trace_error("detaching", self.0))
    }
}

/// Waits for tracee events on the tracing thread, either for one task with a timeout or for any task.
///
/// The kernel reports a task's exit, or the takeover of its ID by an execve, only once. If such an event arrives while
/// a caller waits for a stop, it is saved for [`Waiter::poll_any`]; an exit that is never handled would leave a process
/// that never goes away.
#[derive(Debug)]
pub struct Waiter {
    sigchld: OwnedFd,
    saved_events: RefCell<VecDeque<(LocalPid, Event)>>,
    /// Whether a wait for a single task may have consumed SIGCHLD notifications for other tasks.
    has_missed_sigchld: Cell<bool>,
}

impl Waiter {
    /// Blocks SIGCHLD in the calling thread and opens a signalfd for it.
    ///
    /// # Errors
    /// Fails if the signalfd cannot be created.
    pub fn new() -> Result<Waiter, Errno> {
        let sigchld = signal::sigchld_fd()?;
        Ok(Waiter { sigchld, saved_events: RefCell::default(), has_missed_sigchld: Cell::new(false) })
    }

    /// Returns a descriptor that is readable when a tracee or child has an event. Also check
    /// [`Waiter::may_have_missed_events`].
    #[must_use]
    pub fn event_signalfd(&self) -> &OwnedFd {
        &self.sigchld
    }

    /// Returns whether events may be pending even though the descriptor is not readable.
    #[must_use]
    pub fn may_have_missed_events(&self) -> bool {
        self.has_missed_sigchld.get()
    }

    /// Returns the next event of any tracee or child without blocking.
    ///
    /// # Errors
    /// Fails if the wait call fails.
    pub fn poll_any(&self) -> Result<Option<(LocalPid, Event)>, Errno> {
        let saved = self.saved_events.borrow_mut().pop_front();
        let found = saved.map_or_else(wait::poll_any, |saved| Ok(Some(saved)));
        if matches!(found, Ok(None)) {
            self.has_missed_sigchld.set(false);
        }
        found
    }

    /// Waits up to [`STOP_TIMEOUT`] for the next event of a running task.
    ///
    /// # Errors
    /// Fails if the task dies or the timeout expires.
    pub fn wait_for_stop(&self, task: Running) -> Result<(Stopped, Event), TraceError> {
        let event = self.wait_event(&task)?;
        Ok((task.stopped(), event))
    }

    /// Like [`Waiter::wait_for_stop`], but borrows the task, so that the caller can still use it after a failure.
    ///
    /// # Errors
    /// Fails if the task dies or the timeout expires.
    pub fn wait_event(&self, task: &Running) -> Result<Event, TraceError> {
        let tid = task.tid();
        self.has_missed_sigchld.set(true);
        match wait::wait_task_until(tid, self.sigchld.as_fd(), Instant::now() + STOP_TIMEOUT) {
            Ok(event) if event.is_terminated() => Err(self.save_event(tid, event)),
            Err(Errno(libc::ETIMEDOUT)) => Err(TraceError::TimedOut(tid, STOP_TIMEOUT)),
            result => result.map_err(trace_error("waiting", tid)),
        }
    }

    /// Spins for up to `limit` until a running task has an event. For waits too short to be worth sleeping.
    ///
    /// # Errors
    /// Fails if the task dies.
    pub fn spin_for_event(&self, task: &Running, limit: Duration) -> Result<Option<Event>, TraceError> {
        let (tid, started_at) = (task.tid(), Instant::now());
        loop {
            match wait::poll_task(tid) {
                Ok(Some(event)) if event.is_terminated() => return Err(self.save_event(tid, event)),
                Ok(Some(event)) => return Ok(Some(event)),
                Ok(None) if started_at.elapsed() > limit => return Ok(None),
                Ok(None) => std::thread::yield_now(),
                Err(Errno(libc::ECHILD)) => return Err(TraceError::Died(tid)),
                Err(errno) => return Err(trace_error("waiting", tid)(errno)),
            }
        }
    }

    /// Returns whether an exit or exec event of this task was received and waits to be returned by
    /// [`Waiter::poll_any`].
    #[must_use]
    pub fn has_saved_event(&self, tid: LocalPid) -> bool {
        self.saved_events.borrow().iter().any(|(saved, _)| *saved == tid)
    }

    /// Saves an event that ends a task for [`Waiter::poll_any`], and returns the matching error.
    pub(crate) fn save_event(&self, tid: LocalPid, event: Event) -> TraceError {
        self.saved_events.borrow_mut().push_back((tid, event));
        TraceError::Died(tid)
    }
}

/// The error that the kernel returns for XSAVE requests on a CPU without XSAVE.
const NO_XSAVE_ERRNO: Errno = Errno(libc::ENODEV);

/// Timeout for one ptrace step. A busy machine needs milliseconds, but a task in uninterruptible sleep may never stop.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn kill_tracee_spares_a_process_that_is_not_traced() {
        for is_traced in [false, true] {
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
            let pid = LocalPid::new(child.id());
            if is_traced {
                Running::seize(pid, 0).expect("cannot attach");
            }
            kill_tracee(pid);
            // Waiting closes the pipe, which ends a `cat` that is still alive.
            let signal = child.wait().expect("cannot reap the child").signal();
            assert_eq!(signal, is_traced.then_some(libc::SIGKILL));
        }
    }
}
