//! The pipeline of a trapped system call. It is classified once and offered to the [handlers](super::handlers). If none
//! takes it, its arguments are copied from the body and sent home.

use std::time::Instant;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::{NO_CALL, RESTART_ALWAYS, RESTART_WITHOUT_HANDLER, Registers, Resume};
use machine::sys::seccomp::{Notification, NotificationReply};
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::RemainingTimeout;

use super::arguments::{mask_argument, with_remaining_timeout};
use super::bodies::Bodies;
use super::come_home::{come_home_for_call, come_home_for_trap, home_requirement};
use super::handlers::{Verdict, read_clock_in_vdso};
use super::masks::{has_deliverable_signal, has_pending};
use super::memory::{MemoryView, request_page};
use super::open_calls::request_call_outcome;
use super::replies::is_interrupted;
use super::state::{PendingCall, PendingKind, ThreadState, TrapWait};
use super::thread::Thread;
use super::{Guest, state_after_resume};
use crate::protocol::{Attempt, FileClass, FromBody};
use crate::syscall::classify::{classify, is_unfiltered};
use crate::syscall::marshal::{GatheredCall, gather, gather_classified};
use crate::syscall::vocabulary::{Class, Special};
use crate::syscall::{name, timeouts};

impl Guest {
    /// Handles the seccomp notification for a body thread's system call.
    pub fn on_notification(&mut self, notification: Notification) {
        let Some(&tid) = self.bodies.tid_by_outer_tid.get(&notification.tid) else {
            tracing::error!(tid = %notification.tid, "seccomp notification from an unknown thread");
            return;
        };
        let Notification { id, nr, args, .. } = notification;
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        if matches!(thread.state, ThreadState::Stepping(..)) && i64::from(nr) == libc::SYS_clock_gettime {
            return read_clock_in_vdso(&self.bodies, tid, notification);
        }
        let ThreadState::Running(task) = std::mem::replace(&mut thread.state, ThreadState::Lost) else {
            tracing::error!(?tid, nr, "seccomp notification from a thread that is not in the running state");
            return;
        };
        thread.signals.mask_in_call = None;
        thread.interrupted_at_home = false;
        if self.freeze.is_active
            || std::mem::take(&mut thread.signals.was_signalled) && has_deliverable_signal(thread.outer_tid)
        {
            // Restart the call. Either the thread is being frozen, and the call is reissued wherever the family
            // resumes, or a handler must run first: home already has the acknowledgment of that signal and would not
            // interrupt the call for it.
            let next = self.bodies.respond(tid, task, id, NotificationReply::Return(RESTART_ALWAYS));
            return self.bodies.set_state(tid, next);
        }
        let interrupted =
            thread.interrupted_call.take_if(|interrupted| interrupted.nr == nr && interrupted.args == args);
        let is_restarted = interrupted.is_some_and(|interrupted| interrupted.has_started);
        let (remaining_timeout, transferred) = interrupted
            .map_or((RemainingTimeout::Whole, 0), |interrupted| {
                (interrupted.remaining_timeout, interrupted.transferred)
            });
        let is_unresolved = interrupted.is_some_and(|interrupted| interrupted.is_unresolved);
        let call = PendingCall {
            notification: id,
            nr,
            args,
            class: classify(nr, &args),
            kind: PendingKind::New,
            started_at: Instant::now(),
            file: None,
            is_restarted,
            is_unresolved,
            restart_code: interrupted.map_or(RESTART_ALWAYS, |interrupted| interrupted.restart_code),
            remaining_timeout,
            transferred,
        };
        let next = self.dispatch(tid, task, call);
        self.bodies.set_state(tid, next);
    }

    /// Answers a call whose class alone decides it, and offers any other to the handlers.
    fn dispatch(&mut self, tid: HomePid, task: Running, call: PendingCall) -> ThreadState {
        if self.crashes.has_crashed(&self.bodies, tid) {
            return ThreadState::Waiting(task, PendingCall { kind: PendingKind::ComingHome, ..call });
        }
        let verdict = match call.class {
            Class::Refuse(errno) => Verdict::Return(-i64::from(errno)),
            Class::ComesHome(errno) => Verdict::ComeHome(name(call.nr), errno),
            Class::Local => Verdict::RunLocally,
            Class::Home | Class::Special(_) => Verdict::Offer,
        };
        self.apply_verdict(tid, task, call, verdict)
    }

