//! The pipeline of a trapped system call. It is classified once and offered to the [handlers](crate::guest::handlers). If none
//! takes it, its arguments are copied from the body and sent home.

pub(super) mod arguments;
pub(super) mod come_home;
pub(super) mod open_calls;
pub(super) mod replies;
pub(super) mod trap;

use std::time::Instant;

use file_cache::Call;
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR};
use machine::sys::seccomp::{Notification, NotificationReply};
use migration::process::short_count::{ShortCount, repeat_call};
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::RemainingTimeout;

use self::arguments::{signal_mask_argument, with_remaining_timeout};
use self::come_home::{come_home_for_call, come_home_for_trap, reason_to_come_home};
use self::open_calls::request_call_outcome;
use self::replies::{Reply, is_call_interrupted};
use self::trap::Trap;
use crate::guest::GuestFamily;
use crate::guest::handlers::empty_polls::sleeps;
use crate::guest::handlers::futex::alias;
use crate::guest::handlers::{Verdict, answer_vdso_clock_call};
use crate::guest::home_shared::calls::{
    self as home_shared_calls, HomeSharedUse, classify_for_thread, come_home_for_argument,
};
use crate::guest::home_shared::is_home_shared_page;
use crate::guest::memory::request_page;
use crate::guest::signals::masks::{has_pending_signal, has_unblocked_signal};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{CallWait, NextState, PendingCall, StopWait, ThreadLost, ThreadState};
use crate::guest::tasks::thread::Thread;
use crate::protocol::{CallAttempt, FileClass, FromBody};
use crate::syscall::classify::is_allowed_by_seccomp;
use crate::syscall::marshal::{GatheredCall, gather, gather_classified, read_string};
use crate::syscall::vocabulary::{Route, Special};
use crate::syscall::{name, timeouts};

impl GuestFamily {
    /// Handles the seccomp notification for a body thread's system call.
    pub fn on_seccomp_notification(&mut self, notification: Notification) {
        let Some(&tid) = self.bodies.home_tids.get(&notification.tid) else {
            // A notification can wait in the warden's queue while its thread is killed.
            tracing::debug!(tid = %notification.tid, "seccomp notification from a thread that has exited");
            return;
        };
        let Notification { id, nr, args, .. } = notification;
        let aliased_nr = alias::real_nr(nr.into());
        let nr = aliased_nr.unwrap_or(nr);
        let class = classify_for_thread(&self.bodies, tid, nr, &args);
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        if matches!(thread.state, ThreadState::LeavingVdso(..)) && i64::from(nr) == libc::SYS_clock_gettime {
            return answer_vdso_clock_call(&self.bodies, tid, notification);
        }
        let ThreadState::Running(task) = thread.take_state() else {
            tracing::error!(?tid, nr, "seccomp notification from a thread that is not in the running state");
            return;
        };
        thread.signals.mask_in_call = None;
        thread.interrupted_at_home = false;
        // The guest's kernel cannot execute an alias, which matters if the futex has been unmapped since its stop.
        let must_restart = self.bodies.freeze.is_active
            || aliased_nr.is_some() && class == Route::Local
            || std::mem::take(&mut thread.signals.was_signalled) && has_unblocked_signal(thread.outer_tid);
        let mut call = PendingCall {
            pid: thread.pid,
            tid,
            notification_id: id,
            nr,
            args,
            class,
            decoded: Call::default(),
            wants: None,
            wait_state: CallWait::Dispatching,
            started_at: Instant::now(),
            file: None,
            is_restarted: false,
            is_outcome_unknown: false,
            restart_code: ERESTARTNOINTR,
            remaining_timeout: RemainingTimeout::Unchanged,
            transferred: 0,
            has_lost_descriptor: false,
        };
        if must_restart {
            // Either the thread is being frozen, and the call is reissued wherever the family resumes, or a handler
            // must run first: home already has the acknowledgment of that signal and would not interrupt the call for
            // it.
            let next = self.bodies.return_from_call(task, &call, ERESTARTNOINTR);
            return self.bodies.set_state(tid, next);
        }
        if let Some(earlier) = thread.interrupted_call.take_if(|call| call.nr == nr && call.args == args) {
            (call.is_restarted, call.is_outcome_unknown) = (earlier.has_started, earlier.is_outcome_unknown);
            (call.remaining_timeout, call.transferred) = (earlier.remaining_timeout, earlier.transfer.bytes);
            call.file = earlier.transfer.is_regular_file.then_some(FileClass::Regular);
            (call.restart_code, call.has_lost_descriptor) =
                (earlier.restart_code, earlier.transfer.has_lost_descriptor);
        }
        let next = self.dispatch(task, call);
        self.bodies.set_state(tid, next);
    }

