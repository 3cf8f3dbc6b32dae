//! Forwards system calls: copies their arguments from the body and sends them home.

use std::time::Instant;

use bytes::Bytes;
use machine::sys::ptrace::{NO_CALL, RESTART_ALWAYS, RESTART_WITHOUT_HANDLER, Registers, Resume};
use machine::sys::seccomp::{Notification, NotificationReply};
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::RemainingTimeout;

use super::arguments::{mask_argument, with_remaining_timeout};
use super::come_home::home_requirement;
use super::masks::has_deliverable_signal;
use super::memory::MemoryView;
use super::replies::is_interrupted;
use super::state::{BodyProcess, PendingCall, PendingKind, ThreadState, TrapWait};
use super::{Guest, state_after_resume, trapped_state};
use crate::protocol::{Attempt, FileClass, FromBody};
use crate::syscall::classify::{classify, is_unfiltered};
use crate::syscall::marshal::{GatherError, Plan, Request, gather, gather_piece};
use crate::syscall::vocabulary::{Class, Special};
use crate::syscall::{name, rest};

impl Guest {
    /// Handles the seccomp notification for a body thread's system call.
    pub fn on_notification(&mut self, notification: Notification) {
        let Some(&tid) = self.tid_by_outer_tid.get(&notification.tid) else {
            tracing::error!(tid = notification.tid, "seccomp notification from an unknown thread");
            return;
        };
        let Notification { id, nr, args, .. } = notification;
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if matches!(thread.state, ThreadState::Stepping(..)) && i64::from(nr) == libc::SYS_clock_gettime {
            return self.read_clock_in_vdso(tid, notification);
        }
        let ThreadState::Running(task) = std::mem::replace(&mut thread.state, ThreadState::Lost) else {
            tracing::error!(tid, nr, "seccomp notification from a thread that is not in the running state");
            return;
        };
        thread.mask_in_call = None;
        thread.interrupted_at_home = false;
        if self.freezing
            || std::mem::take(&mut thread.was_signalled) && has_deliverable_signal(thread.outer_tid)
        {
            // Restart the call. Either the thread is being frozen, and the call is reissued wherever the family
            // resumes, or a handler must run first: home already has the acknowledgment of that signal and would not
            // interrupt the call for it.
            let next = self.reply(tid, task, id, NotificationReply::Return(RESTART_ALWAYS));
            return self.set_state(tid, next);
        }
        let interrupted =
            thread.interrupted_call.take_if(|interrupted| interrupted.nr == nr && interrupted.args == args);
        let is_restarted = interrupted.is_some_and(|interrupted| interrupted.has_started);
        let (remaining_timeout, transferred) = interrupted
            .map_or((RemainingTimeout::Whole, 0), |interrupted| {
                (interrupted.remaining_timeout, interrupted.transferred)
            });
        let kind = PendingKind::Gathering(0);
        let is_unresolved = interrupted.is_some_and(|interrupted| interrupted.is_unresolved);
        let call = PendingCall {
            notification: id,
            nr,
            args,
            kind,
            started_at: Instant::now(),
            file: None,
            is_restarted,
            is_unresolved,
            restart_code: interrupted.map_or(RESTART_ALWAYS, |interrupted| interrupted.restart_code),
            remaining_timeout,
            transferred,
        };
        let next = self.dispatch(tid, task, call);
        self.set_state(tid, next);
    }

