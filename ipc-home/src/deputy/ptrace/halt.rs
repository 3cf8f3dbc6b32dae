//! Temporarily stops a shadow thread, so that the caller can inject calls that change the mappings of its process.

use machine::pid::LocalPid;
use machine::sys::ptrace::{self, ResumeMode};
use machine::sys::wait::Event;
use migration::process::call_site::restart_spurious_eintr;
use migration::process::short_count::{ShortCount, repeat_call};
use migration::process::tracee::{Running, Stopped, TraceError, Waiter};

use super::ShadowState;
use super::stops::StopOutcome;
use crate::deputy::calls::work::Call;
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};

/// A stopped thread that has been removed from the deputy's table, with the call that it is in, if any.
pub(super) type HaltedThread = (Thread, Stopped, Option<Call>);

impl Deputy {
    /// Runs `work` on a stopped thread of the process. If the thread was in a call, the call resumes transparently
    /// afterwards.
    ///
    /// # Errors
    /// Returns `Died` if no thread of the process can be stopped, or else the error from `work`.
    pub fn with_any_thread_stopped<E: From<TraceError>>(
        &mut self,
        pid: LocalPid,
        work: impl FnOnce(Stopped) -> Result<Stopped, E>,
    ) -> Result<(), E> {
        // A thread may be busy with another event, such as a signal. That event is handled, and the next round tries
        // again.
        for _ in 0..STOP_ATTEMPTS_MAX {
            for tid in self.threads.by_stop_cost(pid) {
                let Some((mut thread, task, call)) = self.stop_and_take_thread(tid)? else { continue };
                let done = thread.run_while_stopped(task, call, work);
                self.reinsert_thread(thread);
                return done;
            }
        }
        tracing::debug!(%pid, states = ?self.threads.describe(), "no shadow thread could be stopped");
        Err(TraceError::Died(pid).into())
    }

    /// Stops a thread and removes it from the table. Returns it with the call that it is in, if any.
    ///
    /// # Errors
    /// Fails if the thread does not stop in time. Retrying is pointless, and the warden is blocked while it waits.
    pub(super) fn stop_and_take_thread(&mut self, tid: LocalPid) -> TraceResult<Option<HaltedThread>> {
        let Some(mut thread) = self.threads.take(tid) else { return Ok(None) };
        let halted = self.stop_thread(&mut thread);
        if let Ok(Some((task, call))) = halted {
            return Ok(Some((thread, task, call)));
        }
        self.reinsert_thread(thread);
        match halted.inspect_err(|error| tracing::debug!(%tid, %error, "cannot stop a shadow thread")) {
            Ok(_) | Err(TraceError::Died(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Tries to stop a thread, and returns it with the call that it is in. If it stops for another reason, that event
    /// is handled normally and `None` is returned.
    fn stop_thread(&mut self, thread: &mut Thread) -> TraceResult<Option<(Stopped, Option<Call>)>> {
        self.wait_for_uninterruptible_work(thread)?;
        if thread.shadow.is_parked() {
            return Ok(Some((thread.shadow.take_parked()?, None)));
        }
        let Some((task, call, event)) = thread.shadow.stop_if_running(thread.pid)? else { return Ok(None) };
        let outcome = match (event, call) {
            // This stop was requested in order to abort the thread's call.
            (Event::Stop(libc::SIGTRAP), Some(call)) if thread.shadow.is_aborting_call => {
                StopOutcome::CallEnded(task, call, None)
            }
            (Event::Stop(_), call) => {
                thread.shadow.is_wake_requested = false;
                thread.update_job_control(&mut self.stop_context(), event);
                return Ok(Some((task, call)));
            }
            (_, call) => thread.on_stop(&mut self.stop_context(), task, call, event),
        };
        thread.shadow.state = self.apply_outcome(thread, outcome);
        Ok(None)
    }
}

impl Thread {
    /// Runs `work` on a thread that [`Deputy::stop_and_take_thread`] has returned, and then resumes its call or parks it.
    pub(super) fn run_while_stopped<E: From<TraceError>>(
        &mut self,
        task: Stopped,
        call: Option<Call>,
        work: impl FnOnce(Stopped) -> Result<Stopped, E>,
    ) -> Result<(), E> {
        let tid = task.tid();
        let (task, done) = with_registers_saved(&self.shadow.tracer.waiter, task, work);
        if self.signals.is_job_stopped() || (self.shadow.is_aborting_call && call.is_some()) {
            // Injection ended the thread's previous stop, so make the kernel report it again. This fails only if the
            // thread is dead.
            let _ = ptrace::interrupt(tid);
        }
        self.shadow.state = match (task, call) {
            (None, _) => ShadowState::Lost,
            (Some(task), None) => self.shadow.park(task),
            (Some(task), Some(mut call)) => {
                call.hide_stop(self.pid, &task);
                task.resume(ResumeMode::Cont, 0)
                    .map_or(ShadowState::Lost, |task| ShadowState::InCall(task, call))
            }
        };
        done
    }
}

impl Call {
    /// Compensates for a stop of the call's thread that would not have happened natively: the call keeps its deadline,
    /// and a transfer its full count.
    pub(super) fn hide_stop(&mut self, pid: LocalPid, task: &Stopped) {
        self.record_deadline(pid);
        // If the thread has died, its exit is reported separately.
        let Ok(registers) = task.registers() else { return };
        match ShortCount::detect(pid, &registers).filter(|_| !self.is_past_deadline) {
            Some(ShortCount::Repeat) => _ = task.set_registers(&repeat_call(registers)),
            Some(ShortCount::Continue) => self.is_cut_short = true,
            None => {}
        }
    }
}

/// Runs `work` on a thread and then restores its registers and signal mask, so that the kernel restarts the interrupted
/// call. It also does so if `work` fails, unless the thread has died or did not return; its next stop is then handled
/// as a normal event.
pub(super) fn with_registers_saved<E: From<TraceError>>(
    waiter: &Waiter,
    task: Stopped,
    work: impl FnOnce(Stopped) -> Result<Stopped, E>,
) -> (Option<Stopped>, Result<(), E>) {
    let tid = task.tid();
    let (registers, mask) = match task.registers().and_then(|registers| Ok((registers, task.signal_mask()?)))
    {
        Ok(before) => before,
        Err(error) => return (None, Err(error.into())),
    };
    let (task, done) = match work(task) {
        Ok(task) => (task, Ok(())),
        // The thread may have called exec, and then the saved registers no longer apply.
        Err(error) if waiter.has_saved_event(tid) => return (None, Err(error)),
        Err(error) => (Running::attached(tid).stopped(), Err(error)),
    };
    let restored =
        task.set_signal_mask(mask).and_then(|()| task.set_registers(&restart_spurious_eintr(registers)));
    match restored {
        Ok(()) => (Some(task), done),
        Err(error) => (None, done.and(Err(error.into()))),
    }
}

/// Maximum number of attempts to stop a thread that keeps reporting other events.
const STOP_ATTEMPTS_MAX: u32 = 10;