    /// Answers a system call that the system call table alone decides, and passes any other to the handlers.
    fn dispatch(&mut self, task: Running, mut call: PendingCall) -> NextState {
        if self.signals.crashes.by_pid.contains_key(&call.pid) {
            return call.keep_waiting(task, CallWait::ComingHome);
        }
        if HomeSharedUse::of_call(&self.bodies, call.tid, call.nr, &call.args) == HomeSharedUse::NeedsHome {
            return come_home_for_argument(&mut self.bodies, task, call);
        }
        let verdict = match call.class {
            Route::Refuse(errno) => Verdict::Return(-i64::from(errno)),
            Route::ComesHome(errno) => Verdict::ComeHome(name(call.nr), errno),
            Route::Local => Verdict::RunLocally,
            Route::Home | Route::Special(_) => {
                // Only the file cache needs paths.
                let memory =
                    self.bodies.memory_of(call.tid).filter(|_| self.bodies.uplink.descriptors.uses_cache());
                call.decoded = Call::decode(call.nr, &call.args, |address, limit| {
                    read_string(memory.as_ref()?, RemoteAddr::new(address), limit).ok()?
                });
                Verdict::Redispatch
            }
        };
        self.apply_verdict(task, call, verdict)
    }

    /// Carries out a handler's verdict for a call, and returns the new state of the call's thread.
    pub(crate) fn apply_verdict(
        &mut self,
        task: Running,
        mut call: PendingCall,
        verdict: Verdict,
    ) -> NextState {
        let bodies = &mut self.bodies;
        match verdict {
            Verdict::Redispatch => {
                let verdict = self.handlers.all().find_map(|handler| handler.on_call(bodies, &mut call));
                match verdict {
                    Some(verdict) => self.apply_verdict(task, call, verdict),
                    None => self.forward(task, call),
                }
            }
            Verdict::Return(result) => {
                self.handlers.empty_polls.on_result(call.tid, result);
                bodies.return_from_call(task, &call, result)
            }
            Verdict::RunLocally => bodies.respond_to_call(task, &call, NotificationReply::Continue),
            Verdict::StayBlocked => Ok(ThreadState::Waiting(task, call)),
            Verdict::FetchPage(page) if is_home_shared_page(bodies, call.pid, page) => {
                come_home_for_argument(bodies, task, call)
            }
            Verdict::FetchPage(page) => {
                request_page(bodies, call.pid, page);
                call.keep_waiting(task, CallWait::AwaitingPage(page))
            }
            Verdict::ComeHome(reason, errno) => come_home_for_call(bodies, task, call, (reason, errno)),
            Verdict::ThreadLost => Err(ThreadLost),
        }
    }

    /// Passes a system call that a handler has kept waiting to the handlers again.
    pub(crate) fn redispatch_held_call(&mut self, tid: HomePid) {
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let next = match thread.take_state() {
            ThreadState::Waiting(task, call) => self.apply_verdict(task, call, Verdict::Redispatch),
            other => Ok(other),
        };
        self.bodies.set_state(tid, next);
    }