    /// Dispatches a call according to its class.
    fn dispatch(&mut self, tid: u32, task: Running, call: PendingCall) -> ThreadState {
        let PendingCall { notification: id, nr, args, .. } = call;
        if self.has_crashed(tid) {
            return ThreadState::Waiting(task, PendingCall { kind: PendingKind::ComingHome, ..call });
        }
        match classify(nr, &args) {
            Class::Refuse(errno) => self.reply(tid, task, id, NotificationReply::Return(-i64::from(errno))),
            Class::ComesHome(errno) => self.come_home_for_call(tid, task, call, (name(nr), errno)),
            Class::Local => self.reply(tid, task, id, NotificationReply::Continue),
            Class::Special(Special::SigAction) => self.change_action(tid, task, &call),
            Class::Special(Special::Clock) => self.read_clock(tid, task, call),
            Class::Special(Special::ProcessVm) => self.copy_between(tid, task, call),
            Class::Special(Special::MemLock) => self.lock_memory(tid, task, call),
            Class::Special(Special::SigMask) => self.change_mask(tid, task, call),
            Class::Special(Special::Mremap) if self.touches_home(tid, args[0], args[1]) => {
                self.come_home_for_call(tid, task, call, ("mremap of a file mapping", libc::ENOMEM))
            }
            Class::Special(Special::Mremap) => self.remap(tid, task, &call),
            _ => self.route(tid, task, call),
        }
    }

