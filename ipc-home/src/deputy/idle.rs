//! Shadow threads without work. They stay parked in a ptrace stop briefly, in case another call follows, and then idle
//! in pause(2).

use std::time::{Duration, Instant};

use machine::sys::ptrace::Resume;
use migration::process::tracee::Stopped;

use super::Deputy;
use super::state::{ShadowState, Thread};

impl Deputy {
    /// Does periodic work: makes long-parked threads idle, expires calls and frees memory. Returns when to call it
    /// again.
    pub fn run_timers(&mut self, now: Instant) -> Option<Instant> {
        if self.recalled {
            return None;
        }
        let mut next = self.free_some(now).into_iter().chain(self.expire_calls(now)).min();
        let parked: Vec<_> = self
            .threads
            .iter()
            .filter(|(_, thread)| {
                matches!(thread.state, ShadowState::Parked(_)) && thread.can_forward_signals()
            })
            .map(|(tid, thread)| (*tid, thread.parked_at + IDLE_AFTER))
            .collect();
        for (tid, due) in parked {
            if due <= now {
                self.make_idle(tid);
            } else {
                next = Some(next.map_or(due, |earlier| earlier.min(due)));
            }
        }
        next
    }

    pub(super) fn make_idle(&mut self, tid: u32) {
        let Some(mut thread) = self.threads.remove(&tid) else { return };
        if let ShadowState::Parked(task) = std::mem::replace(&mut thread.state, ShadowState::Lost) {
            thread.state = self.start_pause(&thread, task);
        }
        self.threads.insert(tid, thread);
    }

    pub(super) fn start_pause(&self, thread: &Thread, task: Stopped) -> ShadowState {
        let started = self.prepare_syscall(&task, libc::SYS_pause, [0; 6]);
        started
            .and_then(|()| task.set_mask(thread.mask))
            .and_then(|()| task.resume(Resume::Cont, 0))
            .map_or(ShadowState::Lost, ShadowState::Idle)
    }
}

/// Resumes an idle thread, delivering `signal`, and interrupts it again if it has work queued.
pub(super) fn resume_idle(thread: &mut Thread, task: Stopped, signal: i32) -> ShadowState {
    match task.resume(Resume::Cont, signal) {
        Ok(task) => {
            thread.wake_requested = !thread.queue.is_empty() && task.interrupt().is_ok();
            ShadowState::Idle(task)
        }
        Err(_) => ShadowState::Lost,
    }
}

/// Time after which a parked thread becomes idle. A parked thread starts its next call about 11 µs faster, but receives
/// no signals.
pub const IDLE_AFTER: Duration = Duration::from_millis(2);
