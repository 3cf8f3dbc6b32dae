//! An ignored SIGTRAP. Each of homing's own traps resets its handler to the default in the guest's kernel, and keeps its flags and mask.
//! So the warden remembers the action, and corrects what `sigaction` and a capture report.

use migration::process::tracee::{Running, Stopped};
use migration::sys::seccomp::NotificationReply;
use migration::travel::image::{ProcessImage, SignalAction};

use super::memory::MemoryView;
use super::replies::wait_until_asleep;
use super::state::{PendingCall, ThreadState};
use super::{Guest, low_i32};
use crate::syscall::marshal::Memory;

impl Guest {
    /// Mirrors an `rt_sigaction` at home, and lets the guest's kernel run it.
    pub(super) fn change_action(&mut self, tid: u32, task: Running, call: &PendingCall) -> ThreadState {
        let [signal, _, former_at, size, ..] = call.args;
        let action = self.mirror_action(tid, &call.args);
        if low_i32(signal) == libc::SIGTRAP
            && size == 8
            && let Some(thread) = self.threads.get_mut(&tid)
            && let Some(process) = self.processes.get_mut(&thread.pid)
        {
            if process.ignored_trap.is_some() && former_at != 0 {
                // It stops behind the call, before it can read the former action.
                if task.interrupt().is_err() {
                    return ThreadState::Lost;
                }
                wait_until_asleep(task.tid());
                thread.former_trap_at = Some(former_at);
            }
            if let Some(action) = action {
                process.ignored_trap = Some(action).filter(is_ignored);
            }
        }
        self.reply(tid, task, call.notification, NotificationReply::Continue)
    }

    /// At any stop of a thread: corrects the former action that its `rt_sigaction` has just stored, if one is due.
    pub(super) fn correct_former_trap(&mut self, tid: u32, task: &Stopped) {
        let Some(at) = self.threads.get_mut(&tid).and_then(|thread| thread.former_trap_at.take()) else {
            return;
        };
        if let Some(process) = self.process_of(tid)
            && task.registers().is_ok_and(|registers| registers.rax == 0)
        {
            // Another thread may have unmapped it since.
            let _ = MemoryView::new(process).write(at, &IGNORE.to_le_bytes());
        }
    }

    /// Adds an ignored SIGTRAP to the captured actions of a process.
    pub(super) fn add_ignored_trap(&self, image: &mut ProcessImage) {
        if let Some(action) = self.processes.get(&image.pid).and_then(|process| process.ignored_trap) {
            image.actions.retain(|(signal, _)| *signal != libc::SIGTRAP);
            image.actions.push((libc::SIGTRAP, action));
        }
    }
}

/// The action for SIGTRAP with which a process arrives, if it ignores the signal.
pub(super) fn of(image: &ProcessImage) -> Option<SignalAction> {
    let action = image.actions.iter().find(|(signal, _)| *signal == libc::SIGTRAP);
    action.map(|(_, action)| *action).filter(is_ignored)
}

fn is_ignored(action: &SignalAction) -> bool {
    action.handler == IGNORE
}

const IGNORE: u64 = libc::SIG_IGN as u64;
