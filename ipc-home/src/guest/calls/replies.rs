//! Delivers home's replies to the threads that wait for them, in whatever state those threads are by now.

use file_cache::Call;
use machine::pid::HomePid;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS, NO_CALL, RESTART_BLOCK, Registers};
use machine::sys::seccomp::NotificationReply;
use migration::process::deadline::is_interruption;
use migration::process::tracee::{Running, Stopped};
use migration::travel::image::{RemainingTimeout, TransferProgress};
use syscalls::abi::low_u32;

use super::must_yield_to_signal;
use super::trap::{Trap, resume};
use crate::guest::GuestFamily;
use crate::guest::handlers::FamilyEvent;
use crate::guest::handlers::futex::result_of_recalled_wait;
use crate::guest::memory::mapping::on_map_reply;
use crate::guest::memory::read_only::on_exec_permission;
use crate::guest::memory::unmapping::unmap_at_home;
use crate::guest::signals::crashes::on_core_limit_reply;
use crate::guest::signals::masks::request_pending_signals;
use crate::guest::tasks::state::{
    CallWait, InFlightCall, InterruptedCall, NO_CHILD, NextState, PendingCall, StopWait, ThreadLost,
    ThreadState,
};
use crate::guest::uplink::ThreadCall;
use crate::protocol::{AccessOutcome, Attachments, FileClass};
use crate::syscall::futex::FUTEX_NR;
use crate::syscall::marshal::{AfterPiece, ChunkedIo, OutputDestinations};
use crate::syscall::timeouts;

/// Home's reply to a forwarded system call or to another request of a thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reply<'a> {
    /// The kernel's raw result, which may be a restart code.
    pub(crate) result: i64,
    /// The type of the call's file descriptor.
    pub(crate) file: FileClass,
    /// The raw payload of the frame, which holds the call's output buffers.
    pub(crate) tail: &'a [u8],
    /// The attachments, and the content for their snapshot.
    pub(crate) attachments: Option<(&'a Attachments, &'a [u8])>,
}

impl Reply<'_> {
    /// Returns a reply that carries only a result or restart code.
    pub(crate) fn without_outputs(result: i64) -> Reply<'static> {
        Reply { result, file: FileClass::Other, tail: &[], attachments: None }
    }
}

