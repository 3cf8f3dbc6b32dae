//! Decides what a ptrace stop means for a shadow thread, following the state machine in [`transitions`](super::transitions).
//!
//! This changes only threads, and queues their messages. Whatever else must follow is returned as a [`StopOutcome`].

use file_cache::WriteBatch;
use machine::sys::Errno;
use machine::sys::ptrace::{ERESTARTNOINTR, Registers, ResumeMode};
use machine::sys::wait::Event;
use migration::process::tracee::{Running, Stopped};

use super::access::park_after_uninterruptible_work;
use super::idle::resume_idle;
use super::signals::SignalDelivery;
use super::transitions::{PriorState, StopAction, StopReason, action_for_stop};
use super::{Shadow, ShadowState};
use crate::deputy::calls::work::{Call, MMAP_NR, MUNMAP_NR, Work};
use crate::deputy::effects::{Effect, Effects};
use crate::deputy::threads::{Thread, Threads};
use crate::deputy::{Policy, Processes, TraceResult};

/// The state that a ptrace stop can involve besides its own thread.
pub(super) struct StopContext<'a> {
    /// The other threads, which join a job control stop.
    pub(super) threads: &'a mut Threads,
    pub(super) effects: &'a mut Effects,
    /// With the policy, they decide how a signal is delivered.
    pub(super) processes: &'a Processes,
    pub(super) policy: &'a Policy,
}

/// The work that remains for the deputy after a ptrace stop.
#[expect(clippy::large_enum_variant, reason = "a box would cost every forwarded call an allocation")]
pub(super) enum StopOutcome {
    /// Nothing. This is the thread's next state.
    Settled(ShadowState),
    /// The call needs its reply. The thread's registers are included if they have been read.
    CallEnded(Stopped, Call, Option<Registers>),
    /// The call has created a task, which must be registered before the call resumes.
    Cloned(Stopped, Call),
    /// The batch has been written, with this many bytes, or has failed.
    BatchEnded(Stopped, WriteBatch, Result<i64, Errno>),
}

impl From<ShadowState> for StopOutcome {
    fn from(state: ShadowState) -> StopOutcome {
        StopOutcome::Settled(state)
    }
}

impl Thread {
    /// Handles a stop of a thread in any state, which is [`ShadowState::Lost`] until the caller stores the next one.
    pub(super) fn on_event(&mut self, cx: &mut StopContext<'_>, event: Event) -> TraceResult<StopOutcome> {
        Ok(match self.shadow.take_state() {
            ShadowState::Idle(task) => self.on_stop(cx, task.stopped(), None, event),
            ShadowState::InCall(task, call) => self.on_stop(cx, task.stopped(), Some(call), event),
            ShadowState::InAccess(task, access) => {
                self.on_access_stop(cx, task.stopped(), access, event)?.into()
            }
            ShadowState::InWrite(task, write) => self.on_write_stop(cx, task.stopped(), write, event)?,
            ShadowState::Parked(_) => self.on_unexpected_stop(cx, PriorState::Parked, event).into(),
            ShadowState::Exiting => self.on_unexpected_stop(cx, PriorState::Exiting, event).into(),
            ShadowState::Lost => self.on_unexpected_stop(cx, PriorState::Unresponsive, event).into(),
        })
    }

