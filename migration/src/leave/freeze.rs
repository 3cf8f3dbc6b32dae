//! Stops all threads of a process with ptrace, and resumes them again.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, ResumeMode, SigInfo};
use machine::sys::wait::Event;

use crate::back::timeouts::{TimedCall, tag_call_with_deadline};
use crate::leave::waits::Waits;
use crate::process::call_site::{RecoveryArea, restart_spurious_eintr};
use crate::process::remote::Injector;
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};
use crate::vdso::Vdso;

/// An error from freezing a process. The process keeps running as before.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// The process has exited, or its thread list cannot be read.
    #[error("reading the threads of process {0}")]
    ListThreads(LocalPid, #[source] io::Error),
    /// The process is stopped by job control.
    #[error("process {0} is stopped by signal {1}; continue it first (kill -CONT {0})")]
    JobControlStop(LocalPid, i32),
    /// Threads appear faster than they can be stopped.
    #[error("process {0} creates threads faster than they can be stopped")]
    ThreadsKeepStarting(LocalPid),
    /// A thread could not be attached or stopped.
    #[error(
        "a thread of process {0} cannot be stopped; it is traced by a debugger, waits for a vfork child or sleeps in the kernel"
    )]
    StopThread(LocalPid, #[source] TraceError),
}

/// A thread that was stopped by the freeze.
#[derive(Debug)]
pub struct FrozenThread {
    /// The ptrace handle of the thread.
    pub task: Stopped,
    /// The signal that was about to be delivered, which must not be lost.
    pub signal: Option<SigInfo>,
}

/// A process whose threads are all stopped.
#[derive(Debug)]
pub struct FrozenProcess {
    /// PID of the process.
    pub pid: LocalPid,
    /// All threads: the leader first, then by thread ID.
    pub threads: Vec<FrozenThread>,
    /// The blocking calls that the threads were in just before the freeze, where their registers do not show this.
    pub blocked_calls: Waits,
}

impl FrozenProcess {
    /// Attaches to and stops every thread.
    ///
    /// # Errors
    /// Fails if a thread cannot be stopped; all others are then resumed.
    pub fn new(pid: LocalPid, waiter: &Waiter) -> Result<FrozenProcess, FreezeError> {
        let waits = Waits::read(pid);
        let mut frozen = FrozenProcess { pid, threads: Vec::new(), blocked_calls: waits };
        let stopped = frozen.stop_all_threads(waiter);
        for thread in &frozen.threads {
            // A thread that has died fails the next step.
            let _ = frozen.blocked_calls.confirm_deadline(pid, &thread.task);
        }
        if let Err(error) = stopped {
            frozen.thaw();
            return Err(error);
        }
        Ok(frozen)
    }

    /// Detaches from every thread, delivering the signal that was pending delivery. Fault signals are not resent,
    /// because the instruction raises them again.
    pub fn thaw(self) {
        drop(self.thaw_with_deadlines());
    }

    /// Resumes the process like [`FrozenProcess::thaw`]. The kernel restarts some timeouts from zero, so this returns
    /// the calls that will time out noticeably late unless the caller [ends them on time](crate::back::timeouts).
    /// Either way, the next freeze finds their original deadlines.
    #[must_use]
    pub fn thaw_with_deadlines(self) -> Vec<TimedCall> {
        let mut waits = Vec::new();
        for FrozenThread { task, signal } in self.threads {
            // Errors are ignored: a thread that has died need not be detached.
            waits.extend(restart_interrupted_call(self.pid, &task, &self.blocked_calls).unwrap_or_default());
            let _ = task.detach(signal.filter(|info| !info.is_fault()).map_or(0, |info| info.signo()));
        }
        waits
    }

    /// Stops threads until a pass over the thread list finds no new one.
    fn stop_all_threads(&mut self, waiter: &Waiter) -> Result<(), FreezeError> {
        let pid = self.pid;
        for _ in 0..THREAD_LIST_PASSES_MAX {
            if self.stop_new_threads(waiter)? > 0 {
                continue;
            }
            // The kernel may omit threads from the list if another thread exits while it is read.
            if !has_more_threads(pid, self.threads.len()) {
                // Thread ids wrap round, so the leader's need not be the lowest.
                self.threads.sort_by_key(|thread| (thread.task.tid() != pid, thread.task.tid()));
                return Ok(());
            }
            std::thread::yield_now();
        }
        Err(FreezeError::ThreadsKeepStarting(pid))
    }