    /// Does with a call what was decided for it, and returns the new state of its thread.
    pub(super) fn apply_verdict(
        &mut self,
        tid: HomePid,
        task: Running,
        mut call: PendingCall,
        verdict: Verdict,
    ) -> ThreadState {
        let id = call.notification;
        match verdict {
            Verdict::Offer => {
                match self.handlers.first_verdict(|handler| handler.on_call(&mut self.bodies, tid, &mut call))
                {
                    Some(verdict) => self.apply_verdict(tid, task, call, verdict),
                    None => self.forward(tid, task, call),
                }
            }
            Verdict::Return(result) => self.bodies.respond(tid, task, id, NotificationReply::Return(result)),
            Verdict::RunLocally => self.bodies.respond(tid, task, id, NotificationReply::Continue),
            Verdict::Wait => ThreadState::Waiting(task, call),
            Verdict::FetchPage(page) => {
                let pid = self.bodies.threads.get(&tid).map(|thread| thread.pid).unwrap_or_default();
                request_page(&mut self.bodies, pid, page);
                ThreadState::Waiting(task, PendingCall { kind: PendingKind::AwaitingPage(page), ..call })
            }
            Verdict::ComeHome(reason, errno) => {
                come_home_for_call(&mut self.bodies, tid, task, call, (reason, errno))
            }
            Verdict::ThreadLost => ThreadState::Lost,
        }
    }

    /// Offers a call that a handler holds to the handlers again.
    pub(super) fn offer_again(&mut self, tid: HomePid) {
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.state, ThreadState::Lost) {
            ThreadState::Waiting(task, call) => self.apply_verdict(tid, task, call, Verdict::Offer),
            other => other,
        };
        self.bodies.set_state(tid, next);
    }

    /// Sends a call home. For a split call, sends the piece that follows the bytes already transferred.
    pub(super) fn forward(&mut self, tid: HomePid, task: Running, call: PendingCall) -> ThreadState {
        let Some(process) = self.bodies.process_of(tid) else { return ThreadState::Lost };
        let view = MemoryView::new(process);
        let gathered = gather_classified(
            call.class,
            call.nr,
            &with_remaining_timeout(call.nr, call.args, call.remaining_timeout),
            call.transferred,
            &view,
        );
        let missing = view.missing_page();
        let mask = mask_argument(call.nr, &call.args, &view);
        if let Some(mask) = mask
            && has_pending(&self.bodies, tid, mask)
        {
            if let (true, Ok(GatheredCall { scatter, split, .. })) = (call.is_unresolved, gathered) {
                // Home may already have a result for the call, which takes precedence over the signal.
                request_call_outcome(&mut self.bodies, tid);
                return ThreadState::Waiting(
                    task,
                    PendingCall { kind: PendingKind::Forwarded { scatter, split }, ..call },
                );
            }
            // This call's mask unblocks a signal that is already pending here, which home does not know about.
            if let Some(thread) = self.bodies.threads.get_mut(&tid) {
                thread.signals.delivery_mask = Some(mask);
            }
            return self.bodies.respond(
                tid,
                task,
                call.notification,
                NotificationReply::Return(RESTART_WITHOUT_HANDLER),
            );
        }
        match gathered {
            Ok(GatheredCall { image, .. })
                if self.bodies.terms.allows_coming_home
                    && let Some(requirement) = home_requirement(call.nr, &image) =>
            {
                come_home_for_call(&mut self.bodies, tid, task, call, requirement)
            }
            Ok(GatheredCall { inexact: Some(inexact), .. })
                if call.transferred == 0 && self.bodies.can_come_home(tid) =>
            {
                self.bodies.outbox.request_come_home(inexact.describe(call.nr, &call.args));
                ThreadState::Waiting(task, PendingCall { kind: PendingKind::ComingHome, ..call })
            }
            Ok(GatheredCall { scatter, split, .. })
                if mask.is_none() && must_yield_to_signal(&self.bodies, tid, &call) =>
            {
                let restart_code = call.restart_code;
                let call = PendingCall { kind: PendingKind::Forwarded { scatter, split }, ..call };
                if call.is_unresolved {
                    request_call_outcome(&mut self.bodies, tid);
                    return ThreadState::Waiting(task, call);
                }
                self.complete_call(tid, task, call, restart_code, FileClass::Other, &Bytes::new())
            }
            Ok(GatheredCall { request, image, scatter, split, .. }) => {
                if let Some(verdict) = self
                    .handlers
                    .first_verdict(|handler| handler.before_forward(&mut self.bodies, tid, &call, &image))
                {
                    return self.apply_verdict(tid, task, call, verdict);
                }
                let kind = if call.class == Class::Special(Special::Mirror) {
                    PendingKind::Mirrored
                } else {
                    PendingKind::Forwarded { scatter, split }
                };
                if let Some(thread) = self.bodies.threads.get_mut(&tid) {
                    thread.signals.mask_in_call = mask;
                }
                let can_resume_at_home = request.anchor.is_some()
                    || !timeouts::restart_block_has_pointer(call.nr.into(), &call.args);
                let attempt = match call.remaining_timeout {
                    RemainingTimeout::AtHome if can_resume_at_home => Attempt::Resumed,
                    _ if call.is_restarted => Attempt::Retry,
                    _ => Attempt::First,
                };
                self.bodies.send_call(tid, request, image.into(), attempt);
                ThreadState::Waiting(task, PendingCall { kind, is_unresolved: false, ..call })
            }
            Err(_) if let Some(page) = missing => {
                self.apply_verdict(tid, task, call, Verdict::FetchPage(page))
            }
            Err(error) if error.is_forwarding_limit() && call.transferred == 0 => {
                let reason = name(call.nr);
                come_home_for_call(&mut self.bodies, tid, task, call, (reason, error.errno()))
            }
            Err(error) => self.apply_verdict(tid, task, call, Verdict::Return(-i64::from(error.errno()))),
        }
    }

    /// Retries a call that was waiting for a page.
    pub(super) fn retry_call(&mut self, tid: HomePid) {
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.state, ThreadState::Lost) {
            ThreadState::Waiting(task, call) => self.dispatch(tid, task, call),
            ThreadState::Trapped(task, TrapWait::ExecStrings(_)) => match task.registers() {
                Ok(registers) => self.forward_exec(tid, task, &registers),
                Err(_) => ThreadState::Lost,
            },
            ThreadState::Trapped(task, TrapWait::OutputPage(signal, _)) => {
                self.resolve_then_deliver(tid, task, signal)
            }
            other => other,
        };
        self.bodies.set_state(tid, next);
    }

    /// Forwards an `execve`, which the deputy executes.
    pub(super) fn forward_exec(&mut self, tid: HomePid, task: Stopped, registers: &Registers) -> ThreadState {
        let Some(process) = self.bodies.process_of(tid) else { return ThreadState::Lost };
        let view = MemoryView::new(process);
        let nr = u32::try_from(registers.orig_rax).unwrap_or(u32::MAX);
        let gathered = gather(nr, &registers.arguments(), &view);
        let missing = view.missing_page();
        match gathered {
            Ok(plan) => {
                let Some(seq) = self.bodies.next_seq(tid) else { return ThreadState::Lost };
                self.send_task_change(tid, FromBody::Exec { seq, request: plan.request }, plan.image.into());
                ThreadState::Trapped(task, TrapWait::Exec)
            }
            Err(_) if let Some(page) = missing => {
                let pid = self.bodies.threads.get(&tid).map(|thread| thread.pid).unwrap_or_default();
                request_page(&mut self.bodies, pid, page);
                ThreadState::Trapped(task, TrapWait::ExecStrings(page))
            }
            Err(error) if error.is_forwarding_limit() => {
                come_home_for_trap(&mut self.bodies, tid, task, registers, (name(nr), error.errno()))
            }
            Err(error) => skip_call(task, registers, -i64::from(error.errno())),
        }
    }
}

