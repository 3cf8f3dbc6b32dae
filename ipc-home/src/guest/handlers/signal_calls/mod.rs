//! Handles `rt_sigaction` and `rt_sigprocmask`. The guest's kernel runs them, after they have been
//! [mirrored](crate::guest::signals::masks) at home. Also checks the calls that look for pending signals.

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::{ptrace, signal};
use migration::travel::image::SignalAction;
use syscalls::abi::low_i32;

use super::{Handler, Verdict};
use crate::guest::calls::arguments::read_words;
use crate::guest::calls::replies::{Reply, is_restart};
use crate::guest::memory::BodyMemory;
use crate::guest::signals::masks::{
    on_signal_discarded, request_pending_signals, signal_sets, sync_mask_to_home,
};
use crate::guest::tasks::bodies::{Bodies, wait_until_asleep};
use crate::guest::tasks::state::{CallWait, HandlerCallState, PendingCall};
use crate::protocol::FromBody;
use crate::syscall::marshal::Memory;
use crate::syscall::vocabulary::{Route, Special};

/// Sends the program's changes of signal actions and masks to its deputy, before the guest's kernel applies them.
#[derive(Debug, Default)]
pub(crate) struct SignalCallHandler;

/// The state of an `rt_sigprocmask` that waits until home has forwarded the signals that it unblocks.
#[derive(Debug)]
struct AwaitingSignals;

impl HandlerCallState for AwaitingSignals {
    fn only_awaits_signals(&self) -> bool {
        true
    }
}

impl Handler for SignalCallHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        match call.class {
            Route::Special(Special::SigAction) => Some(on_sigaction(bodies, call)),
            Route::Special(Special::SigMask) => Some(on_sigprocmask(bodies, call)),
            _ => asks_for_signal_at_guest(bodies, call)
                .then_some(Verdict::ComeHome("a blocked signal that is pending at its guest", libc::EINTR)),
        }
    }

    fn on_reply(&mut self, bodies: &mut Bodies, call: &mut PendingCall, reply: Reply<'_>) -> Option<Verdict> {
        call.handler_state::<AwaitingSignals>()?;
        if !is_restart(reply.result) {
            return Some(Verdict::RunLocally);
        }
        // A signal interrupted the check. It is queued now, but there may be more, so check again.
        request_pending_signals(bodies, call.tid);
        Some(Verdict::StayBlocked)
    }
}

/// Returns whether a call looks for a blocked signal that is pending here, where home would not find it. Home forwards
/// such a signal if only a running handler blocks it, or if the new mask is still on its way.
fn asks_for_signal_at_guest(bodies: &Bodies, call: &PendingCall) -> bool {
    let wanted = match i64::from(call.nr) {
        libc::SYS_rt_sigpending => Some([u64::MAX]),
        libc::SYS_rt_sigtimedwait => {
            bodies.memory_of(call.tid).and_then(|view| read_words(&view, call.args[0]))
        }
        _ => return false,
    };
    let (Some([wanted]), Some(thread)) = (wanted, bodies.threads.get(&call.tid)) else { return false };
    let local = signal_sets(thread.outer_tid);
    // Home may already have taken a signal for a call whose outcome is unknown.
    local.pending() & local.blocked & wanted != 0
        && !call.is_outcome_unknown
        && bodies.can_come_home(call.tid)
}

/// Mirrors an `rt_sigaction` at home, and lets the guest's kernel run it.
fn on_sigaction(bodies: &mut Bodies, call: &PendingCall) -> Verdict {
    let [signal, _, former_at, size, ..] = call.args;
    let action = send_action_home(bodies, call.tid, &call.args);
    if low_i32(signal) == libc::SIGTRAP
        && size == 8
        && let Some(thread) = bodies.threads.get_mut(&call.tid)
        && let Some(process) = bodies.processes.get_mut(&thread.pid)
    {
        if process.ignored_sigtrap.is_some() && former_at != 0 {
            // The thread stops after the call, before it can read the old action.
            if ptrace::interrupt(thread.outer_tid).is_err() {
                return Verdict::ThreadLost;
            }
            wait_until_asleep(thread.outer_tid);
            thread.signals.old_sigtrap_action_ptr = Some(RemoteAddr::new(former_at));
        }
        if let Some(action) = action {
            process.ignored_sigtrap = Some(action).filter(SignalAction::is_ignored);
        }
    }
    Verdict::RunLocally
}

/// Sends the new action home and returns it, if the call sets one.
fn send_action_home(bodies: &mut Bodies, tid: HomePid, args: &[u64; 6]) -> Option<SignalAction> {
    let is_valid = signal::is_catchable(low_i32(args[0])) && args[3] == 8;
    let process = bodies.process_of(tid).filter(|_| args[1] != 0 && is_valid)?;
    let mut raw = [0; 32];
    BodyMemory::new(process).read(RemoteAddr::new(args[1]), &mut raw).ok()?;
    let action = SignalAction::from_bytes(&raw);
    bodies.uplink.send(tid, FromBody::SignalAction(low_i32(args[0]), action));
    if action.is_ignored() {
        on_signal_discarded(bodies, tid, low_i32(args[0]));
    }
    Some(action)
}

/// Handles `rt_sigprocmask`. A mask that only blocks more is mirrored asynchronously. One that unblocks signals
/// waits until home has forwarded the pending ones.
fn on_sigprocmask(bodies: &mut Bodies, call: &mut PendingCall) -> Verdict {
    let [how, set, _, size, ..] = call.args;
    let Some(process) = bodies.process_of(call.tid) else { return Verdict::ThreadLost };
    let is_valid = (libc::SIG_BLOCK..=libc::SIG_SETMASK).contains(&low_i32(how)) && size == 8;
    if set == 0 || !is_valid {
        return Verdict::RunLocally;
    }
    let Some([given]) = read_words::<1>(&BodyMemory::new(process), set) else { return Verdict::RunLocally };
    let Some(thread) = bodies.threads.get(&call.tid) else { return Verdict::ThreadLost };
    let blocked = signal_sets(thread.outer_tid).blocked;
    let wanted = match low_i32(how) {
        libc::SIG_BLOCK => blocked | given,
        libc::SIG_UNBLOCK => blocked & !given,
        _ => given,
    };
    let sent = thread.signals.home_mask.unwrap_or(blocked) | thread.signals.blocked_at_home;
    if wanted == blocked && wanted == sent {
        return Verdict::RunLocally;
    }
    sync_mask_to_home(bodies, call.tid, wanted);
    if (blocked | sent) & !wanted == 0 {
        return Verdict::RunLocally;
    }
    request_pending_signals(bodies, call.tid);
    call.wait_state = CallWait::HeldByHandler(Box::new(AwaitingSignals));
    Verdict::StayBlocked
}
