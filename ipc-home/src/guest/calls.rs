//! Forwards system calls: copies their arguments from the body and sends them home.

use std::time::Instant;

use bytes::Bytes;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::sys::ptrace::{NO_CALL, RESTART_ALWAYS, RESTART_WITHOUT_HANDLER, Registers, Resume};
use migration::sys::seccomp::{Answer, Notification};
use migration::travel::image::Rest;

use super::answers::is_interrupted;
use super::arguments::{mask_argument, with_rest};
use super::homeward::need;
use super::masks::is_due_a_signal;
use super::memory::View;
use super::state::{BodyProcess, Kind, Standing, Trapped, Waiting};
use super::{Guest, running, waits};
use crate::protocol::{FromBody, Issue};
use crate::syscall::classify::{classify, is_unfiltered};
use crate::syscall::marshal::{GatherError, Plan, Request, gather, gather_piece};
use crate::syscall::vocabulary::{Class, Special};
use crate::syscall::{name, rest};

impl Guest {
    /// Handles the seccomp notification for a body thread's system call.
    pub fn notified(&mut self, notification: Notification) {
        let Some(&tid) = self.by_outer.get(&notification.tid) else {
            tracing::error!(tid = notification.tid, "seccomp notification from an unknown thread");
            return;
        };
        let Notification { id, nr, args, .. } = notification;
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if matches!(thread.standing, Standing::Stepping(..)) && i64::from(nr) == libc::SYS_clock_gettime {
            return self.read_clock_in_vdso(tid, notification);
        }
        let Standing::Running(task) = std::mem::replace(&mut thread.standing, Standing::Lost) else {
            tracing::error!(tid, nr, "seccomp notification from a thread that is not in the running state");
            return;
        };
        thread.mask_in_call = None;
        thread.interrupted_at_home = false;
        if self.freezing || std::mem::take(&mut thread.was_signalled) && is_due_a_signal(thread.outer) {
            // Restart the call. Either the thread is being frozen, and the call is reissued wherever the family
            // resumes, or a handler must run first: home already has the acknowledgment of that signal and would not
            // interrupt the call for it.
            let next = self.answer(tid, task, id, Answer::Return(RESTART_ALWAYS));
            return self.stand(tid, next);
        }
        let again = thread.again.take_if(|again| again.nr == nr && again.args == args);
        let is_again = again.is_some_and(|again| again.is_begun);
        let (rest, moved) = again.map_or((Rest::Whole, 0), |again| (again.rest, again.moved));
        let kind = Kind::Gathering(0);
        let is_open = again.is_some_and(|again| again.is_open);
        let call = Waiting {
            notification: id,
            nr,
            args,
            kind,
            began: Instant::now(),
            file: None,
            is_again,
            is_open,
            rest,
            moved,
        };
        let next = self.dispatch(tid, task, call);
        self.stand(tid, next);
    }

    /// Dispatches a call according to its class.
    fn dispatch(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        let Waiting { notification: id, nr, args, .. } = call;
        if self.has_crashed(tid) {
            return Standing::Waiting(task, Waiting { kind: Kind::Homeward, ..call });
        }
        let earlier = if self.terms.supplements { None } else { syscalls::earlier::class(nr, &args) };
        let earlier =
            earlier.or_else(|| syscalls::earlier::ioctl_class(nr, &args).filter(|_| !self.terms.more_ioctls));
        match earlier.unwrap_or_else(|| classify(nr, &args)) {
            Class::Refuse(errno) => self.answer(tid, task, id, Answer::Return(-i64::from(errno))),
            Class::ComesHome(errno) => self.call_at_home(tid, task, call, (name(nr), errno)),
            Class::Local => self.answer(tid, task, id, Answer::Continue),
            Class::Special(Special::SigAction) => self.change_action(tid, task, &call),
            Class::Special(Special::Clock) => self.read_clock(tid, task, call),
            Class::Special(Special::Exchange) => self.copy_between(tid, task, call),
            Class::Special(Special::Lock) => self.lock_memory(tid, task, call),
            Class::Special(Special::SigMask) => self.change_mask(tid, task, call),
            Class::Special(Special::Mremap) if self.touches_home(tid, args[0], args[1]) => {
                self.call_at_home(tid, task, call, ("mremap of a file mapping", libc::ENOMEM))
            }
            Class::Special(Special::Mremap) => self.remap(tid, task, &call),
            _ => self.route(tid, task, call),
        }
    }