    /// Lets `inject` make system calls in the leader thread, and then restores that thread. If `inject` fails, the code
    /// in `area` restores the thread's registers when it resumes.
    pub(super) fn inject_in_leader<T>(
        &mut self,
        area: &RecoveryArea,
        waiter: &Waiter,
        inject: impl FnOnce(&mut Injector<'_>) -> Result<T, TraceError>,
    ) -> Result<T, TraceError> {
        if self.threads.is_empty() {
            return Err(TraceError::Died(self.pid));
        }
        let FrozenThread { task, signal } = self.threads.remove(0);
        let mut remote = Injector::with_recovery(waiter, task, area)?;
        let result = inject(&mut remote)?;
        self.threads.insert(0, FrozenThread { task: remote.restore()?, signal });
        Ok(result)
    }

    fn stop_new_threads(&mut self, waiter: &Waiter) -> Result<usize, FreezeError> {
        let pid = self.pid;
        let mut seized = Vec::new();
        let stopped: HashSet<LocalPid> = self.threads.iter().map(|thread| thread.task.tid()).collect();
        for tid in procfs::threads(pid).map_err(|error| FreezeError::ListThreads(pid, error))? {
            if stopped.contains(&tid) {
                continue;
            }
            // Attach without options. Otherwise a process or thread created before the stop would be traced too, and
            // never detached.
            match seize_with_retries(pid, tid).and_then(|task| task.interrupt().map(|()| task)) {
                Ok(task) => seized.push(task),
                Err(TraceError::Died(_)) => {}
                // EPERM: the kernel does not attach to a thread that is exiting.
                Err(_) if tid != pid && has_exited(pid, tid) => {}
                Err(error) => {
                    self.wait_for_stops(seized, waiter);
                    return Err(FreezeError::StopThread(pid, error));
                }
            }
        }
        let count = seized.len();
        self.wait_for_stops(seized, waiter).map_or(Ok(count), Err)
    }

    /// Waits for each seized thread to stop. It continues after a failure, so that thawing reaches all of them.
    fn wait_for_stops(&mut self, seized: Vec<Running>, waiter: &Waiter) -> Option<FreezeError> {
        let mut failure = None;
        let vdso = if seized.is_empty() { None } else { Vdso::read(self.pid).ok() };
        let caught = procfs::signals(self.pid).unwrap_or_default().caught;
        for task in seized {
            match wait_for_stop(task, caught, vdso.as_ref(), waiter) {
                Ok((task, event)) => {
                    let signal = if let Event::Signal(_) = event { task.signal_info().ok() } else { None };
                    if let Event::Stop(signal) = event
                        && signal != libc::SIGTRAP
                    {
                        failure = Some(FreezeError::JobControlStop(self.pid, signal));
                    }
                    self.threads.push(FrozenThread { task, signal });
                }
                Err(TraceError::Died(_)) => {}
                Err(error) => failure = Some(FreezeError::StopThread(self.pid, error)),
            }
        }
        failure
    }
}

/// Waits for an interrupted thread to stop, and advances it to a point at which it can be captured. `caught` is the set
/// of signals that have a handler.
fn wait_for_stop(
    task: Running,
    caught: u64,
    vdso: Option<&Vdso>,
    waiter: &Waiter,
) -> Result<(Stopped, Event), TraceError> {
    let (mut task, mut event) = waiter.wait_for_stop(task)?;
    if event == Event::Stop(libc::SIGTRAP) {
        (task, event) = run_to_pending_signal(task, caught, waiter)?;
    }
    if let (Some(vdso), Event::Stop(libc::SIGTRAP)) = (vdso, event) {
        (task, event) = run_out_of_vdso(task, vdso, waiter)?;
    }
    task.set_options(BASE_PTRACE_OPTIONS)?;
    Ok((task, event))
}

/// Runs a thread up to the delivery of a pending signal that its program handles. That handler must run before anything
/// else the program does, even after a call that has just finished; the deputy would report the signal too late.
fn run_to_pending_signal(
    mut task: Stopped,
    caught: u64,
    waiter: &Waiter,
) -> Result<(Stopped, Event), TraceError> {
    for _ in 0..RESUME_AND_STOP_TRIES_MAX {
        let awaited = caught & !task.signal_mask()?;
        if awaited == 0 || !task.has_pending_signal(awaited)? {
            break;
        }
        let running = task.resume(ResumeMode::Cont, 0)?;
        if let Some(event) = waiter.spin_for_event(&running, SIGNAL_STOP_TIMEOUT)? {
            return Ok((running.stopped(), event));
        }
        // Another thread has taken the signal, or the CPU is busy.
        running.interrupt()?;
        let (stopped, event) = waiter.wait_for_stop(running)?;
        if event != Event::Stop(libc::SIGTRAP) {
            return Ok((stopped, event));
        }
        task = stopped;
    }
    Ok((task, Event::Stop(libc::SIGTRAP)))
}

/// Resumes a thread briefly and repeatedly until it stops outside the vDSO. No ptrace options are set yet, since it may
/// fork in that time. A thread that does little but read clocks is finally taken where it is, which is safe except at
/// two instructions; see [`crate::vdso`].
fn run_out_of_vdso(mut task: Stopped, vdso: &Vdso, waiter: &Waiter) -> Result<(Stopped, Event), TraceError> {
    for _ in 0..RESUME_AND_STOP_TRIES_MAX {
        if !vdso.contains_thread(&task.registers()?) {
            break;
        }
        let running = task.resume(ResumeMode::Cont, 0)?;
        running.interrupt()?;
        let (stopped, event) = waiter.wait_for_stop(running)?;
        if event != Event::Stop(libc::SIGTRAP) {
            return Ok((stopped, event));
        }
        task = stopped;
    }
    Ok((task, Event::Stop(libc::SIGTRAP)))
}

/// Returns whether the process has more than `stopped_count` threads, not counting those that have exited.
fn has_more_threads(pid: LocalPid, stopped_count: usize) -> bool {
    let count = procfs::stat_field(pid, STAT_THREADS_FIELD).unwrap_or(0);
    let more = usize::try_from(count).unwrap_or(usize::MAX).saturating_sub(stopped_count);
    let ended = || procfs::threads(pid).unwrap_or_default().into_iter().filter(|tid| has_exited(pid, *tid));
    more > 0 && more > ended().count()
}

/// Returns whether a thread is a zombie or no longer exists.
fn has_exited(pid: LocalPid, tid: LocalPid) -> bool {
    procfs::state_letter(&format!("{pid}/task/{tid}")).map_or(true, |state| matches!(state, 'Z' | 'X'))
}

/// Attaches to a thread. `homing end-waits` may be tracing it for a moment.
fn seize_with_retries(pid: LocalPid, tid: LocalPid) -> Result<Running, TraceError> {
    for _ in 0..SEIZE_RETRIES {
        match Running::seize(tid, 0) {
            Err(_) if !has_exited(pid, tid) => std::thread::sleep(SEIZE_RETRY_INTERVAL),
            result => return result,
        }
    }
    Running::seize(tid, 0)
}

/// Restarts a system call that returned early only because of the freeze. Its deadline, if it has one, is stored in the
/// upper half of the call's number.
fn restart_interrupted_call(
    pid: LocalPid,
    task: &Stopped,
    waits: &Waits,
) -> Result<Option<TimedCall>, TraceError> {
    let (tid, registers) = (task.tid(), task.registers()?);
    let mut restartable = restart_spurious_eintr(registers);
    waits.restart_poll(tid, &mut restartable);
    let wait =
        waits.deadline(tid).and_then(|deadline| tag_call_with_deadline(pid, tid, deadline, &mut restartable));
    if restartable != registers {
        task.set_registers(&restartable)?;
    }
    Ok(wait)
}

const SEIZE_RETRIES: usize = 20;
const SEIZE_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum passes over the thread list before giving up on a process that keeps creating threads.
const THREAD_LIST_PASSES_MAX: usize = 100;

/// `num_threads` in proc(5)'s list for `stat`.
const STAT_THREADS_FIELD: usize = 20;

/// Maximum number of times that a freeze resumes and stops a thread again to reach a point at which it can be captured.
/// Each takes a few microseconds.
const RESUME_AND_STOP_TRIES_MAX: usize = 20;

/// How long to wait for a signal-delivery stop. A thread that has a CPU gets there within microseconds.
const SIGNAL_STOP_TIMEOUT: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use machine::sys::signal;

    /// Starts a shell that waits for input, and stops it as a tracee.
    fn stopped_shell(script: &str, waiter: &Waiter) -> (std::process::Child, Stopped) {
        let mut child = Command::new("/bin/sh");
        let child = child.args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let waits = || std::fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap();
        while !waits().starts_with("0 0x0 ") {
            std::thread::yield_now();
        }
        let task = Running::seize(LocalPid::new(child.id()), 0).unwrap();
        task.interrupt().unwrap();
        let (task, event) = waiter.wait_for_stop(task).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP));
        (child, task)
    }

    #[test]
    fn a_pending_signal_is_delivered_before_the_program_continues() {
        let waiter = Waiter::new().unwrap();
        let (mut child, task) = stopped_shell("trap : USR1; read line", &waiter);
        let caught = procfs::signals(child.id()).unwrap().caught;
        let (task, event) = run_to_pending_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Stop(libc::SIGTRAP), "no signal is pending yet");
        signal::kill(child.id(), libc::SIGUSR1).unwrap();
        signal::kill(child.id(), libc::SIGWINCH).unwrap();
        let (_task, event) = run_to_pending_signal(task, caught, &waiter).unwrap();
        assert_eq!(event, Event::Signal(libc::SIGUSR1));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
