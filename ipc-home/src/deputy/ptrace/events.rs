//! Handles the ptrace events of shadow threads, following the state machine in [`transitions`](super::transitions).

use std::time::Instant;

use machine::pid::LocalPid;
use machine::sys::ptrace::{ERESTARTNOINTR, Registers, ResumeMode};
use machine::sys::wait::Event;
use migration::process::tracee::{Running, Stopped};

use super::access::park_after_uninterruptible_work;
use super::idle::resume_idle;
use super::signals::SignalDelivery;
use super::transitions::{PriorState, StopAction, StopReason, action_for_stop};
use super::{PARKED_TO_IDLE_DELAY, ShadowState};
use crate::deputy::Deputy;
use crate::deputy::calls::restart::restart_code_for_signal;
use crate::deputy::calls::work::{Call, MMAP_NR, MUNMAP_NR, Work};
use crate::deputy::descriptors::file_class;
use crate::deputy::effects::Effect;
use crate::deputy::threads::Thread;
use crate::proc_files;

impl Deputy {
    /// Handles a wait event of a task that the warden traces.
    pub fn on_wait_event(&mut self, tid: LocalPid, event: Event) {
        if event.is_terminated() {
            return self.on_task_exit(tid, event);
        }
        if self.executed.contains(&tid) {
            return self.effects.push_back(Effect::StopAfterExec { pid: tid, event });
        }
        let Some(mut thread) = self.threads.take(tid) else {
            if matches!(event, Event::Stop(_)) {
                self.stopped_before_clone_event.insert(tid);
            }
            return;
        };
        thread.shadow.state = match thread.shadow.take_state() {
            ShadowState::Idle(task) => self.on_stop(&mut thread, task.stopped(), None, event),
            ShadowState::InCall(task, call) => self.on_stop(&mut thread, task.stopped(), Some(call), event),
            ShadowState::InAccess(task, access) => {
                self.on_access_stop(&mut thread, task.stopped(), access, event).unwrap_or(ShadowState::Lost)
            }
            ShadowState::InWrite(task, write) => {
                self.on_write_stop(&mut thread, task.stopped(), write, event).unwrap_or(ShadowState::Lost)
            }
            ShadowState::Parked(_) => self.on_unexpected_stop(&mut thread, PriorState::Parked, event),
            ShadowState::Exiting => self.on_unexpected_stop(&mut thread, PriorState::Exiting, event),
            ShadowState::Lost => self.on_unexpected_stop(&mut thread, PriorState::Unresponsive, event),
        };
        if let Some(process) = self.processes.get_mut(&thread.pid) {
            process.memory.freeing.free_between_calls(&mut thread.shadow);
        }
        self.reinsert_thread(thread);
    }

    /// Handles a stop of a thread that was neither idle nor in a call.
    fn on_unexpected_stop(&mut self, thread: &mut Thread, state: PriorState, event: Event) -> ShadowState {
        let tid = thread.shadow.tid;
        let task = Running::attached(tid).stopped();
        match action_for_stop(state, StopReason::from_event(event)) {
            StopAction::HandleExec => self.on_exec(thread, task),
            StopAction::LeaveAsIs => ShadowState::Parked(task),
            StopAction::Resume => {
                task.resume(ResumeMode::Cont, 0).map_or(ShadowState::Lost, |_| ShadowState::Exiting)
            }
            _ => {
                // An earlier operation on this thread timed out. That work was never started and will be requested
                // again.
                tracing::warn!(%tid, ?event, "an unresponsive shadow thread reported an event again");
                thread.shadow.park(task)
            }
        }
    }

    /// Puts a thread back into `Deputy::threads`, from which it was taken for a state change, and starts its next work
    /// item.
    pub(super) fn reinsert_thread(&mut self, thread: Thread) {
        let tid = thread.shadow.tid;
        self.threads.insert(thread);
        self.start_next_work(tid);
    }

    /// Wakes a thread that has work queued.
    pub(crate) fn wake_thread(&mut self, tid: LocalPid) {
        let Some(thread) = self.threads.get_mut(tid) else { return };
        if let ShadowState::Idle(task) = &thread.shadow.state {
            if !thread.shadow.is_wake_requested {
                thread.shadow.is_wake_requested = task.interrupt().is_ok();
            }
        } else {
            self.start_next_work(tid);
        }
    }

