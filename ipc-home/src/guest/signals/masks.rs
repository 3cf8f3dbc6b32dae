//! Signal masks and actions are set on the guest and mirrored at home, whose kernel decides how each signal is handled.
//!
//! Home does not know what a running handler blocks. Real-time signals that arrive faster than they are handled would
//! therefore pile up on the guest, where senders get no queue-full error and a migration has no space for them. Such a
//! signal is then *blocked at home*: it is added to the mask there until no instance is pending here. This delays no
//! handler, because the thread blocks that signal anyway whenever it runs while one is pending.

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, SignalSets};
use machine::sys::signal::{IGNORED_BY_DEFAULT, RT_SIGNALS, bit, in_set};

use crate::guest::tasks::bodies::Bodies;
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::Request;

/// Records that a signal from home was queued here, and blocks it at home if the real-time backlog is too long.
pub(crate) fn on_signal_queued(bodies: &mut Bodies, tid: HomePid, number: i32) {
    let Some(thread) = bodies.threads.get_mut(&tid).filter(|_| in_set(RT_SIGNALS, number)) else { return };
    thread.signals.pending_rt_count += 1;
    if thread.signals.pending_rt_count >= SIGNAL_BACKLOG_MAX {
        let mask = thread.signals.home_mask.unwrap_or_else(|| signal_sets(thread.outer_tid).blocked);
        let extra_blocked = thread.signals.blocked_at_home | bit(number);
        send_signal_mask(bodies, tid, mask, extra_blocked);
    }
}

/// Records that a queued signal has been delivered.
pub(crate) fn on_signal_delivered(bodies: &mut Bodies, tid: HomePid, number: i32) {
    if let Some(thread) = bodies.threads.get_mut(&tid).filter(|_| in_set(RT_SIGNALS, number)) {
        thread.signals.pending_rt_count = thread.signals.pending_rt_count.saturating_sub(1);
    }
}

/// Unblocks a signal at home after its pending instances were discarded by `SIG_IGN`, since no handler return will
/// do that.
pub(crate) fn on_signal_discarded(bodies: &mut Bodies, tid: HomePid, number: i32) {
    let Some(pid) = bodies.pid_of(tid).filter(|_| in_set(RT_SIGNALS, number)) else { return };
    let masks: Vec<_> = bodies
        .threads_of(pid)
        .filter_map(|(tid, thread)| Some((tid, thread.signals.home_mask?, thread.signals.blocked_at_home)))
        .collect();
    for (tid, mask, extra_blocked) in masks {
        send_signal_mask(bodies, tid, mask, extra_blocked & !bit(number));
    }
}

/// Sends a thread's new signal mask to its shadow thread. Returns true if it unblocks signals that home may have
/// pending.
pub(crate) fn sync_mask_to_home(bodies: &mut Bodies, tid: HomePid, mask: u64) -> bool {
    let Some(thread) = bodies.threads.get(&tid) else { return false };
    let mut extra_blocked = thread.signals.blocked_at_home;
    if extra_blocked != 0 {
        // In a multithreaded process, another thread may take a process-directed signal.
        let local = signal_sets(thread.outer_tid);
        extra_blocked &=
            if bodies.thread_count(thread.pid) == 1 { local.pending() } else { local.thread_pending };
    }
    send_signal_mask(bodies, tid, mask, extra_blocked)
}

/// Sends a thread's signal mask to home if it has changed. Returns true if it unblocks signals that home may have
/// pending.
fn send_signal_mask(bodies: &mut Bodies, tid: HomePid, mask: u64, extra_blocked: u64) -> bool {
    let Some(thread) = bodies.threads.get_mut(&tid) else { return false };
    let previous = thread.signals.home_mask.map(|sent| sent | thread.signals.blocked_at_home);
    let current = mask | extra_blocked;
    if thread.signals.blocked_at_home & !extra_blocked != 0 {
        thread.signals.pending_rt_count = 0;
    }
    (thread.signals.home_mask, thread.signals.blocked_at_home) = (Some(mask), extra_blocked);
    if previous != Some(current) {
        bodies.uplink.send(tid, FromBody::SignalMask(current));
    }
    previous.is_none_or(|previous| previous & !current != 0)
}

/// Makes home forward the thread's pending signals, by sending it a system call without effect. Home answers that call
/// with a restart code as long as it has a signal to forward first.
pub(crate) fn request_pending_signals(bodies: &mut Bodies, tid: HomePid) {
    let request = Request::without_pointers(libc::SYS_getppid, [0; 6]);
    bodies.send_call(tid, request, Bytes::new(), CallAttempt::First);
}

/// Returns whether the thread has a locally pending signal that `mask` does not block.
pub(crate) fn has_pending_signal(bodies: &Bodies, tid: HomePid, mask: u64) -> bool {
    bodies.threads.get(&tid).is_some_and(|thread| signal_sets(thread.outer_tid).pending() & !mask != 0)
}

/// Returns whether the thread has a pending signal that it does not block.
pub(crate) fn has_unblocked_signal(outer_tid: LocalPid) -> bool {
    signal_sets(outer_tid).has_deliverable()
}

/// Returns whether delivering the signal has no effect, because its action is `SIG_IGN` or its default is to be
/// ignored.
pub(crate) fn is_signal_ignored(sets: &SignalSets, number: i32) -> bool {
    in_set((IGNORED_BY_DEFAULT | sets.ignored) & !sets.caught, number)
}

/// Reads the signal state of a thread. It is empty if the thread has exited.
pub(crate) fn signal_sets(outer_tid: LocalPid) -> SignalSets {
    procfs::signals(outer_tid).unwrap_or_default()
}

/// Number of pending real-time signals per thread at which home starts to block them. Signals already in flight come on
/// top.
const SIGNAL_BACKLOG_MAX: usize = 64;
