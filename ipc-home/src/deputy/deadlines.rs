//! Enforces the original [deadline](migration::process::deadline) of shadow thread calls whose timeout the kernel has
//! restarted.

use std::time::{Duration, Instant};

use migration::process::deadline::{Deadline, is_interruption};
use migration::procfs;
use migration::travel::image::ProcessImage;

use super::Deputy;
use super::state::Shadow;
use super::work::Call;

impl Call {
    /// Records the deadline of an interrupted call that will be restarted.
    pub(super) fn keep_deadline(&mut self, pid: u32) {
        if let (None, Some(placed)) = (self.deadline, &self.placed) {
            self.deadline = Deadline::of(pid, (self.nr.into(), &placed.args), || Some(self.began.elapsed()));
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
            let Shadow::Calling(task, call) = &mut thread.state else { return None };
            let left = call.deadline.filter(|_| !thread.settling && !thread.job_stopped)?.left();
            // The awaited event may have occurred by now, so only interrupt a thread that is asleep in the call.
            if !left.is_zero() || procfs::is_runnable(task.tid()) {
                return Some(now + left.max(RECHECK));
            }
            call.has_expired = true;
            thread.settling = task.interrupt().is_ok();
            None
        });
        due.min()
    }

    /// Stores the deadlines of interrupted calls in the image of a process that is coming home.
    pub fn hand_over_deadlines(&self, image: &mut ProcessImage) {
        for seen in &mut image.threads {
            seen.deadline = self.threads.get(&seen.tid).and_then(|thread| thread.deadline);
        }
    }
}

const RECHECK: Duration = Duration::from_millis(1);
