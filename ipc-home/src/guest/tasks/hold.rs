//! Keeps a family from executing its own code once its copy of a mapped file may be out of date.
//!
//! A freeze cannot do that, because it must first wait for clones, mappings and signal deliveries, whose threads could then
//! read the file. A hold starts at once. Each thread completes its call as usual, but has a ptrace interrupt pending whenever it
//! returns to the program, and stays in that stop. The hold lasts as long as the family is at this guest, even if a migration fails.

use machine::pid::HomePid;
use machine::sys::ptrace::{self, ResumeMode};
use migration::process::tracee::Stopped;

use super::bodies::Bodies;
use super::state::{NextState, ThreadLost, ThreadState};

impl Bodies {
    /// Starts the hold.
    pub fn hold_threads(&mut self) {
        if std::mem::replace(&mut self.freeze.is_held, true) {
            return;
        }
        for (tid, thread) in &self.threads {
            if let ThreadState::Running(task) = &thread.state
                && self.must_hold(*tid)
            {
                // If the thread has died, its exit is reported separately.
                let _ = task.interrupt();
            }
        }
    }

    /// Returns whether this thread must stop before its next instruction. A clone or the delivery of a signal is completed
    /// first, and a `vfork` child runs until its exec, because the family could not be frozen otherwise.
    pub(crate) fn must_hold(&self, tid: HomePid) -> bool {
        self.freeze.is_held
            && self.process_of(tid).is_some_and(|process| !process.shares_parent_memory)
            && self.threads.get(&tid).is_some_and(|thread| {
                thread.pending_clone.is_none()
                    && thread.signals.mask_for_delivery.or(thread.signals.saved_mask).is_none()
            })
    }

    /// Resumes a stopped thread and delivers `signal` to it (0 for none).
    pub(super) fn resume_thread(&self, tid: HomePid, task: Stopped, signal: i32) -> NextState {
        if self.must_hold(tid) {
            ptrace::interrupt(task.tid()).map_err(|_| ThreadLost)?;
        }
        Ok(ThreadState::Running(task.resume(ResumeMode::Cont, signal)?))
    }
}
