//! Stops a family's shadow threads when it comes home, so that they can become the program's threads again.

use machine::pid::LocalPid;
use machine::sys::ptrace::{ERESTARTNOHAND, RESTART_BLOCK, Registers};
use machine::sys::wait::Event;
use migration::process::tracee::{Stopped, TraceError};

use super::stops::{StopContext, StopOutcome};
use super::{EINTR_RESULT, ShadowState};
use crate::deputy::calls::work::{Call, Work};
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::syscall::at_home::may_fail_with_eintr_on_stop;
use crate::syscall::marshal::RelocatedCall;
use crate::syscall::timeouts::{restart_block_has_pointer, restart_needs_memory};

impl Deputy {
    /// Ends every call in progress, with its result if it has completed and otherwise with the kernel's restart code.
    /// From now on no call is executed and no signal is forwarded.
    ///
    /// The bodies must already be frozen.
    ///
    /// # Errors
    /// Fails if a thread does not stop.
    pub fn recall(&mut self) -> Result<(), TraceError> {
        self.stop_all_threads()?;
        self.relocate_robust_lists();
        Ok(())
    }

    /// Cancels the family's return home: calls are executed again, and the signals held in the meantime are delivered.
    pub fn cancel_recall(&mut self) {
        self.threads.cancel_recall(&mut self.effects, &self.processes);
        self.relocate_robust_lists();
        self.threads.tids().into_iter().for_each(|tid| self.start_next_work(tid));
    }

    /// Parks every thread and ends its call. A remote access that has started is completed, and so are all writes.
    pub(super) fn stop_all_threads(&mut self) -> TraceResult {
        self.threads.start_recall();
        let mut failure = None;
        for tid in self.threads.tids() {
            let Some(mut thread) = self.threads.take(tid) else { continue };
            match self.recall_thread(&mut thread) {
                // A dead thread's exit is reported separately, and it has no state to restore.
                Ok(()) | Err(TraceError::Died(_)) => {}
                Err(error) => failure = Some(error),
            }
            self.reinsert_thread(thread);
            // Batches remain only if the guest was lost. An exit that is queued behind them must not report success
            // without them.
            if let Err(error @ TraceError::TimedOut(..)) = self.finish_queued_batches(tid) {
                failure = Some(error);
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Waits until a thread has written its current batch and all that follow it.
    fn finish_queued_batches(&mut self, tid: LocalPid) -> TraceResult {
        while self
            .threads
            .get(tid)
            .is_some_and(|thread| matches!(thread.shadow.state, ShadowState::InWrite(..)))
            && let Some(mut thread) = self.threads.take(tid)
        {
            let finished = self.wait_for_uninterruptible_work(&mut thread);
            self.reinsert_thread(thread);
            finished?;
        }
        Ok(())
    }

    /// Stops a shadow thread for a recall, ends its call, and replies to its queued calls that they must be restarted.
    fn recall_thread(&mut self, thread: &mut Thread) -> TraceResult {
        thread.calls.cancel_accesses(&mut self.effects);
        let (tid, queued) = (thread.shadow.tid, thread.calls.queued_call_seqs());
        tracing::debug!(%tid, ?queued, state = thread.shadow.state_name(), "recalling a shadow thread");
        self.wait_for_uninterruptible_work(thread)?;
        if !thread.shadow.is_parked() {
            let Some((task, call, event)) = thread.shadow.stop_if_running(thread.pid)? else { return Ok(()) };
            if event == Event::Exec {
                thread.shadow.state = thread.on_exec(&mut self.stop_context(), task);
                return Ok(());
            }
            let outcome = thread.on_recall_stop(&mut self.stop_context(), task, call, event);
            thread.shadow.state = self.apply_outcome(thread, outcome);
        }
        queued.into_iter().for_each(|seq| thread.calls.reply_restart(&mut self.effects, seq));
        Ok(())
    }

    /// Moves the registered list heads to the reserved region when a recall starts, and back when it is cancelled.
    fn relocate_robust_lists(&mut self) {
        let mut tids = Vec::new();
        for thread in self.threads.iter_mut().filter(|thread| thread.robust_list.is_registered()) {
            thread.calls.enqueue(Work::RobustList);
            tids.push(thread.calls.tid);
        }
        tids.into_iter().for_each(|tid| self.wake_thread(tid));
    }
}

impl Thread {
    /// Handles the stop of a recalled thread that was idle or, if `call` is given, executing that call.
    fn on_recall_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        call: Option<Call>,
        event: Event,
    ) -> StopOutcome {
        self.update_job_control(cx, event);
        let Some(mut call) = call else {
            cx.threads.hold_signal_if_any(&task, event);
            return self.shadow.park(task).into();
        };
        if event != Event::Signal(libc::SIGTRAP) {
            call.hide_stop(self.pid, &task);
            self.calls.deadline = call.deadline.filter(|_| !call.is_past_deadline);
            cx.threads.hold_signal_if_any(&task, event);
            let Ok(result) = make_restartable_at_home(&task, &call) else { return ShadowState::Lost.into() };
            // If the recall is cancelled, the guest reissues the call to be continued from that block.
            self.shadow.has_restart_block = result == RESTART_BLOCK && !restart_block_points_to_slot(&call);
        }
        StopOutcome::CallEnded(task, call, None)
    }
}

/// Adjusts the result of an interrupted call so that the program can restart it itself at home, and returns it.
fn make_restartable_at_home(task: &Stopped, call: &Call) -> TraceResult<i64> {
    let registers = task.registers()?;
    let restart_code = match registers.rax.cast_signed() {
        // Only the recall interrupted the call. If a signal is delivered after all, it still fails with EINTR.
        EINTR_RESULT if may_fail_with_eintr_on_stop(u64::from(call.nr)) => ERESTARTNOHAND,
        // The call buffer is about to be unmapped.
        RESTART_BLOCK if restart_needs_memory(call.nr.into()) && restart_block_points_to_slot(call) => {
            ERESTARTNOHAND
        }
        result => return Ok(result),
    };
    task.set_registers(&Registers { rax: restart_code.cast_unsigned(), ..registers })?;
    Ok(restart_code)
}

/// Returns whether the restart block of an interrupted call points into the call buffer instead of the program's memory.
fn restart_block_points_to_slot(call: &Call) -> bool {
    let has_pointer = |placed: &RelocatedCall| restart_block_has_pointer(call.nr.into(), &placed.args);
    call.restart_buffer.is_none() && call.placed.as_ref().is_some_and(has_pointer)
}