impl GuestFamily {
    /// Handles home's reply to call `seq` of a thread.
    pub(crate) fn on_reply(&mut self, tid: HomePid, seq: u64, reply: Reply<'_>) {
        self.bodies.uplink.statistics.forwarded_bytes += reply.tail.len() as u64;
        if self.bodies.threads.get(&tid).is_none_or(|thread| thread.seq != seq) {
            return tracing::debug!(?tid, seq, "ignoring a reply with a stale sequence number");
        }
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ReplyArrived);
        if self.bodies.freeze.is_image_captured {
            // Its outputs would reach the memory that is being sent, although the image has the call still pending.
            return tracing::debug!(?tid, seq, "ignoring a reply that the thread will ask for again");
        }
        let next = self.deliver_reply(tid, reply);
        self.bodies.set_state(tid, next);
    }

    fn deliver_reply(&mut self, tid: HomePid, reply: Reply<'_>) -> NextState {
        let thread = self.bodies.thread_mut(tid)?;
        match thread.take_state() {
            ThreadState::Waiting(task, call) => self.complete_call(task, call, reply),
            ThreadState::Trapped(task, StopWait::CallOutcome(signal)) => {
                // Home does not know that a call which it has not started was blocked before the migration.
                let interrupted = thread.interrupted_call.filter(|_| reply.result == ERESTARTNOINTR);
                let result = interrupted.map_or(reply.result, |call| call.restart_code);
                self.complete_frozen_call(tid, &task, true, Reply { result, ..reply })?;
                self.signals.finish_transfer_then_signal(&mut self.bodies, tid, task, signal)
            }
            ThreadState::Trapped(task, awaited) => self.complete_trap(Trap::new(tid, task)?, awaited, reply),
            ThreadState::Frozen(task) => {
                self.complete_frozen_call(tid, &task, false, reply)?;
                Ok(ThreadState::Frozen(task))
            }
            ThreadState::Running(task) if thread.in_flight_call.is_some() => {
                thread.early_reply = Some((reply.result, reply.file, reply.tail.to_vec()));
                Ok(ThreadState::Running(task))
            }
            other => Ok(other),
        }
    }

    /// Handles home's reply for a thread that waits in a seccomp notification.
    pub(crate) fn complete_call(
        &mut self,
        task: Running,
        mut call: PendingCall,
        reply: Reply<'_>,
    ) -> NextState {
        let bodies = &mut self.bodies;
        let verdict = self.handlers.all().find_map(|handler| handler.on_reply(bodies, &mut call, reply));
        if let Some(verdict) = verdict {
            return self.apply_verdict(task, call, verdict);
        }
        let Reply { result, file, .. } = reply;
        let (scatter, split) = match &call.wait_state {
            CallWait::Forwarded { scatter, split } => (scatter, *split),
            CallWait::RunAtHomeThenLocally if result >= 0 => {
                return bodies.respond_to_call(task, &call, NotificationReply::Continue);
            }
            CallWait::RunAtHomeThenLocally => return bodies.return_from_call(task, &call, result),
            CallWait::Dispatching
            | CallWait::AwaitingPage(_)
            | CallWait::ComingHome
            | CallWait::HeldByHandler(_) => return Ok(ThreadState::Waiting(task, call)),
        };
        if call.is_outcome_unknown && is_interruption(result) {
            let restart_code = if result == ERESTARTNOINTR { call.restart_code } else { result };
            return self.forward(task, PendingCall { is_outcome_unknown: false, restart_code, ..call });
        }
        // A failed return has interrupted this piece, or a signal whose handler would natively run after the transfer.
        if call.transferred > 0
            && is_interruption(result)
            && !call.is_cut_off()
            && !must_yield_to_signal(bodies, &call)
        {
            return self.forward(task, call);
        }
        let result = self.write_outputs(call.tid, scatter, (call.nr, &call.args), reply)?;
        match step_after_reply(split, result, file) {
            AfterPiece::ContinueAt(transferred) => {
                self.forward(task, PendingCall { transferred, file: Some(file), ..call })
            }
            AfterPiece::Done(result) => {
                self.on_call_completed(call.as_thread_call(), result);
                if let Some((attachments, content)) = reply.attachments {
                    self.bodies.uplink.descriptors.adopt(call.as_thread_call(), result, attachments, content);
                }
                self.bodies.return_from_call(task, &call, result)
            }
        }
    }

    /// Applies the local effects of a call that home has completed: resource limits and CPU accounting.
    fn on_call_completed(&mut self, call: ThreadCall<'_>, result: i64) {
        self.bodies.uplink.on_completed(call, result);
        self.handlers.observe(&mut self.bodies, call.tid, FamilyEvent::CallCompleted { call, result });
        if let Some(process) =
            self.bodies.pid_of(call.tid).and_then(|pid| self.bodies.processes.get_mut(&pid))
        {
            self.bodies.cpu_accounts.adjust_forwarded_usage(process, call.nr, call.args, result);
        }
    }

    /// Writes the outputs of a forwarded call into the body's memory, and returns the result for the program.
    fn write_outputs(
        &mut self,
        tid: HomePid,
        scatter: &OutputDestinations,
        call: (u32, &[u64; 6]),
        reply: Reply<'_>,
    ) -> Result<i64, ThreadLost> {
        let replaced =
            self.handlers.all().find_map(|handler| handler.replace_outputs(&self.bodies, call, reply));
        let (result, tail) = match &replaced {
            Some((result, tail)) => (*result, &tail[..]),
            None => (reply.result, reply.tail),
        };
        let view = self.bodies.memory_of(tid).ok_or(ThreadLost)?;
        Ok(scatter.write_outputs(result, tail, &view).unwrap_or_else(|error| {
            tracing::error!(?tid, %error, "home's reply does not match the call's output buffers");
            -i64::from(libc::EIO)
        }))
    }

    /// Completes the call of a thread that has been frozen since, by writing the result to its registers. If
    /// a signal handler runs next, a transfer that can block ends with its count so far. Any other keeps its progress.
    pub(crate) fn complete_frozen_call(
        &mut self,
        tid: HomePid,
        task: &Stopped,
        is_handler_next: bool,
        reply: Reply<'_>,
    ) -> Result<(), ThreadLost> {
        let thread = self.bodies.thread_mut(tid)?;
        let Some(InFlightCall { scatter, split, .. }) = thread.in_flight_call.take() else { return Ok(()) };
        let earlier = thread.interrupted_call.take().map(|call| call.transfer).unwrap_or_default();
        let is_regular_file = earlier.is_regular_file || reply.file == FileClass::Regular;
        let must_end = earlier.has_lost_descriptor || is_handler_next && !is_regular_file;
        let before = task.registers()?;
        let (nr, args) = (low_u32(before.orig_rax), before.arguments());
        let result = self.write_outputs(tid, &scatter, (nr, &args), reply)?;
        let step = match split {
            Some(ChunkedIo { done_bytes: done @ 1.., .. }) if is_interruption(result) => {
                AfterPiece::ContinueAt(done)
            }
            _ => step_after_reply(split, result, reply.file),
        };
        let (result, bytes) = match step {
            AfterPiece::Done(result) => (result, 0),
            AfterPiece::ContinueAt(moved) if must_end => (moved.cast_signed(), 0),
            AfterPiece::ContinueAt(moved) => (ERESTARTNOINTR, moved),
        };
        let decoded = &Call::decode(nr, &args, |_, _| None);
        self.on_call_completed(ThreadCall { tid, nr, args: &args, decoded, wants: None }, result);
        let result = match result {
            // The remaining sleep time is kept in the shadow thread's restart block, which is usable only at home.
            RESTART_BLOCK if !self.bodies.freeze.is_going_home => ERESTARTNOHAND,
            RESTART_BLOCK if nr == FUTEX_NR => result_of_recalled_wait(nr, &args),
            RESTART_BLOCK if !timeouts::has_restart_block_at_home(before.orig_rax) => ERESTARTNOINTR,
            other => other,
        };
        let orig_rax = if is_restart(result) { before.orig_rax } else { NO_CALL };
        let after = Registers { rax: result.cast_unsigned(), orig_rax, ..before };
        let transfer = TransferProgress { bytes, is_regular_file, has_lost_descriptor: false };
        let interrupted = InterruptedCall::from_registers(&after, RemainingTimeout::Unchanged, transfer);
        self.bodies.thread_mut(tid)?.interrupted_call =
            interrupted.map(|call| InterruptedCall { is_outcome_unknown: false, ..call });
        Ok(task.set_registers(&after)?)
    }

    /// Handles home's reply for a thread that waits in a ptrace stop.
    fn complete_trap(&mut self, trap: Trap, awaited: StopWait, reply: Reply<'_>) -> NextState {
        let (bodies, tid, result) = (&mut self.bodies, trap.tid, reply.result);
        let has_taken_effect = match &awaited {
            StopWait::FailedClone | StopWait::SigReturn | StopWait::CoreLimit(_) | StopWait::Unmap(_) => true,
            StopWait::Clone(pending_clone) => pending_clone.tid != NO_CHILD,
            // The thread is not at a system call, so it must not be rewound.
            StopWait::AccessResult(_) => true,
            // The shadow thread is exiting.
            StopWait::LocksReleased => true,
            _ => false,
        };
        if is_restart(result) && !has_taken_effect {
            // Home has forwarded a signal, which has already arrived. Its handler runs first, and then the call is
            // restarted.
            return resume(trap.rewind_to_syscall()?, 0);
        }
        match awaited {
            StopWait::ExecReply | StopWait::ExecArgsPage(_) => trap.skip_call(result),
            StopWait::CallOutcome(signal) | StopWait::OutputPage(signal, _) => {
                self.signals.enter_signal_handler(&mut self.bodies, tid, trap.task, signal)
            }
            StopWait::CoreLimit(signal) => on_core_limit_reply(&mut self.bodies, trap, signal, reply),
            StopWait::ComingHome | StopWait::LocksReleased => trap.wait_for(awaited),
            // Home replies like this to a request that it has not started.
            StopWait::AccessResult(pending) if is_restart(result) => {
                self.finish_access(tid, trap.task, *pending, &AccessOutcome::Retry)
            }
            StopWait::AccessResult(pending) => {
                self.finish_access(tid, trap.task, *pending, &AccessOutcome::NeedsHome)
            }
            StopWait::SigReturn if is_restart(result) => {
                request_pending_signals(bodies, tid);
                trap.wait_for(awaited)
            }
            StopWait::FailedClone | StopWait::SigReturn => trap.resume(),
            StopWait::Clone(pending_clone) => {
                self.clones.on_clone_reply(&mut self.bodies, trap, *pending_clone, result)
            }
            StopWait::FailedMmapCheck(_) if result == -i64::from(libc::EBADF) => trap.skip_call(result),
            StopWait::FailedMmapCheck(failure) => trap.skip_call(failure),
            StopWait::ExecPermission => on_exec_permission(bodies, trap, result),
            StopWait::Unmap(mut parts) => {
                // If a signal interrupted the request, keep the range and send it again.
                parts.pop_if(|_| !is_restart(result));
                unmap_at_home(bodies, tid, trap.task, parts)
            }
            StopWait::MmapReply(map) => on_map_reply(bodies, Trap::new(tid, trap.task)?, map, reply),
        }
    }
}

/// Returns whether a forwarded call is done after this result, or is sent in pieces and continues with another.
fn step_after_reply(split: Option<ChunkedIo>, result: i64, file: FileClass) -> AfterPiece {
    match split {
        Some(split) => split.next_step(result, file),
        None if file == FileClass::CutShort && result > 0 => AfterPiece::ContinueAt(result.cast_unsigned()),
        None => AfterPiece::Done(result),
    }
}

/// Returns whether the thread's call fails with EINTR if a handler without SA_RESTART runs next.
pub(crate) fn is_call_interrupted(registers: &Registers) -> bool {
    registers.rax.cast_signed() == ERESTARTSYS
}

/// Returns whether `result` is one of the kernel's internal restart codes (`ERESTART*`).
pub(crate) fn is_restart(result: i64) -> bool {
    (RESTART_BLOCK..=-512).contains(&result)
}