/// Returns whether a signal has arrived while the call waited for a page or for its previous piece. Home already has
/// the acknowledgment and would let the call block. Pieces of a regular file never block and must not be cut short.
fn must_yield_to_signal(bodies: &Bodies, tid: HomePid, call: &PendingCall) -> bool {
    bodies.threads.get(&tid).is_some_and(Thread::is_woken_by_signal)
        && call.file != Some(FileClass::Regular)
        && call.class != Class::Special(Special::Mirror)
}

/// Forces a restart of a call that a signal interrupted before its notification was read, regardless of
/// `SA_RESTART`. Nothing was executed, and calls that never block must not fail with EINTR.
pub(super) fn reissue_unread(bodies: &mut Bodies, tid: HomePid, task: &Stopped) -> Result<(), TraceError> {
    let registers = task.registers()?;
    if !is_interrupted(&registers) || bodies.threads.get(&tid).is_none_or(|thread| thread.interrupted_at_home)
    {
        return Ok(());
    }
    match u32::try_from(registers.orig_rax) {
        Ok(nr) if !is_unfiltered(nr, &registers.arguments()) => {
            task.set_registers(&Registers { rax: RESTART_ALWAYS.cast_unsigned(), ..registers })
        }
        _ => Ok(()),
    }
}

/// Skips the call of a thread in a seccomp stop and resumes the thread with `result`.
pub(super) fn skip_call(task: Stopped, registers: &Registers, result: i64) -> ThreadState {
    let after = Registers { rax: result.cast_unsigned(), orig_rax: NO_CALL, ..*registers };
    if task.set_registers(&after).is_err() {
        return ThreadState::Lost;
    }
    state_after_resume(task.resume(Resume::Cont, 0))
}

/// Rewinds a thread in a seccomp stop to its `syscall` instruction.
pub(super) fn rewind_to_syscall(task: Stopped, registers: &Registers) -> Result<Stopped, TraceError> {
    let rip = registers.rip - SYSCALL_BYTES;
    task.set_registers(&Registers { rip, rax: registers.orig_rax, orig_rax: NO_CALL, ..*registers })?;
    Ok(task)
}

/// Length of the `syscall` instruction.
pub(super) const SYSCALL_BYTES: u64 = 2;