    /// Sends a call home. Of a large read or write, it sends the piece that follows the bytes already transferred.
    pub(crate) fn forward(&mut self, task: Running, call: PendingCall) -> NextState {
        let (bodies, tid) = (&mut self.bodies, call.tid);
        let view = bodies.memory_of(tid).ok_or(ThreadLost)?;
        let args = with_remaining_timeout(call.nr, call.args, call.remaining_timeout);
        let gathered = gather_classified(call.class, call.nr, &args, call.transferred, &view);
        let missing = view.missing_page();
        let mask = signal_mask_argument(call.nr, &call.args, &view);
        if view.has_touched_home_shared() {
            return come_home_for_argument(bodies, task, call);
        }
        if mask.is_some_and(|mask| has_pending_signal(bodies, tid, mask)) {
            if let (true, Ok(GatheredCall { scatter, split, .. })) = (call.is_outcome_unknown, gathered) {
                // Home may already have a result for the call, which takes precedence over the signal.
                request_call_outcome(bodies, tid);
                return call.keep_waiting(task, CallWait::Forwarded { scatter, split });
            }
            // This call's mask unblocks a signal that is already pending here, which home does not know about.
            bodies.thread_mut(tid)?.signals.mask_for_delivery = mask;
            return bodies.return_from_call(task, &call, ERESTARTNOHAND);
        }
        let GatheredCall { request, input: mut image, scatter, split, deviation } = match gathered {
            Ok(plan) => plan,
            Err(_) if let Some(page) = missing => {
                return self.apply_verdict(task, call, Verdict::FetchPage(page));
            }
            Err(_) if call.transferred > 0 => {
                return bodies.return_from_call(task, &call, call.transferred.cast_signed());
            }
            Err(error) if error.is_forwarding_limit() => {
                let requirement = (name(call.nr), error.errno());
                return come_home_for_call(bodies, task, call, requirement);
            }
            Err(error) => return bodies.return_from_call(task, &call, -i64::from(error.errno())),
        };
        if bodies.permissions.allows_coming_home
            && let Some(requirement) = reason_to_come_home(call.nr, &image)
        {
            return come_home_for_call(bodies, task, call, requirement);
        }
        if let Some(deviation) = deviation.filter(|_| call.transferred == 0 && bodies.can_come_home(tid)) {
            bodies.uplink.request_come_home(deviation.describe(call.nr, &call.args));
            return call.keep_waiting(task, CallWait::ComingHome);
        }
        let forwarded = CallWait::Forwarded { scatter, split };
        if call.is_cut_off() || mask.is_none() && must_yield_to_signal(bodies, &call) {
            if call.is_outcome_unknown {
                request_call_outcome(bodies, tid);
                return call.keep_waiting(task, forwarded);
            }
            let reply = Reply::without_outputs(call.restart_code);
            return self.complete_call(task, PendingCall { wait_state: forwarded, ..call }, reply);
        }
        let verdict = self.handlers.all().find_map(|handler| handler.before_forward(bodies, &call, &image));
        if let Some(verdict) = verdict {
            return self.apply_verdict(task, call, verdict);
        }
        let runs_locally_too = call.class == Route::Special(Special::OnGuestAndHome);
        let kind = if runs_locally_too { CallWait::RunAtHomeThenLocally } else { forwarded };
        bodies.thread_mut(tid)?.signals.mask_in_call = mask;
        let can_resume_at_home = request.restart_buffer.is_some()
            || !timeouts::restart_block_has_pointer(call.nr.into(), &call.args);
        let attempt = match call.remaining_timeout {
            RemainingTimeout::InRestartBlock if can_resume_at_home => CallAttempt::RestartBlock,
            _ if call.is_restarted => CallAttempt::Retry,
            _ => CallAttempt::First,
        };
        self.handlers.convert_futex_timeout(&call, &mut image);
        let (seq, wants) = (bodies.next_seq(tid)?, call.wants.filter(|_| call.is_new()));
        let message = FromBody::Call { seq, request, attempt, wants };
        bodies.uplink.forward(call.as_thread_call(), message, image.into(), Instant::now());
        Ok(ThreadState::Waiting(task, PendingCall { wait_state: kind, is_outcome_unknown: false, ..call }))
    }

