//! Signal masks and actions: set here, and mirrored at home, whose kernel chooses what becomes of a signal.

use bytes::Bytes;
use migration::process::tracee::Running;
use migration::procfs;
use migration::sys::seccomp::Answer;
use migration::travel::image::SignalAction;

use super::memory::View;
use super::state::{Kind, Standing, Waiting};
use super::{Guest, low_i32};
use crate::protocol::{FromBody, Issue};
use crate::syscall::marshal::{Memory, Request};

impl Guest {
    pub(super) fn mirror_action(&mut self, tid: u32, args: &[u64; 6]) {
        let Some(process) = self.process_of(tid) else { return };
        let mut raw = [0; 32];
        if args[1] != 0 && View::of(process).read(args[1], &mut raw).is_ok() {
            let action = SignalAction::from_bytes(&raw);
            self.send(tid, FromBody::Action(low_i32(args[0]), action), Bytes::new());
        }
    }

    /// A mask that only grows is mirrored on the way; one that lets signals in waits until home has said which.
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
        let outer = process.outer;
        let now = self.threads.get(&tid).map_or(0, |thread| thread.outer);
        let now = procfs::signal_set(&format!("{outer}/task/{now}"), "SigBlk").unwrap_or(0);
        let given = u64::from_le_bytes(raw);
        let wanted = match low_i32(how) {
            libc::SIG_BLOCK => now | given,
            libc::SIG_UNBLOCK => now & !given,
            _ => given,
        };
        let told = self.threads.get(&tid).and_then(|thread| thread.told_mask).unwrap_or(now);
        if wanted == now && wanted == told {
            return self.answer(tid, task, id, Answer::Continue);
        }
        self.tell_mask(tid, wanted);
        if (now | told) & !wanted == 0 {
            return self.answer(tid, task, id, Answer::Continue);
        }
        self.sync(tid, task, call)
    }

    pub(super) fn sync(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        self.ask_for_signals(tid);
        Standing::Waiting(task, Waiting { kind: Kind::Synced, ..call })
    }

    /// Any call will do: it ends with a restart code for as long as a signal comes before it.
    pub(super) fn ask_for_signals(&mut self, tid: u32) {
        self.ask(tid, Request::plain(libc::SYS_getppid, [0; 6]), Bytes::new(), Issue::First);
    }

    /// Whether a signal that this mask lets through waits for the thread here.
    pub(super) fn has_pending(&self, tid: u32, mask: u64) -> bool {
        self.threads
            .get(&tid)
            .is_some_and(|thread| pending(thread.outer).is_some_and(|(waiting, _)| waiting & !mask != 0))
    }
}

/// Whether a signal waits for a thread that does not block it.
pub(super) fn is_due_a_signal(outer: u32) -> bool {
    pending(outer).is_some_and(|(waiting, blocked)| waiting & !blocked != 0)
}

/// The signals that wait for a thread or its process, and those that it blocks.
fn pending(outer: u32) -> Option<(u64, u64)> {
    let status = procfs::text(format!("/proc/{outer}/status")).ok()?;
    let set = |key| u64::from_str_radix(procfs::parse_status(&status, key)?, 16).ok();
    Some((set("SigPnd")? | set("ShdPnd")?, set("SigBlk")?))
}
