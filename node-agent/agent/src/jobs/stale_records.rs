//! Handles the task records that the queue does not know.
//!
//! Usually their jobs have been evicted. After the restore of a backup, their programs can also still be running.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use cluster::State as ClusterState;
use cluster::queue::{Job, TaskId, TaskState};
use jobs::record::TaskRecord;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::event::Event;

#[derive(Debug, Default)]
pub(super) struct StaleRecords {
    last_applied: u64,
    /// The running tasks that the event log has named.
    reported: Arc<Mutex<BTreeSet<TaskId>>>,
}

impl StaleRecords {
    /// Deletes the records of unknown jobs, and reports the tasks that run although the queue does not list them so.
    /// Unless that `is_due`, it happens only after a restore.
    pub(super) fn check(
        &mut self,
        is_due: bool,
        dir: PathBuf,
        state: Arc<ClusterState>,
        events: mpsc::Sender<Event>,
    ) {
        let new_entries =
            state.applied().saturating_sub(std::mem::replace(&mut self.last_applied, state.applied()));
        if !is_due && new_entries < RESTORE_ENTRIES_MIN {
            return;
        }
        let reported = Arc::clone(&self.reported);
        tokio::task::spawn_blocking(move || {
            for (task, record) in TaskRecord::list(&dir) {
                let job = state.queue.job(task.job);
                let is_unknown = job.is_none() && state.queue.was_job_id_issued(task.job);
                // No task of a held job starts, so this replica cannot just be behind a claim.
                if !is_unknown && !job.is_some_and(|job| job.held && is_waiting(job, task.index)) {
                    continue;
                }
                // Inspecting the record would take its lock, which a resumption may need at this instant.
                let program =
                    record.read_started_process().ok().flatten().filter(|_| record.kept_program().is_none());
                if let Some(program) = program.and_then(|program| program.process()) {
                    let label = job.map_or_else(|| task.job.to_string(), |job| job.task_label(task.index));
                    if reported.lock().insert(task) {
                        let _ = events.blocking_send(Event::UnlistedTaskRuns { label, pid: program.pid });
                    }
                } else if is_unknown && let Err(error) = record.remove() {
                    tracing::warn!("cannot delete the task record {}: {error}", record.dir().display());
                }
            }
        });
    }
}

fn is_waiting(job: &Job, index: u32) -> bool {
    job.stored_task(index).is_none_or(|task| task.state == TaskState::Waiting)
}

/// Only a restore makes the log grow by this many entries at once.
const RESTORE_ENTRIES_MIN: u64 = 1_000_000;