    /// Starts the next queued work item of a shadow thread that waits in a ptrace stop.
    pub(crate) fn start_next_work(&mut self, tid: LocalPid) {
        while let Some(thread) = self.threads.get_mut(tid)
            && thread.shadow.is_parked()
            && let Some(work) = thread.calls.queue.pop_front()
        {
            if self.is_recalled && work.is_call() {
                continue;
            }
            let Some(mut thread) = self.threads.take(tid) else { return };
            match self.start_work(&mut thread, work) {
                // The thread goes idle on time however much work it gets, because it receives no signals while parked.
                Ok(()) if thread.shadow.is_parked() => thread.shadow.is_wake_requested = false,
                Ok(()) => {}
                Err(_) => thread.shadow.state = ShadowState::Lost,
            }
            self.threads.insert(thread);
        }
    }

    /// Handles a stop of a thread that was idle or, if `call` is given, executing that call.
    pub(super) fn on_stop(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        call: Option<Call>,
        event: Event,
    ) -> ShadowState {
        // Do not interrupt a call that has just completed: its pending trap would hit the next call.
        thread.shadow.is_aborting_call =
            thread.shadow.is_aborting_call && !self.tracer.has_sigtrap_pending(&task, event);
        let state = match &call {
            None => PriorState::Idle { has_work: !thread.calls.queue.is_empty() },
            Some(_) => PriorState::InCall { is_aborting: thread.shadow.is_aborting_call },
        };
        // Read the registers only once. If the call has completed, they contain its result.
        let final_registers = match event {
            Event::Signal(libc::SIGTRAP) if call.is_some() => {
                task.registers().ok().filter(|registers| self.tracer.is_at_int3_after_call(registers))
            }
            _ => None,
        };
        let (observed, signal) = match event {
            _ if final_registers.is_some() => (StopReason::CallCompleted, 0),
            Event::Signal(signal) => match self.on_signal(thread, &task, signal) {
                SignalDelivery::ForwardedToBody => (StopReason::Signal { is_caught: true }, 0),
                SignalDelivery::DefaultAction(signal) => (StopReason::Signal { is_caught: false }, signal),
            },
            event => (StopReason::from_event(event), 0),
        };
        let next = action_for_stop(state, observed);
        if observed == StopReason::InterruptOrContinue {
            thread.signals.on_job_continued(&mut self.effects);
        }
        match (next, call) {
            (StopAction::HandleExec, _) => self.on_exec(thread, task),
            (StopAction::StayInGroupStop, None) if thread.calls.queue.iter().any(Work::delays_migration) => {
                self.on_job_control_stop(thread);
                park_after_uninterruptible_work(thread, task)
            }
            (StopAction::StayInGroupStop, Some(call))
                if call.delays_migration() && !thread.shadow.is_aborting_call =>
            {
                self.end_call_despite_stop(thread, task, call)
            }
            (StopAction::StayInGroupStop, call) => self.enter_group_stop(thread, task, call),
            (StopAction::CompleteCall, Some(call)) => self.complete_call(thread, task, call, final_registers),
            (_, Some(call)) => self.resume_call(thread, task, call, (event, signal)),
            // Any stop consumes a pending PTRACE_INTERRUPT, so a thread that resumes with work queued is interrupted
            // again.
            (StopAction::Resume, None) => resume_idle(thread, task, signal),
            (StopAction::GoIdle, None) => {
                thread.shadow.is_wake_requested = false;
                thread.shadow.enter_pause_syscall(task)
            }
            (_, None) => thread.shadow.park(task),
        }
    }

