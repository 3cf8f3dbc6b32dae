//! Emulation of an ignored SIGTRAP. Each of homing's own traps resets the handler to the default in the guest's kernel,
//! but keeps the flags and signal mask. The warden therefore remembers the action, and corrects what `sigaction` and a
//! capture report.

use machine::sys::seccomp::NotificationReply;
use migration::process::tracee::{Running, Stopped};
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
                // The thread stops after the call, before it can read the old action.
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

    /// Corrects the old action that the thread's `rt_sigaction` has just stored, if necessary. Called at every stop of
    /// a thread.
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

/// Returns the SIGTRAP action of an arriving process, if it ignores the signal.
pub(super) fn of(image: &ProcessImage) -> Option<SignalAction> {
    let action = image.actions.iter().find(|(signal, _)| *signal == libc::SIGTRAP);
    action.map(|(_, action)| *action).filter(is_ignored)
}

fn is_ignored(action: &SignalAction) -> bool {
    action.handler == IGNORE
}

const IGNORE: u64 = libc::SIG_IGN as u64;
