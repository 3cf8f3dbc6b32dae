//! Delivers home's replies to the threads that wait for them, in whatever state those threads are by now.

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::{
    NO_CALL, RESTART_ALWAYS, RESTART_BLOCK, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER, Registers, Resume,
};
use machine::sys::seccomp::NotificationReply;
use migration::process::tracee::{Running, Stopped};
use migration::travel::image::RemainingTimeout;

use super::calls::{rewind_to_syscall, skip_call};
use super::handlers::FamilyEvent;
use super::mapping::on_map_reply;
use super::masks::request_pending_signals;
use super::memory::MemoryView;
use super::state::{InFlight, InterruptedCall, NO_CHILD, PendingCall, PendingKind, ThreadState, TrapWait};
use super::unmapping::unmap_at_home;
use super::{Guest, low_u32, state_after_resume};
use crate::protocol::{FileClass, SharedMapping};
use crate::syscall::marshal::{NextStep, Scatter};
use crate::syscall::timeouts;

impl Guest {
    /// Handles home's reply to call `seq` of a thread.
    pub(super) fn on_reply(&mut self, tid: HomePid, seq: u64, result: i64, file: FileClass, tail: &Bytes) {
        self.bodies.outbox.call_bytes += tail.len() as u64;
        if self.bodies.threads.get(&tid).is_none_or(|thread| thread.seq != seq) {
            return tracing::debug!(?tid, seq, "ignoring a reply with a stale sequence number");
        }
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ReplyArrived);
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.state, ThreadState::Lost) {
            ThreadState::Waiting(task, call) => self.complete_call(tid, task, call, result, file, tail),
            ThreadState::Trapped(task, TrapWait::CallOutcome(signal)) => {
                // Home does not know that a call which it has not started was blocked before the migration.
                let interrupted = thread.interrupted_call.filter(|_| result == RESTART_ALWAYS);
                let result = interrupted.map_or(result, |call| call.restart_code);
                match self.complete_frozen_call(tid, task, true, (result, file, tail)) {
                    ThreadState::Frozen(task) => self.enter_handler(tid, task, signal),
                    other => other,
                }
            }
            ThreadState::Trapped(task, awaited) => self.complete_trap(tid, task, awaited, (result, tail)),
            ThreadState::Frozen(task) => {
                self.complete_frozen_call(tid, task, self.freeze.is_going_home, (result, file, tail))
            }
            ThreadState::Running(task) if thread.in_flight.is_some() => {
                thread.early_reply = Some((result, file, tail.clone()));
                ThreadState::Running(task)
            }
            other => other,
        };
        self.bodies.set_state(tid, next);
    }

    pub(super) fn complete_call(
        &mut self,
        tid: HomePid,
        task: Running,
        mut call: PendingCall,
        result: i64,
        file: FileClass,
        tail: &Bytes,
    ) -> ThreadState {
        if let Some(verdict) = self
            .handlers
            .first_verdict(|handler| handler.on_reply(&mut self.bodies, tid, &mut call, result, tail))
        {
            return self.apply_verdict(tid, task, call, verdict);
        }
        let id = call.notification;
        match &call.kind {
            PendingKind::New
            | PendingKind::AwaitingPage(_)
            | PendingKind::ComingHome
            | PendingKind::Held(_) => ThreadState::Waiting(task, call),
            PendingKind::Mirrored if result >= 0 => {
                self.bodies.respond(tid, task, id, NotificationReply::Continue)
            }
            PendingKind::Mirrored => self.bodies.respond(tid, task, id, NotificationReply::Return(result)),
            PendingKind::Forwarded { .. }
                if call.is_unresolved && (is_restart(result) || result == -i64::from(libc::EINTR)) =>
            {
                let restart_code = if result == RESTART_ALWAYS { call.restart_code } else { result };
                self.forward(tid, task, PendingCall { is_unresolved: false, restart_code, ..call })
            }
            // Home has skipped this piece for a signal. Natively the handler would run after the whole transfer.
            PendingKind::Forwarded { .. }
                if call.file == Some(FileClass::Regular) && result == RESTART_ALWAYS =>
            {
                self.forward(tid, task, call)
            }
            PendingKind::Forwarded { scatter, split } => {
                let Some(result) =
                    self.write_outputs(tid, scatter, (call.nr, &call.args), (result, file, tail))
                else {
                    return ThreadState::Lost;
                };
                match split.map_or(NextStep::Done(result), |split| split.next_step(result, file)) {
                    NextStep::Piece(transferred) => {
                        self.forward(tid, task, PendingCall { transferred, file: Some(file), ..call })
                    }
                    NextStep::Done(result) => {
                        self.on_call_completed(tid, call.nr, &call.args, result);
                        self.bodies.respond(tid, task, id, NotificationReply::Return(result))
                    }
                }
            }
        }
    }

    /// Applies the local effects of a call that home has completed: resource limits and CPU accounting.
    fn on_call_completed(&mut self, tid: HomePid, nr: u32, args: &[u64; 6], result: i64) {
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::Completed { nr, args, result });
        self.accounts.adjust_forwarded_usage(&mut self.bodies, tid, nr, args, result);
    }

    /// Writes the outputs of a call into the body, and returns the result for the program; `None` if the body is gone.
    fn write_outputs(
        &mut self,
        tid: HomePid,
        scatter: &Scatter,
        (nr, args): (u32, &[u64; 6]),
        (result, file, tail): (i64, FileClass, &Bytes),
    ) -> Option<i64> {
        let corrected = self
            .handlers
            .all()
            .find_map(|handler| handler.replace_outputs(&self.bodies, (nr, args), file, tail));
        let (result, tail) = corrected.as_ref().map_or((result, tail), |(result, tail)| (*result, tail));
        Some(
            scatter
                .write_outputs(result, tail, &MemoryView::new(self.bodies.process_of(tid)?))
                .unwrap_or_else(|error| {
                    tracing::error!(?tid, %error, "home's reply does not match the call's output buffers");
                    -i64::from(libc::EIO)
                }),
        )
    }

    /// Completes the call of a thread that has been frozen since, by writing the result to its registers. If
    /// `end_split_call` is set, a split call ends with the bytes transferred so far.
    pub(super) fn complete_frozen_call(
        &mut self,
        tid: HomePid,
        task: Stopped,
        end_split_call: bool,
        (result, file, tail): (i64, FileClass, &Bytes),
    ) -> ThreadState {
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return ThreadState::Lost };
        let Some(InFlight { scatter, split }) = thread.in_flight.take() else {
            return ThreadState::Frozen(task);
        };
        thread.interrupted_call = None;
        let Ok(before) = task.registers() else { return ThreadState::Lost };
        let (nr, args) = (low_u32(before.orig_rax), before.arguments());
        let Some(result) = self.write_outputs(tid, &scatter, (nr, &args), (result, file, tail)) else {
            return ThreadState::Lost;
        };
        let (result, moved) =
            match split.map_or(NextStep::Done(result), |split| split.next_step(result, file)) {
                NextStep::Done(result) => (result, 0),
                // Return a partial count, as when a signal interrupts the call.
                NextStep::Piece(moved) if end_split_call => (moved.cast_signed(), 0),
                NextStep::Piece(moved) => (RESTART_ALWAYS, moved),
            };
        self.on_call_completed(tid, nr, &args, result);
        // The restart block is usable only at home.
        let going_home = self.freeze.is_going_home;
        let result = if result == RESTART_BLOCK && !going_home { RESTART_WITHOUT_HANDLER } else { result };
        let after = registers_after_call(&before, before.orig_rax, result);
        if let Some(thread) = self.bodies.threads.get_mut(&tid) {
            thread.interrupted_call = InterruptedCall::from_registers(&after, RemainingTimeout::Whole, moved)
                .map(|interrupted| InterruptedCall { is_unresolved: moved > 0, ..interrupted });
        }
        match task.set_registers(&after) {
            Ok(()) => ThreadState::Frozen(task),
            Err(_) => ThreadState::Lost,
        }
    }

    pub(super) fn complete_trap(
        &mut self,
        tid: HomePid,
        task: Stopped,
        awaited: TrapWait,
        (result, tail): (i64, &[u8]),
    ) -> ThreadState {
        let Ok(registers) = task.registers() else { return ThreadState::Lost };
        let has_taken_effect = matches!(
            &awaited,
            TrapWait::FailedClone | TrapWait::SigReturn | TrapWait::CoreLimit(_) | TrapWait::Unmap(_)
        ) || matches!(&awaited, TrapWait::Clone(pending_clone) if pending_clone.tid != NO_CHILD);
        if is_restart(result) && !has_taken_effect {
            // Home has forwarded a signal, which has already arrived. Its handler runs first, and then the call is
            // restarted.
            return state_after_resume(
                rewind_to_syscall(task, &registers).and_then(|task| task.resume(Resume::Cont, 0)),
            );
        }
        match awaited {
            TrapWait::Exec | TrapWait::ExecStrings(_) => skip_call(task, &registers, result),
            TrapWait::CallOutcome(signal) | TrapWait::OutputPage(signal, _) => {
                self.enter_handler(tid, task, signal)
            }
            TrapWait::CoreLimit(signal) => self.on_core_limit(tid, task, signal, (result, tail)),
            TrapWait::ComingHome => ThreadState::Trapped(task, awaited),
            TrapWait::SigReturn if is_restart(result) => {
                request_pending_signals(&mut self.bodies, tid);
                ThreadState::Trapped(task, awaited)
            }
            TrapWait::FailedClone | TrapWait::SigReturn => state_after_resume(task.resume(Resume::Cont, 0)),
            TrapWait::Clone(pending_clone) => {
                self.clones.on_clone_reply(&mut self.bodies, tid, task, *pending_clone, result)
            }
            TrapWait::FailedMap(_) if result == -i64::from(libc::EBADF) => {
                skip_call(task, &registers, result)
            }
            TrapWait::FailedMap(failure) => skip_call(task, &registers, failure),
            TrapWait::Unmap(mut parts) => {
                // If a signal interrupted the request, keep the range and send it again.
                parts.pop_if(|_| !is_restart(result));
                unmap_at_home(&mut self.bodies, tid, task, parts)
            }
            TrapWait::Map { addr, length, at_exit } => on_map_reply(
                &mut self.bodies,
                tid,
                task,
                (addr, length, at_exit),
                (result, SharedMapping::decode(tail)),
            ),
        }
    }
}

/// Returns the registers of a frozen thread whose call has completed or must be restarted.
fn registers_after_call(before: &Registers, nr: u64, result: i64) -> Registers {
    match result {
        // The remaining sleep time is kept in the shadow thread's restart block.
        RESTART_BLOCK if timeouts::has_restart_block_at_home(nr) => {
            Registers { rax: result.cast_unsigned(), orig_rax: nr, ..*before }
        }
        RESTART_BLOCK => Registers { rax: RESTART_ALWAYS.cast_unsigned(), orig_rax: nr, ..*before },
        _ if is_restart(result) => Registers { rax: result.cast_unsigned(), orig_rax: nr, ..*before },
        _ => Registers { rax: result.cast_unsigned(), orig_rax: NO_CALL, ..*before },
    }
}

/// Returns whether the thread's call fails with EINTR if a handler without SA_RESTART runs next.
pub(super) fn is_interrupted(registers: &Registers) -> bool {
    registers.rax.cast_signed() == RESTART_IF_WANTED
}

/// Returns whether `result` is one of the kernel's internal restart codes (`ERESTART*`).
pub(super) fn is_restart(result: i64) -> bool {
    (RESTART_BLOCK..=-512).contains(&result)
}
