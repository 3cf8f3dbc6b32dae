//! Enforces the original [deadline](migration::process::deadline) of shadow thread calls whose timeout the kernel has
//! restarted.

use std::time::{Duration, Instant};

use machine::procfs;
use migration::process::deadline::{Deadline, is_interruption};
use migration::travel::image::ProcessImage;

use super::Deputy;
use super::state::ShadowState;
use super::work::Call;

impl Call {
    /// Records the deadline of an interrupted call that will be restarted.
    pub(super) fn record_deadline(&mut self, pid: u32) {
        if let (None, Some(placed)) = (self.deadline, &self.placed) {
            self.deadline =
                Deadline::for_call(pid, (self.nr.into(), &placed.args), || Some(self.started_at.elapsed()));
        }
    }

    /// Returns the call's timeout result if it was interrupted because its deadline passed, and otherwise `result`.
    pub(super) fn or_timeout(&self, result: i64) -> i64 {
        self.deadline
            .filter(|_| self.has_expired && is_interruption(result))
            .map_or(result, |deadline| deadline.result)
    }
}

impl Deputy {
    /// Interrupts the calls whose deadline has passed. Returns when to check again.
    pub(super) fn expire_calls(&mut self, now: Instant) -> Option<Instant> {
        let due = self.threads.values_mut().filter_map(|thread| {
            let ShadowState::Calling(task, call) = &mut thread.state else { return None };
            let remaining = call.deadline.filter(|_| !thread.aborting_call && !thread.job_stopped)?.left();
            // The awaited event may have occurred by now, so only interrupt a thread that is asleep in the call.
            if !remaining.is_zero() || procfs::is_runnable(task.tid()) {
                return Some(now + remaining.max(RECHECK_INTERVAL));
            }
            call.has_expired = true;
            thread.aborting_call = task.interrupt().is_ok();
            None
        });
        due.min()
    }

    /// Stores the deadlines of interrupted calls in the image of a process that is coming home.
    pub fn copy_deadlines_to(&self, image: &mut ProcessImage) {
        for thread_image in &mut image.threads {
            thread_image.deadline = self.threads.get(&thread_image.tid).and_then(|thread| thread.deadline);
        }
    }
}

const RECHECK_INTERVAL: Duration = Duration::from_millis(1);