    /// Handles a stop of a thread that was neither idle nor in a call.
    fn on_unexpected_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        state: PriorState,
        event: Event,
    ) -> ShadowState {
        let tid = self.shadow.tid;
        let task = Running::attached(tid).stopped();
        match action_for_stop(state, StopReason::from_event(event)) {
            StopAction::HandleExec => self.on_exec(cx, task),
            StopAction::LeaveAsIs => ShadowState::Parked(task),
            StopAction::Resume => {
                task.resume(ResumeMode::Cont, 0).map_or(ShadowState::Lost, |_| ShadowState::Exiting)
            }
            _ => {
                // An earlier operation on this thread timed out. That work was never started and will be requested
                // again.
                tracing::warn!(%tid, ?event, "an unresponsive shadow thread reported an event again");
                self.shadow.park(task)
            }
        }
    }

    /// Handles a stop of a thread that was idle or, if `call` is given, executing that call.
    pub(super) fn on_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        call: Option<Call>,
        event: Event,
    ) -> StopOutcome {
        // Do not interrupt a call that has just completed: its pending trap would hit the next call.
        self.shadow.is_aborting_call =
            self.shadow.is_aborting_call && !self.shadow.tracer.has_sigtrap_pending(&task, event);
        let state = match &call {
            None => PriorState::Idle { has_work: !self.calls.queue.is_empty() },
            Some(_) => PriorState::InCall { is_aborting: self.shadow.is_aborting_call },
        };
        // Read the registers only once. If the call has completed, they contain its result.
        let final_registers = match event {
            Event::Signal(libc::SIGTRAP) if call.is_some() => {
                task.registers().ok().filter(|registers| self.shadow.tracer.is_at_int3_after_call(registers))
            }
            _ => None,
        };
        let (observed, signal) = match event {
            _ if final_registers.is_some() => (StopReason::CallCompleted, 0),
            Event::Signal(signal) => match self.on_signal(cx, &task, signal) {
                SignalDelivery::ForwardedToBody => (StopReason::Signal { is_caught: true }, 0),
                SignalDelivery::DefaultAction(signal) => (StopReason::Signal { is_caught: false }, signal),
            },
            event => (StopReason::from_event(event), 0),
        };
        let next = action_for_stop(state, observed);
        if observed == StopReason::InterruptOrContinue {
            self.signals.on_job_continued(cx.effects);
        }
        StopOutcome::Settled(match (next, call) {
            (StopAction::HandleExec, _) => self.on_exec(cx, task),
            (StopAction::StayInGroupStop, None) if self.calls.queue.iter().any(Work::delays_migration) => {
                self.on_job_control_stop(cx);
                park_after_uninterruptible_work(self, task)
            }
            (StopAction::StayInGroupStop, Some(call))
                if call.delays_migration() && !self.shadow.is_aborting_call =>
            {
                return self.end_call_despite_stop(cx, task, call);
            }
            (StopAction::StayInGroupStop, call) => self.enter_group_stop(cx, task, call),
            (StopAction::CompleteCall, Some(mut call)) => {
                if !final_registers
                    .is_some_and(|registers| self.hide_taken_signal(cx, &task, &mut call, registers))
                {
                    return StopOutcome::CallEnded(task, call, final_registers);
                }
                self.shadow.resume_call(task, call, 0)
            }
            (_, Some(mut call)) => {
                call.hide_stop(self.pid, &task);
                match event {
                    Event::Signal(number) => {
                        let action = cx.processes.signal_action(self.pid, number);
                        self.shadow.hide_ignored_signal(&task, number, &call, action);
                    }
                    Event::Clone | Event::Fork | Event::Vfork => return StopOutcome::Cloned(task, call),
                    _ => {}
                }
                self.shadow.resume_call(task, call, signal)
            }
            // Any stop consumes a pending PTRACE_INTERRUPT, so a thread that resumes with work queued is interrupted
            // again.
            (StopAction::Resume, None) => resume_idle(self, task, signal),
            (StopAction::GoIdle, None) => {
                self.shadow.is_wake_requested = false;
                self.shadow.enter_pause_syscall(task)
            }
            (_, None) => self.shadow.park(task),
        })
    }

    /// Handles a job control stop in a call that a migration would wait for. A new process or program that does not
    /// exist yet is put off, because a child would miss the stop of its process group. Anything else is finished.
    fn end_call_despite_stop(&mut self, cx: &mut StopContext<'_>, task: Stopped, call: Call) -> StopOutcome {
        self.on_job_control_stop(cx);
        let Ok(registers) = task.registers() else { return ShadowState::Lost.into() };
        let has_had_no_effect = registers.rip == self.shadow.tracer.reserved_region.code_address()
            || registers.rax.cast_signed() == ERESTARTNOINTR;
        if has_had_no_effect && ![MMAP_NR, MUNMAP_NR].contains(&call.nr) {
            return StopOutcome::CallEnded(task, call, Some(registers));
        }
        task.resume(ResumeMode::Cont, 0)
            .map_or(ShadowState::Lost, |task| ShadowState::InCall(task, call))
            .into()
    }

    /// Handles an exec. Whichever thread called it, the surviving thread has the leader's ID, and the leader's work is
    /// abandoned.
    pub(super) fn on_exec(&self, cx: &mut StopContext<'_>, task: Stopped) -> ShadowState {
        cx.threads.executed.insert(self.pid);
        cx.effects.push_back(Effect::Exec { pid: self.pid, task });
        ShadowState::Lost
    }
}

impl Shadow {
    /// Lets a stopped thread continue its call and delivers `signal`. Returns its new state.
    pub(super) fn resume_call(&self, task: Stopped, call: Call, signal: i32) -> ShadowState {
        match task.resume(ResumeMode::Cont, signal) {
            // The stop consumed the pending interrupt, so issue it again.
            Ok(task) if self.is_aborting_call && task.interrupt().is_err() => ShadowState::Lost,
            Ok(task) => ShadowState::InCall(task, call),
            Err(_) => ShadowState::Lost,
        }
    }
}