    /// Sends a call home. For a split call, sends the piece that follows the bytes already transferred.
    pub(super) fn forward(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let view = View::of(process);
        let gathered = gather_piece(call.nr, &with_rest(call.nr, call.args, call.rest), call.moved, &view);
        let missing = view.missing();
        let mask = mask_argument(call.nr, &call.args, &view);
        if let Some(mask) = mask
            && self.has_pending(tid, mask)
        {
            if let (true, Ok(Plan { scatter, split, .. })) = (call.is_open, gathered) {
                // Home may already have a result for the call, which takes precedence over the signal.
                self.ask_to_settle(tid);
                return Standing::Waiting(task, Waiting { kind: Kind::Forwarded { scatter, split }, ..call });
            }
            // This call's mask unblocks a signal that is already pending here, which home does not know about.
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.deliver_under = Some(mask);
            }
            return self.answer(tid, task, call.notification, Answer::Return(RESTART_WITHOUT_HANDLER));
        }
        match gathered {
            Ok(Plan { image, .. })
                if self.terms.takes_back
                    && let Some(need) = need(call.nr, &image) =>
            {
                self.call_at_home(tid, task, call, need)
            }
            Ok(Plan { inexact: Some(inexact), .. }) if call.moved == 0 && self.can_come_home(tid) => {
                self.ask_for_home(inexact.describe(call.nr, &call.args));
                Standing::Waiting(task, Waiting { kind: Kind::Homeward, ..call })
            }

            Ok(Plan { request, image, scatter, split, .. }) => {
                if let Some(what) = self.prepare_proc_file(tid, call.nr, &image) {
                    return self.call_at_home(tid, task, call, (what, libc::ENOENT));
                }
                let kind = if matches!(classify(call.nr, &call.args), Class::Special(Special::Mirror)) {
                    Kind::Mirrored
                } else {
                    Kind::Forwarded { scatter, split }
                };
                if let Some(thread) = self.threads.get_mut(&tid) {
                    thread.mask_in_call = mask;
                }
                let goes_on_at_home =
                    request.anchor.is_some() || !rest::has_pointer(call.nr.into(), &call.args);
                let issue = match call.rest {
                    Rest::AtHome if goes_on_at_home => Issue::Resumed,
                    _ if call.is_again => Issue::Again,
                    _ => Issue::First,
                };
                self.ask(tid, request, image.into(), issue);
                Standing::Waiting(task, Waiting { kind, is_open: false, ..call })
            }
            Err(_) if let Some(page) = missing => self.wait_for_page(tid, task, call, page),
            Err(error) if error.is_ours() && call.moved == 0 => {
                let what = name(call.nr);
                self.call_at_home(tid, task, call, (what, error.errno()))
            }
            Err(error) => self.refuse(tid, task, call.notification, error),
        }
    }

    /// Requests a missing page and suspends the call until it has arrived.
    pub(super) fn wait_for_page(&mut self, tid: u32, task: Running, call: Waiting, page: u64) -> Standing {
        let pid = self.threads.get(&tid).map_or(0, |thread| thread.pid);
        self.missing(pid, page);
        Standing::Waiting(task, Waiting { kind: Kind::Gathering(page), ..call })
    }

    fn refuse(&mut self, tid: u32, task: Running, notification: u64, error: GatherError) -> Standing {
        self.answer(tid, task, notification, Answer::Return(-i64::from(error.errno())))
    }

    pub(super) fn ask(&mut self, tid: u32, request: Request, image: Bytes, issue: Issue) {
        self.calls += 1;
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        thread.seq += 1;
        let seq = thread.seq;
        self.send(tid, FromBody::Call { seq, request, issue }, image);
    }

    /// Retries a call that was waiting for a page.
    pub(super) fn again(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.standing, Standing::Lost) {
            Standing::Waiting(task, call) => self.dispatch(tid, task, call),
            Standing::Trapped(task, Trapped::ExecStrings(_)) => match task.registers() {
                Ok(registers) => self.execute(tid, task, &registers),
                Err(_) => Standing::Lost,
            },
            Standing::Trapped(task, Trapped::Unsettled(signal, _)) => self.settle(tid, task, signal),
            other => other,
        };
        self.stand(tid, next);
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
    pub(super) fn execute(&mut self, tid: u32, task: Stopped, registers: &Registers) -> Standing {
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let view = View::of(process);
        let nr = u32::try_from(registers.orig_rax).unwrap_or(u32::MAX);
        let gathered = gather(nr, &registers.arguments(), &view);
        let missing = view.missing();
        match gathered {
            Ok(plan) => {
                let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
                thread.seq += 1;
                let (seq, request) = (thread.seq, plan.request);
                self.send(tid, FromBody::Exec { seq, request }, plan.image.into());
                waits(task, Trapped::Exec)
            }
            Err(_) if let Some(page) = missing => {
                let pid = self.threads.get(&tid).map_or(0, |thread| thread.pid);
                self.missing(pid, page);
                waits(task, Trapped::ExecStrings(page))
            }
            Err(error) if error.is_ours() => {
                self.trap_at_home(tid, task, registers, (name(nr), error.errno()))
            }
            Err(error) => skip(task, registers, -i64::from(error.errno())),
        }
    }

    pub(super) fn process_of(&self, tid: u32) -> Option<&BodyProcess> {
        self.processes.get(&self.threads.get(&tid)?.pid)
    }

    pub(super) fn stand(&mut self, tid: u32, standing: Standing) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.standing = standing;
        }
    }
}

/// Skips the call of a thread in a seccomp stop and resumes the thread with `result`.
pub(super) fn skip(task: Stopped, registers: &Registers, result: i64) -> Standing {
    let after = Registers { rax: result.cast_unsigned(), orig_rax: NO_CALL, ..*registers };
    if task.set_registers(&after).is_err() {
        return Standing::Lost;
    }
    running(task.resume(Resume::Cont, 0))
}

/// Rewinds a thread in a seccomp stop to its `syscall` instruction.
pub(super) fn before_call(task: Stopped, registers: &Registers) -> Result<Stopped, TraceError> {
    let rip = registers.rip - SYSCALL_BYTES;
    task.set_registers(&Registers { rip, rax: registers.orig_rax, orig_rax: NO_CALL, ..*registers })?;
    Ok(task)
}

/// Length of the `syscall` instruction.
pub(super) const SYSCALL_BYTES: u64 = 2;
