//! Adapts the queue of a backup to what may have happened since.

use std::sync::Arc;

use super::{Job, Queue, Restart, Task, TaskState};
use crate::StorageFormat;

impl Queue {
    /// Skips the job numbers that may have been used since this queue's backup, also after an earlier restore of it.
    pub(crate) fn skip_job_numbers(&mut self, backup_age_s: u64) {
        self.last_job_id += SKIPPED_JOB_NUMBERS_MIN + backup_age_s * SKIPPED_JOB_NUMBERS_PER_S;
    }

    /// Holds the jobs that could start a task, and returns them. One that was held may have been resumed since.
    pub(crate) fn hold_startable_jobs(&mut self) -> Vec<u64> {
        // A home may give back a claim whose start it has not reported.
        let may_wait_again = |task: &Task| match task.state {
            TaskState::Running { pid, .. } => pid.is_none() || task.marks.is_requeue_requested,
            _ => false,
        };
        let may_start = |job: &&Arc<Job>| {
            let may_retry = job.spec.retries > 0 || job.spec.restart == Restart::Always;
            job.waiting_count() > 0 || may_retry || job.tasks.values().any(may_wait_again)
        };
        let ids: Vec<u64> = self.unfinished_jobs().filter(may_start).map(|job| job.id).collect();
        let has_marks = self.format >= StorageFormat::V3;
        for id in &ids {
            if let Some(job) = self.job_mut(*id) {
                (job.held, job.marks.is_held_by_restore) = (true, has_marks);
            }
        }
        ids
    }
}

/// The job numbers that a restore skips: at least, and for each second of the backup's age.
const SKIPPED_JOB_NUMBERS_MIN: u64 = 1_000_000;
const SKIPPED_JOB_NUMBERS_PER_S: u64 = 100;
