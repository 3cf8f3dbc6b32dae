//! Shadow threads without work. They stay parked in a ptrace stop briefly, in case another call follows, and then idle
//! in pause(2).

use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::sys::ptrace::Resume;
use migration::process::tracee::Stopped;

use super::{Shadow, ShadowState};
use crate::deputy::Deputy;
use crate::deputy::state::Thread;

impl Deputy {
    /// Does periodic work: makes long-parked threads idle, expires calls and frees memory. Returns when to call it
    /// again.
    pub fn run_timers(&mut self, now: Instant) -> Option<Instant> {
        if self.is_recalled {
            return None;
        }
        let mut next = self.free_some(now).into_iter().chain(self.expire_calls(now)).min();
        let parked: Vec<_> = self
            .threads
            .iter()
            .filter(|(_, thread)| {
                matches!(thread.shadow.state, ShadowState::Parked(_)) && thread.signals.has_capacity()
            })
            .map(|(tid, thread)| (*tid, thread.shadow.parked_at + IDLE_AFTER))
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

    pub(super) fn make_idle(&mut self, tid: LocalPid) {
        let Some(mut thread) = self.threads.remove(&tid) else { return };
        if let ShadowState::Parked(task) = thread.shadow.take_state() {
            thread.shadow.state = thread.shadow.start_pause(task);
        }
        self.threads.insert(tid, thread);
    }
}

impl Shadow {
    pub(super) fn start_pause(&self, task: Stopped) -> ShadowState {
        let started = self.tracer.prepare_syscall(&task, libc::SYS_pause, [0; 6]);
        started
            .and_then(|()| task.set_mask(self.mask))
            .and_then(|()| task.resume(Resume::Cont, 0))
            .map_or(ShadowState::Lost, ShadowState::Idle)
    }
}

/// Resumes an idle thread, delivering `signal`, and interrupts it again if it has work queued.
pub(super) fn resume_idle(thread: &mut Thread, task: Stopped, signal: i32) -> ShadowState {
    match task.resume(Resume::Cont, signal) {
        Ok(task) => {
            thread.shadow.wake_requested = !thread.calls.queue.is_empty() && task.interrupt().is_ok();
            ShadowState::Idle(task)
        }
        Err(_) => ShadowState::Lost,
    }
}

/// Time after which a parked thread becomes idle. A parked thread starts its next call about 11 µs faster, but receives
/// no signals.
pub const IDLE_AFTER: Duration = Duration::from_millis(2);
