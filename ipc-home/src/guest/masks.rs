//! Signal masks and actions are set on the guest and mirrored at home, whose kernel decides how each signal is handled.
//!
//! Home does not know what a running handler blocks. Real-time signals that arrive faster than they are handled would
//! therefore pile up on the guest, where senders get no queue-full error and a migration has no space for them. Such a
//! signal is then *blocked at home*: it is added to the mask there until no instance is pending here. This delays no
//! handler, because the thread blocks that signal anyway whenever it runs while one is pending.

use bytes::Bytes;
use migration::process::tracee::Running;
use migration::procfs::{self, Signals};
use migration::sys::seccomp::Answer;
use migration::sys::signal::{REAL_TIME, bit, is_in};
use migration::travel::image::SignalAction;

use super::memory::View;
use super::state::{Kind, Standing, Waiting};
use super::{Guest, low_i32};
use crate::protocol::{FromBody, Issue};
use crate::syscall::marshal::{Memory, Request};

impl Guest {
    /// Returns the new action, if the call sets one.
    pub(super) fn mirror_action(&mut self, tid: u32, args: &[u64; 6]) -> Option<SignalAction> {
        let process = self.process_of(tid).filter(|_| args[1] != 0)?;
        let mut raw = [0; 32];
        View::of(process).read(args[1], &mut raw).ok()?;
        let action = SignalAction::from_bytes(&raw);
        self.send(tid, FromBody::Action(low_i32(args[0]), action), Bytes::new());
        if action.handler == libc::SIG_IGN as u64 {
            self.was_discarded(tid, low_i32(args[0]));
        }
        Some(action)
    }

    /// Records that a signal from home was queued here, and blocks it at home if the real-time backlog is too long.
    pub(super) fn was_queued(&mut self, tid: u32, number: i32) {
        let Some(thread) = self.threads.get_mut(&tid).filter(|_| is_in(REAL_TIME, number)) else { return };
        thread.backlog += 1;
        if thread.backlog >= BACKLOG_MAX {
            let mask = thread.told_mask.unwrap_or_else(|| signals(thread.outer).blocked);
            let kept = thread.kept_at_home | bit(number);
            self.tell_mask(tid, mask, kept);
        }
    }

    /// Records that a queued signal has been delivered.
    pub(super) fn was_taken(&mut self, tid: u32, number: i32) {
        if let Some(thread) = self.threads.get_mut(&tid).filter(|_| is_in(REAL_TIME, number)) {
            thread.backlog = thread.backlog.saturating_sub(1);
        }
    }

    /// Unblocks a signal at home after its pending instances were discarded by `SIG_IGN`, since no handler return will
    /// do that.
    fn was_discarded(&mut self, tid: u32, number: i32) {
        let Some(pid) = self.threads.get(&tid).filter(|_| is_in(REAL_TIME, number)).map(|thread| thread.pid)
        else {
            return;
        };
        let own = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        let masks: Vec<_> =
            own.filter_map(|(tid, thread)| Some((*tid, thread.told_mask?, thread.kept_at_home))).collect();
        for (tid, mask, kept) in masks {
            self.tell_mask(tid, mask, kept & !bit(number));
        }
    }

    /// Mirrors a thread's new signal mask. Returns true if it unblocks signals that home may have pending.
    pub(super) fn mirror_mask(&mut self, tid: u32, mask: u64) -> bool {
        let Some(thread) = self.threads.get(&tid) else { return false };
        let mut kept = thread.kept_at_home;
        if kept != 0 {
            // In a multithreaded process, another thread may take a process-directed signal.
            let here = signals(thread.outer);
            kept &= if self.thread_count(thread.pid) == 1 { here.waiting() } else { here.for_thread };
        }
        self.tell_mask(tid, mask, kept)
    }

    /// Sends a thread's mask to home if it has changed. Returns the same as [`Guest::mirror_mask`].
    fn tell_mask(&mut self, tid: u32, mask: u64, kept: u64) -> bool {
        let Some(thread) = self.threads.get_mut(&tid) else { return false };
        let (former, present) = (thread.told_mask.map(|told| told | thread.kept_at_home), mask | kept);
        if thread.kept_at_home & !kept != 0 {
            thread.backlog = 0;
        }
        (thread.told_mask, thread.kept_at_home) = (Some(mask), kept);
        if former != Some(present) {
            self.send(tid, FromBody::Mask(present), Bytes::new());
        }
        former.is_none_or(|former| former & !present != 0)
    }

    /// Handles `rt_sigprocmask`. A mask that only blocks more is mirrored asynchronously. One that unblocks signals
    /// waits until home has forwarded the pending ones.
    pub(super) fn change_mask(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        let id = call.notification;
        let [how, set, _, size, ..] = call.args;
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let mut raw = [0; 8];
        let is_valid =
            (libc::SIG_BLOCK..=libc::SIG_SETMASK).contains(&low_i32(how)) && size == raw.len() as u64;
        if set == 0 || !is_valid || View::of(process).read(set, &mut raw).is_err() {
            return self.answer(tid, task, id, Answer::Continue);
        }
        let Some(thread) = self.threads.get(&tid) else { return Standing::Lost };
        let now = signals(thread.outer).blocked;
        let given = u64::from_le_bytes(raw);
        let wanted = match low_i32(how) {
            libc::SIG_BLOCK => now | given,
            libc::SIG_UNBLOCK => now & !given,
            _ => given,
        };
        let told = thread.told_mask.unwrap_or(now) | thread.kept_at_home;
        if wanted == now && wanted == told {
            return self.answer(tid, task, id, Answer::Continue);
        }
        self.mirror_mask(tid, wanted);
        if (now | told) & !wanted == 0 {
            return self.answer(tid, task, id, Answer::Continue);
        }
        self.sync(tid, task, call)
    }

    pub(super) fn sync(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        self.ask_for_signals(tid);
        Standing::Waiting(task, Waiting { kind: Kind::Synced, ..call })
    }

    /// Makes home forward the thread's pending signals, by sending a harmless call. It returns a restart code as long
    /// as a signal precedes it.
    pub(super) fn ask_for_signals(&mut self, tid: u32) {
        self.ask(tid, Request::plain(libc::SYS_getppid, [0; 6]), Bytes::new(), Issue::First);
    }

    /// Returns whether the thread has a locally pending signal that `mask` does not block.
    pub(super) fn has_pending(&self, tid: u32, mask: u64) -> bool {
        self.threads.get(&tid).is_some_and(|thread| signals(thread.outer).waiting() & !mask != 0)
    }
}

/// Returns whether the thread has a pending signal that it does not block.
pub(super) fn is_due_a_signal(outer: u32) -> bool {
    signals(outer).is_due()
}

/// Reads the signal state of a thread. It is empty if the thread has exited.
fn signals(outer: u32) -> Signals {
    procfs::signals(outer).unwrap_or_default()
}

/// Number of pending real-time signals per thread at which home starts to block them. Signals already in flight come on
/// top.
const BACKLOG_MAX: usize = 64;
