//! Stops all threads of a process with ptrace, and resumes them again.

mod redelivery;
mod stop_point;
mod timeouts;
mod transfers;

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::SigInfo;
use machine::sys::wait::Event;

use self::stop_point::wait_for_stop;
pub use self::timeouts::rest_of_sleep;
use crate::back::timeouts::{TimedCall, tag_call_with_deadline};
use crate::leave::waits::Waits;
use crate::process::call_mask::restart_for_blocked_signals;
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
    /// A thread waits in a call that could not be continued after a stop.
    #[error(
        "process {0} waits in recvmsg with MSG_WAITALL and a control buffer, which a stop could cut short; try again when the message has arrived"
    )]
    InUninterruptibleReceive(LocalPid),
    /// The process has crashed, and a stop would truncate its core file.
    #[error("process {0} is writing its core file")]
    DumpsCore(LocalPid),
    /// The stop has interrupted a transfer, and the code that would finish it cannot be installed.
    #[error("a transfer of process {0} was interrupted and returns a short count")]
    ShortCount(LocalPid, #[source] io::Error),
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
        FrozenProcess::freeze(pid, false, waiter)
    }

    /// Like [`FrozenProcess::new`], also for a process that job control has stopped. That is stopped again when it is
    /// thawed, unless it has got SIGCONT meanwhile. No call may be injected into it.
    ///
    /// # Errors
    /// As for that function.
    pub fn even_if_stopped(pid: LocalPid, waiter: &Waiter) -> Result<FrozenProcess, FreezeError> {
        FrozenProcess::freeze(pid, true, waiter)
    }

    fn freeze(pid: LocalPid, may_be_stopped: bool, waiter: &Waiter) -> Result<FrozenProcess, FreezeError> {
        let waits = Waits::read(pid);
        if waits.must_not_be_stopped() {
            return Err(FreezeError::InUninterruptibleReceive(pid));
        }
        if is_dumping_core(pid) {
            return Err(FreezeError::DumpsCore(pid));
        }
        let mut frozen = FrozenProcess { pid, threads: Vec::new(), blocked_calls: waits };
        let mut stopped = frozen.stop_all_threads(waiter);
        let is_stopped = matches!(stopped, Err(FreezeError::JobControlStop(..)));
        if is_stopped && may_be_stopped {
            stopped = frozen.stop_rest_of_stopped_process(waiter);
        }
        for thread in &frozen.threads {
            // A thread that has died fails the next step.
            let _ = frozen.blocked_calls.confirm_deadline(pid, &thread.task);
        }
        // A job control stop shortens a transfer natively too.
        if !is_stopped && let Err(error) = frozen.undo_short_counts(waiter) {
            stopped = Err(FreezeError::ShortCount(pid, error));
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
        // Errors are ignored: a thread that has died need not be detached.
        let prepare =
            |FrozenThread { task, signal }: FrozenThread| match signal.filter(|info| !info.is_fault()) {
                Some(info) => Some((redelivery::return_to_delivery(task, &info).ok()?, Some(info))),
                None => Some((task, None)),
            };
        // A thread that ran meanwhile could send or discard the signal that a redelivery waits for.
        let threads: Vec<(Stopped, Option<SigInfo>)> = self.threads.into_iter().filter_map(prepare).collect();
        let mut waits = Vec::new();
        for (task, signal) in threads {
            waits.extend(restart_interrupted_call(self.pid, &task, &self.blocked_calls).unwrap_or_default());
            let _ = restart_for_blocked_signals(&task, signal.as_ref());
            let _ = task.detach(signal.map_or(0, |info| info.signo()));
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

    /// Continues after a job control stop. A pass ends with that error only if it has attached to another thread.
    fn stop_rest_of_stopped_process(&mut self, waiter: &Waiter) -> Result<(), FreezeError> {
        let mut passes =
            std::iter::repeat_with(|| self.stop_all_threads(waiter)).take(THREAD_LIST_PASSES_MAX);
        let last = passes.find(|result| !matches!(result, Err(FreezeError::JobControlStop(..))));
        last.unwrap_or(Err(FreezeError::ThreadsKeepStarting(self.pid)))
    }

    /// Lets `inject` make system calls in the leader thread, and then restores that thread. If `inject` fails, the code
    /// in `area` restores the thread's registers when it resumes.
    pub fn inject_in_leader<T>(
        &mut self,
        area: &RecoveryArea,
        waiter: &Waiter,
        inject: impl FnOnce(&mut Injector<'_>) -> Result<T, TraceError>,
    ) -> Result<T, TraceError> {
        self.inject_in_thread(0, area, waiter, inject)
    }

    /// Like [`FrozenProcess::inject_in_leader`], for the thread with this index.
    pub fn inject_in_thread<T>(
        &mut self,
        index: usize,
        area: &RecoveryArea,
        waiter: &Waiter,
        inject: impl FnOnce(&mut Injector<'_>) -> Result<T, TraceError>,
    ) -> Result<T, TraceError> {
        if index >= self.threads.len() {
            return Err(TraceError::Died(self.pid));
        }
        let FrozenThread { task, signal } = self.threads.remove(index);
        let mut remote = Injector::with_recovery(waiter, task, area)?;
        let result = inject(&mut remote)?;
        self.threads.insert(index, FrozenThread { task: remote.restore()?, signal });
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
            let interrupt = |task: Running| {
                // The dump may have begun since the first check. From now on the leader stops before one.
                if tid == pid && is_dumping_core(pid) { Ok(task) } else { task.interrupt().map(|()| task) }
            };
            match seize_with_retries(pid, tid).and_then(interrupt) {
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
            match wait_for_stop(self.pid, task, caught, vdso.as_ref(), waiter) {
                Ok((task, event)) => {
                    let signal = if let Event::Signal(_) = event { task.signal_info().ok() } else { None };
                    if let Event::Stop(signal) = event
                        && signal != libc::SIGTRAP
                    {
                        failure.get_or_insert(FreezeError::JobControlStop(self.pid, signal));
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

/// Returns whether the process has more than `stopped_count` threads, not counting those that have exited.
fn has_more_threads(pid: LocalPid, stopped_count: usize) -> bool {
    let count = procfs::stat_field(pid, STAT_THREADS_FIELD).unwrap_or(0);
    let more = usize::try_from(count).unwrap_or(usize::MAX).saturating_sub(stopped_count);
    let ended = || procfs::threads(pid).unwrap_or_default().into_iter().filter(|tid| has_exited(pid, *tid));
    more > 0 && more > ended().count()
}

fn is_dumping_core(pid: LocalPid) -> bool {
    procfs::status_value(&pid.to_string(), "CoreDumping").is_ok_and(|value| value == "1")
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
