//! Shadow threads without work. They stay parked in a ptrace stop briefly, in case another call follows, and then idle
//! in pause(2).

use std::time::Duration;

use machine::sys::ptrace::ResumeMode;
use migration::process::tracee::Stopped;

use super::{Shadow, ShadowState};
use crate::deputy::threads::Thread;

impl Shadow {
    /// Resumes a thread from its ptrace stop into pause(2), where it can receive signals.
    pub(super) fn make_idle(&mut self) {
        if let Ok(task) = self.take_parked() {
            self.state = self.enter_pause_syscall(task);
        }
    }

    /// Resumes a stopped thread into pause(2) with its body's signal mask, and returns its new state.
    pub(super) fn enter_pause_syscall(&self, task: Stopped) -> ShadowState {
        let started = self.tracer.prepare_syscall(&task, libc::SYS_pause, [0; 6]);
        started
            .and_then(|()| task.set_signal_mask(self.signal_mask))
            .and_then(|()| task.resume(ResumeMode::Cont, 0))
            .map_or(ShadowState::Lost, ShadowState::Idle)
    }
}

/// Resumes an idle thread, delivering `signal`, and interrupts it again if it has work queued.
pub(super) fn resume_idle(thread: &mut Thread, task: Stopped, signal: i32) -> ShadowState {
    let Ok(task) = task.resume(ResumeMode::Cont, signal) else { return ShadowState::Lost };
    thread.shadow.is_wake_requested = !thread.calls.queue.is_empty() && task.interrupt().is_ok();
    ShadowState::Idle(task)
}

/// How long a shadow thread without work stays in its ptrace stop before it sleeps in pause(2). From the stop it starts
/// its next call about 11 µs faster, but it receives no signals there.
pub const PARKED_TO_IDLE_DELAY: Duration = Duration::from_millis(2);