    /// Sends a call home. For a split call, sends the piece that follows the bytes already transferred.
    pub(super) fn forward(&mut self, tid: u32, task: Running, call: PendingCall) -> ThreadState {
        let Some(process) = self.process_of(tid) else { return ThreadState::Lost };
        let view = MemoryView::new(process);
        let gathered = gather_piece(
            call.nr,
            &with_remaining_timeout(call.nr, call.args, call.remaining_timeout),
            call.transferred,
            &view,
        );
        let missing = view.missing_page();
        let mask = mask_argument(call.nr, &call.args, &view);
        if let Some(mask) = mask
            && self.has_pending(tid, mask)
        {
            if let (true, Ok(Plan { scatter, split, .. })) = (call.is_unresolved, gathered) {
                // Home may already have a result for the call, which takes precedence over the signal.
                self.request_call_outcome(tid);
                return ThreadState::Waiting(
                    task,
                    PendingCall { kind: PendingKind::Forwarded { scatter, split }, ..call },
                );
            }
            // This call's mask unblocks a signal that is already pending here, which home does not know about.
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.delivery_mask = Some(mask);
            }
            return self.reply(
                tid,
                task,
                call.notification,
                NotificationReply::Return(RESTART_WITHOUT_HANDLER),
            );
        }
        match gathered {
            Ok(Plan { image, .. })
                if self.terms.allows_coming_home
                    && let Some(requirement) = home_requirement(call.nr, &image) =>
            {
                self.come_home_for_call(tid, task, call, requirement)
            }
            Ok(Plan { inexact: Some(inexact), .. }) if call.transferred == 0 && self.can_come_home(tid) => {
                self.request_come_home(inexact.describe(call.nr, &call.args));
                ThreadState::Waiting(task, PendingCall { kind: PendingKind::ComingHome, ..call })
            }
            Ok(Plan { scatter, split, .. }) if mask.is_none() && self.must_yield_to_signal(tid, &call) => {
                let restart_code = call.restart_code;
                let call = PendingCall { kind: PendingKind::Forwarded { scatter, split }, ..call };
                if call.is_unresolved {
                    self.request_call_outcome(tid);
                    return ThreadState::Waiting(task, call);
                }
                self.complete_call(tid, task, call, restart_code, FileClass::Other, &Bytes::new())
            }
            Ok(Plan { request, image, scatter, split, .. }) => {
                if let Some(reason) = self.prepare_proc_file(tid, call.nr, &image) {
                    return self.come_home_for_call(tid, task, call, (reason, libc::ENOENT));
                }
                let kind = if matches!(classify(call.nr, &call.args), Class::Special(Special::Mirror)) {
                    PendingKind::Mirrored
                } else {
                    PendingKind::Forwarded { scatter, split }
                };
                if let Some(thread) = self.threads.get_mut(&tid) {
                    thread.mask_in_call = mask;
                }
                let can_resume_at_home =
                    request.anchor.is_some() || !rest::has_pointer(call.nr.into(), &call.args);
                let issue = match call.remaining_timeout {
                    RemainingTimeout::AtHome if can_resume_at_home => Attempt::Resumed,
                    _ if call.is_restarted => Attempt::Retry,
                    _ => Attempt::First,
                };
                self.send_call(tid, request, image.into(), issue);
                ThreadState::Waiting(task, PendingCall { kind, is_unresolved: false, ..call })
            }
            Err(_) if let Some(page) = missing => self.wait_for_page(tid, task, call, page),
            Err(error) if error.is_forwarding_limit() && call.transferred == 0 => {
                let reason = name(call.nr);
                self.come_home_for_call(tid, task, call, (reason, error.errno()))
            }
            Err(error) => self.refuse(tid, task, call.notification, error),
        }
    }

    /// Returns whether a signal has arrived while the call waited for a page or for its previous piece. Home already has
    /// the acknowledgment and would let the call block. Pieces of a regular file never block and must not be cut short.
    fn must_yield_to_signal(&self, tid: u32, call: &PendingCall) -> bool {
        self.threads
            .get(&tid)
            .is_some_and(|thread| thread.was_woken && has_deliverable_signal(thread.outer_tid))
            && call.file != Some(FileClass::Regular)
            && !matches!(classify(call.nr, &call.args), Class::Special(Special::Mirror))
    }

    /// Requests a missing page and suspends the call until it has arrived.
    pub(super) fn wait_for_page(
        &mut self,
        tid: u32,
        task: Running,
        call: PendingCall,
        page: u64,
    ) -> ThreadState {
        let pid = self.threads.get(&tid).map_or(0, |thread| thread.pid);
        self.request_page(pid, page);
        ThreadState::Waiting(task, PendingCall { kind: PendingKind::Gathering(page), ..call })
    }

    fn refuse(&mut self, tid: u32, task: Running, notification: u64, error: GatherError) -> ThreadState {
        self.reply(tid, task, notification, NotificationReply::Return(-i64::from(error.errno())))
    }

    pub(super) fn send_call(&mut self, tid: u32, request: Request, image: Bytes, attempt: Attempt) {
        self.calls += 1;
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        thread.seq += 1;
        let seq = thread.seq;
        self.send(tid, FromBody::Call { seq, request, attempt }, image);
    }

    /// Retries a call that was waiting for a page.
    pub(super) fn retry_call(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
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
        self.set_state(tid, next);
    }

    /// Forces a restart of a call that a signal interrupted before its notification was read, regardless of
    /// `SA_RESTART`. Nothing was executed, and calls that never block must not fail with EINTR.
    pub(super) fn reissue_unread(&mut self, tid: u32, task: &Stopped) -> Result<(), TraceError> {
        let registers = task.registers()?;
        if !is_interrupted(&registers)
            || self.threads.get(&tid).is_none_or(|thread| thread.interrupted_at_home)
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

    /// Forwards an `execve`, which the deputy executes.
    pub(super) fn forward_exec(&mut self, tid: u32, task: Stopped, registers: &Registers) -> ThreadState {
        let Some(process) = self.process_of(tid) else { return ThreadState::Lost };
        let view = MemoryView::new(process);
        let nr = u32::try_from(registers.orig_rax).unwrap_or(u32::MAX);
        let gathered = gather(nr, &registers.arguments(), &view);
        let missing = view.missing_page();
        match gathered {
            Ok(plan) => {
                let Some(thread) = self.threads.get_mut(&tid) else { return ThreadState::Lost };
                thread.seq += 1;
                let (seq, request) = (thread.seq, plan.request);
                self.send(tid, FromBody::Exec { seq, request }, plan.image.into());
                trapped_state(task, TrapWait::Exec)
            }
            Err(_) if let Some(page) = missing => {
                let pid = self.threads.get(&tid).map_or(0, |thread| thread.pid);
                self.request_page(pid, page);
                trapped_state(task, TrapWait::ExecStrings(page))
            }
            Err(error) if error.is_forwarding_limit() => {
                self.come_home_for_trap(tid, task, registers, (name(nr), error.errno()))
            }
            Err(error) => skip_call(task, registers, -i64::from(error.errno())),
        }
    }

    pub(super) fn process_of(&self, tid: u32) -> Option<&BodyProcess> {
        self.processes.get(&self.threads.get(&tid)?.pid)
    }

    pub(super) fn set_state(&mut self, tid: u32, state: ThreadState) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.state = state;
        }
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