    /// Retries the call of a thread that was waiting for a page from home.
    pub(crate) fn retry_call(&mut self, tid: HomePid) -> NextState {
        match self.bodies.thread_mut(tid)?.take_state() {
            ThreadState::Waiting(task, call) => self.dispatch(task, call),
            ThreadState::Trapped(task, StopWait::ExecArgsPage(_)) => {
                forward_exec(&mut self.bodies, Trap::new(tid, task)?)
            }
            ThreadState::Trapped(task, StopWait::OutputPage(signal, _)) => {
                self.signals.resolve_call_then_signal(&mut self.bodies, tid, task, signal)
            }
            other => Ok(other),
        }
    }
}

/// Forwards an `execve`, which the deputy executes.
pub(crate) fn forward_exec(bodies: &mut Bodies, trap: Trap) -> NextState {
    let tid = trap.tid;
    let view = bodies.memory_of(tid).ok_or(ThreadLost)?;
    let nr = u32::try_from(trap.registers.orig_rax).unwrap_or(u32::MAX);
    match (gather(nr, &trap.registers.arguments(), &view), view.missing_page()) {
        _ if view.has_touched_home_shared() => home_shared_calls::come_home(bodies, trap),
        (Ok(GatheredCall { request, input, .. }), _) => {
            let seq = bodies.next_seq(tid)?;
            bodies.uplink.send_with_tail(tid, FromBody::Exec { seq, request }, input.into());
            trap.wait_for(StopWait::ExecReply)
        }
        (Err(_), Some(page)) => {
            let pid = bodies.pid_of(tid).ok_or(ThreadLost)?;
            request_page(bodies, pid, page);
            trap.wait_for(StopWait::ExecArgsPage(page))
        }
        (Err(error), None) if error.is_forwarding_limit() => {
            come_home_for_trap(bodies, trap, (name(nr), error.errno()))
        }
        (Err(error), None) => trap.skip_call(-i64::from(error.errno())),
    }
}

/// Returns whether a signal must interrupt a call before it is sent home, having arrived while the call waited for a
/// page or between two pieces of a large read or write. Home considers that signal delivered and would let the call
/// block. I/O on a regular file never blocks and must not be cut short.
pub(crate) fn must_yield_to_signal(bodies: &Bodies, call: &PendingCall) -> bool {
    bodies.threads.get(&call.tid).is_some_and(Thread::is_woken_by_signal)
        && call.file != Some(FileClass::Regular)
        && call.class != Route::Special(Special::OnGuestAndHome)
}

/// Forces a restart of a call that a signal interrupted before its notification was read, regardless of
/// `SA_RESTART`. Nothing was executed, and calls that never block must not fail with EINTR. A futex call also gets
/// its real number back, and a local sleep or a `getrandom` that the warden's own stop has cut short is repeated.
pub(crate) fn restart_unread_call(
    bodies: &Bodies,
    tid: HomePid,
    task: &Stopped,
    is_own_stop: bool,
) -> Result<(), TraceError> {
    let registers = task.registers()?;
    let mut adjusted = sleeps::without_restart_block(alias::without_alias(bodies, tid, registers));
    if is_call_interrupted(&registers)
        && bodies.threads.get(&tid).is_some_and(|thread| !thread.interrupted_at_home)
        && u32::try_from(registers.orig_rax)
            .is_ok_and(|nr| !is_allowed_by_seccomp(nr, &registers.arguments()))
    {
        adjusted.rax = ERESTARTNOINTR.cast_unsigned();
    }
    // This is the only transfer that the guest's kernel executes.
    if registers.orig_rax.cast_signed() == libc::SYS_getrandom
        && is_own_stop
        && ShortCount::detect(task.tid(), &registers).is_some()
    {
        adjusted = repeat_call(adjusted);
    }
    if (adjusted.rax, adjusted.orig_rax) != (registers.rax, registers.orig_rax) {
        task.set_registers(&adjusted)?;
    }
    Ok(())
}
