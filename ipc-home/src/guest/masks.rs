//! Signal masks and actions are set on the guest and mirrored at home, whose kernel decides how each signal is handled.
//!
//! Home does not know what a running handler blocks. Real-time signals that arrive faster than they are handled would
//! therefore pile up on the guest, where senders get no queue-full error and a migration has no space for them. Such a
//! signal is then *blocked at home*: it is added to the mask there until no instance is pending here. This delays no
//! handler, because the thread blocks that signal anyway whenever it runs while one is pending.

use bytes::Bytes;
use machine::procfs::{self, SignalSets};
use machine::sys::seccomp::NotificationReply;
use machine::sys::signal::{REAL_TIME, bit, is_in};
use migration::process::tracee::Running;
use migration::travel::image::SignalAction;

use super::memory::MemoryView;
use super::state::{PendingCall, PendingKind, ThreadState};
use super::{Guest, low_i32};
use crate::protocol::{Attempt, FromBody};
use crate::syscall::marshal::{Memory, Request};

impl Guest {
    /// Returns the new action, if the call sets one.
    pub(super) fn mirror_action(&mut self, tid: u32, args: &[u64; 6]) -> Option<SignalAction> {
        let process = self.process_of(tid).filter(|_| args[1] != 0)?;
        let mut raw = [0; 32];
        MemoryView::new(process).read(args[1], &mut raw).ok()?;
        let action = SignalAction::from_bytes(&raw);
        self.send(tid, FromBody::SignalAction(low_i32(args[0]), action), Bytes::new());
        if action.handler == libc::SIG_IGN as u64 {
            self.on_signal_discarded(tid, low_i32(args[0]));
        }
        Some(action)
    }

    /// Records that a signal from home was queued here, and blocks it at home if the real-time backlog is too long.
    pub(super) fn on_signal_queued(&mut self, tid: u32, number: i32) {
        let Some(thread) = self.threads.get_mut(&tid).filter(|_| is_in(REAL_TIME, number)) else { return };
        thread.backlog += 1;
        if thread.backlog >= BACKLOG_MAX {
            let mask = thread.sent_mask.unwrap_or_else(|| signals(thread.outer_tid).blocked);
            let extra_blocked = thread.blocked_at_home | bit(number);
            self.send_mask(tid, mask, extra_blocked);
        }
    }

    /// Records that a queued signal has been delivered.
    pub(super) fn on_signal_delivered(&mut self, tid: u32, number: i32) {
        if let Some(thread) = self.threads.get_mut(&tid).filter(|_| is_in(REAL_TIME, number)) {
            thread.backlog = thread.backlog.saturating_sub(1);
        }
    }

    /// Unblocks a signal at home after its pending instances were discarded by `SIG_IGN`, since no handler return will
    /// do that.
    fn on_signal_discarded(&mut self, tid: u32, number: i32) {
        let Some(pid) = self.threads.get(&tid).filter(|_| is_in(REAL_TIME, number)).map(|thread| thread.pid)
        else {
            return;
        };
        let process_threads = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        let masks: Vec<_> = process_threads
            .filter_map(|(tid, thread)| Some((*tid, thread.sent_mask?, thread.blocked_at_home)))
            .collect();
        for (tid, mask, extra_blocked) in masks {
            self.send_mask(tid, mask, extra_blocked & !bit(number));
        }
    }

    /// Mirrors a thread's new signal mask. Returns true if it unblocks signals that home may have pending.
    pub(super) fn mirror_mask(&mut self, tid: u32, mask: u64) -> bool {
        let Some(thread) = self.threads.get(&tid) else { return false };
        let mut extra_blocked = thread.blocked_at_home;
        if extra_blocked != 0 {
            // In a multithreaded process, another thread may take a process-directed signal.
            let local = signals(thread.outer_tid);
            extra_blocked &=
                if self.thread_count(thread.pid) == 1 { local.pending() } else { local.thread_pending };
        }
        self.send_mask(tid, mask, extra_blocked)
    }