    /// Handles a job control stop in a call that a migration would wait for. A new process or program that does not
    /// exist yet is put off, because a child would miss the stop of its process group. Anything else is finished.
    fn end_call_despite_stop(&mut self, thread: &mut Thread, task: Stopped, call: Call) -> ShadowState {
        self.on_job_control_stop(thread);
        let Ok(registers) = task.registers() else { return ShadowState::Lost };
        let has_had_no_effect = registers.rip == self.tracer.reserved_region.code_address()
            || registers.rax.cast_signed() == ERESTARTNOINTR;
        if has_had_no_effect && ![MMAP_NR, MUNMAP_NR].contains(&call.nr) {
            return self.complete_call(thread, task, call, Some(registers));
        }
        task.resume(ResumeMode::Cont, 0).map_or(ShadowState::Lost, |task| ShadowState::InCall(task, call))
    }

    fn resume_call(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        mut call: Call,
        (event, signal): (Event, i32),
    ) -> ShadowState {
        call.hide_stop(thread.pid, &task);
        match event {
            Event::Signal(number) => {
                let action = self.signal_action(thread.pid, number);
                thread.shadow.hide_ignored_signal(&task, number, &call, action);
            }
            Event::Clone | Event::Fork | Event::Vfork => self.on_clone(thread, &task, call.first_arg),
            _ => {}
        }
        match task.resume(ResumeMode::Cont, signal) {
            // The stop consumed the pending interrupt, so issue it again.
            Ok(task) if thread.shadow.is_aborting_call && task.interrupt().is_err() => ShadowState::Lost,
            Ok(task) => ShadowState::InCall(task, call),
            Err(_) => ShadowState::Lost,
        }
    }

    /// Completes a call with the result in the thread's registers, which are read unless the caller already has them.
    /// The call has returned, or was interrupted by a signal or a recall.
    pub(super) fn complete_call(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        call: Call,
        registers: Option<Registers>,
    ) -> ShadowState {
        let Some(registers) = registers.or_else(|| task.registers().ok()) else { return ShadowState::Lost };
        thread.shadow.is_aborting_call = false;
        // Stopped before its first instruction: nothing was executed, so the body must issue it again.
        let not_started = registers.rip == self.tracer.reserved_region.code_address();
        let result = if not_started {
            thread.calls.on_deferred(&mut self.effects);
            restart_code_for_signal(call.nr, call.attempt, || file_class(thread.pid, call.first_arg))
        } else {
            call.result_or_timeout(registers.rax.cast_signed())
        };
        let is_shown =
            |(pid, _): &(LocalPid, _)| self.processes.contains_key(pid) && !self.policy.is_confined();
        let body_maps =
            thread.body_maps_text.take().filter(is_shown).filter(|_| proc_files::is_open_call(call.nr));
        let Ok(task) = self.tracer.substitute_maps_file(thread.pid, task, body_maps, result) else {
            return ShadowState::Lost;
        };
        let overrides_stops = call.delays_migration() && !self.is_recalled;
        self.finish_call(thread, call, result);
        if overrides_stops { park_after_uninterruptible_work(thread, task) } else { thread.shadow.park(task) }
    }

    /// Handles an exec. Whichever thread called it, the surviving thread has the leader's ID, and the leader's work is
    /// abandoned.
    pub(super) fn on_exec(&mut self, thread: &Thread, task: Stopped) -> ShadowState {
        self.executed.insert(thread.pid);
        self.effects.push_back(Effect::Exec { pid: thread.pid, task });
        ShadowState::Lost
    }

    /// Does periodic work: lets threads that have long waited in a ptrace stop sleep in pause(2), interrupts calls that
    /// have timed out and frees migrated memory. Returns when to call it again.
    pub fn run_timers(&mut self, now: Instant) -> Option<Instant> {
        if self.is_recalled {
            return None;
        }
        let next_freeing = self.free_due_memory(now);
        let running = self.threads.iter_mut().filter(|thread| !thread.signals.is_job_stopped());
        let mut next =
            running.filter_map(|thread| thread.shadow.interrupt_if_overdue(now)).chain(next_freeing).min();
        for Thread { shadow, signals, .. } in self.threads.iter_mut() {
            if !shadow.is_parked() || !signals.has_capacity() {
                continue;
            }
            let due = shadow.parked_at + PARKED_TO_IDLE_DELAY;
            if due <= now {
                shadow.make_idle();
            } else {
                next = Some(next.map_or(due, |earlier| earlier.min(due)));
            }
        }
        next
    }
}
