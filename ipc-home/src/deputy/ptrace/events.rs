//! Drives the shadow threads: passes their ptrace events to [`stops`](super::stops), applies the outcomes, and starts
//! their queued work.

use std::time::Instant;

use machine::pid::LocalPid;
use machine::sys::ptrace::Registers;
use machine::sys::wait::Event;
use migration::process::tracee::{Stopped, TraceError};

use super::access::park_after_uninterruptible_work;
use super::stops::{StopContext, StopOutcome};
use super::{PARKED_TO_IDLE_DELAY, ShadowState};
use crate::deputy::calls::restart::restart_code_for_signal;
use crate::deputy::calls::work::Call;
use crate::deputy::descriptors::file_class;
use crate::deputy::effects::Effect;
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::proc_files;

impl Deputy {
    /// Handles a wait event of a task that the warden traces.
    pub fn on_wait_event(&mut self, tid: LocalPid, event: Event) {
        if event.is_terminated() {
            return self.on_task_exit(tid, event);
        }
        if self.threads.executed.contains(&tid) {
            return self.effects.push_back(Effect::StopAfterExec { pid: tid, event });
        }
        let Some(mut thread) = self.threads.take(tid) else {
            if matches!(event, Event::Stop(_)) {
                self.threads.stopped_before_clone_event.insert(tid);
            }
            return;
        };
        thread.shadow.state = self.next_state(&mut thread, event).unwrap_or(ShadowState::Lost);
        if let Some(process) = self.processes.get_mut(thread.pid) {
            process.memory.freeing.free_between_calls(&mut thread.shadow);
        }
        self.reinsert_thread(thread);
    }

    /// Waits until a thread has ended its access or its batch of writes, if it is in one.
    ///
    /// # Errors
    /// Fails if the thread dies, or if it does not stop in time. In that case it keeps its state.
    pub(super) fn wait_for_uninterruptible_work(&mut self, thread: &mut Thread) -> TraceResult {
        while let ShadowState::InAccess(task, _) | ShadowState::InWrite(task, _) = &thread.shadow.state {
            let event = self.tracer.waiter.wait_event(task);
            if matches!(event, Err(TraceError::Died(_))) {
                thread.shadow.state = ShadowState::Lost;
            }
            thread.shadow.state = self.next_state(thread, event?)?;
        }
        Ok(())
    }

    /// Handles a stop of a thread, and returns its next state.
    fn next_state(&mut self, thread: &mut Thread, event: Event) -> TraceResult<ShadowState> {
        let outcome = thread.on_event(&mut self.stop_context(), event)?;
        Ok(self.apply_outcome(thread, outcome))
    }

    pub(super) fn stop_context(&mut self) -> StopContext<'_> {
        let Deputy { threads, effects, processes, policy, .. } = self;
        StopContext { threads, effects, processes, policy }
    }

    /// Does what remains after a stop, and returns the thread's next state.
    pub(super) fn apply_outcome(&mut self, thread: &mut Thread, outcome: StopOutcome) -> ShadowState {
        match outcome {
            StopOutcome::Settled(state) => state,
            StopOutcome::CallEnded(task, call, registers) => {
                self.complete_call(thread, task, call, registers)
            }
            StopOutcome::Cloned(task, call) => {
                self.threads.on_clone(&mut self.processes, thread, &task, call.first_arg);
                thread.shadow.resume_call(task, call, 0)
            }
            StopOutcome::BatchEnded(task, batch, result) => {
                self.finish_batch(thread, batch, result);
                park_after_uninterruptible_work(thread, task)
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
    pub(super) fn start_next_work(&mut self, tid: LocalPid) {
        while let Some(thread) = self.threads.get_mut(tid)
            && thread.shadow.is_parked()
            && let Some(work) = thread.calls.queue.pop_front()
        {
            if self.threads.is_recalled() && work.is_call() {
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

    /// Completes a call with the result in the thread's registers, which are read unless the caller already has them.
    /// The call has returned, or was interrupted by a signal or a recall.
    fn complete_call(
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
        let is_shown = |(pid, _): &(LocalPid, _)| self.processes.contains(*pid) && !self.policy.is_confined();
        let body_maps =
            thread.body_maps_text.take().filter(is_shown).filter(|_| proc_files::is_open_call(call.nr));
        let Ok(task) = self.tracer.substitute_maps_file(thread.pid, task, body_maps, result) else {
            return ShadowState::Lost;
        };
        let overrides_stops = call.delays_migration() && !self.threads.is_recalled();
        self.finish_call(thread, call, result);
        if overrides_stops { park_after_uninterruptible_work(thread, task) } else { thread.shadow.park(task) }
    }

    /// Does periodic work: lets threads that have long waited in a ptrace stop sleep in pause(2), interrupts calls that
    /// have timed out and frees migrated memory. Returns when to call it again.
    pub fn run_timers(&mut self, now: Instant) -> Option<Instant> {
        if self.threads.is_recalled() {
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