    /// Sends a thread's mask to home if it has changed. Returns the same as [`Guest::mirror_mask`].
    fn send_mask(&mut self, tid: u32, mask: u64, extra_blocked: u64) -> bool {
        let Some(thread) = self.threads.get_mut(&tid) else { return false };
        let (previous, current) =
            (thread.sent_mask.map(|sent| sent | thread.blocked_at_home), mask | extra_blocked);
        if thread.blocked_at_home & !extra_blocked != 0 {
            thread.backlog = 0;
        }
        (thread.sent_mask, thread.blocked_at_home) = (Some(mask), extra_blocked);
        if previous != Some(current) {
            self.send(tid, FromBody::SignalMask(current), Bytes::new());
        }
        previous.is_none_or(|previous| previous & !current != 0)
    }

    /// Handles `rt_sigprocmask`. A mask that only blocks more is mirrored asynchronously. One that unblocks signals
    /// waits until home has forwarded the pending ones.
    pub(super) fn change_mask(&mut self, tid: u32, task: Running, call: PendingCall) -> ThreadState {
        let id = call.notification;
        let [how, set, _, size, ..] = call.args;
        let Some(process) = self.process_of(tid) else { return ThreadState::Lost };
        let mut raw = [0; 8];
        let is_valid =
            (libc::SIG_BLOCK..=libc::SIG_SETMASK).contains(&low_i32(how)) && size == raw.len() as u64;
        if set == 0 || !is_valid || MemoryView::new(process).read(set, &mut raw).is_err() {
            return self.reply(tid, task, id, NotificationReply::Continue);
        }
        let Some(thread) = self.threads.get(&tid) else { return ThreadState::Lost };
        let blocked = signals(thread.outer_tid).blocked;
        let given = u64::from_le_bytes(raw);
        let wanted = match low_i32(how) {
            libc::SIG_BLOCK => blocked | given,
            libc::SIG_UNBLOCK => blocked & !given,
            _ => given,
        };
        let sent = thread.sent_mask.unwrap_or(blocked) | thread.blocked_at_home;
        if wanted == blocked && wanted == sent {
            return self.reply(tid, task, id, NotificationReply::Continue);
        }
        self.mirror_mask(tid, wanted);
        if (blocked | sent) & !wanted == 0 {
            return self.reply(tid, task, id, NotificationReply::Continue);
        }
        self.wait_for_pending_signals(tid, task, call)
    }

    pub(super) fn wait_for_pending_signals(
        &mut self,
        tid: u32,
        task: Running,
        call: PendingCall,
    ) -> ThreadState {
        self.request_pending_signals(tid);
        ThreadState::Waiting(task, PendingCall { kind: PendingKind::AwaitingSignals, ..call })
    }

    /// Makes home forward the thread's pending signals, by sending a harmless call. It returns a restart code as long
    /// as a signal precedes it.
    pub(super) fn request_pending_signals(&mut self, tid: u32) {
        self.send_call(tid, Request::plain(libc::SYS_getppid, [0; 6]), Bytes::new(), Attempt::First);
    }

    /// Returns whether the thread has a locally pending signal that `mask` does not block.
    pub(super) fn has_pending(&self, tid: u32, mask: u64) -> bool {
        self.threads.get(&tid).is_some_and(|thread| signals(thread.outer_tid).pending() & !mask != 0)
    }
}

/// Returns whether the thread has a pending signal that it does not block.
pub(super) fn has_deliverable_signal(outer_tid: u32) -> bool {
    signals(outer_tid).has_deliverable()
}

/// Reads the signal state of a thread. It is empty if the thread has exited.
fn signals(outer_tid: u32) -> SignalSets {
    procfs::signals(outer_tid).unwrap_or_default()
}

/// Number of pending real-time signals per thread at which home starts to block them. Signals already in flight come on
/// top.
const BACKLOG_MAX: usize = 64;
