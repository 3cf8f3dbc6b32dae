//! The jobs, and the tasks of one of them.

use machine::reason::ReasonCode;
use protocol::api::jobs::JobRow;

use crate::event::JobList;

/// The jobs and tasks. An index counts the jobs first and then the tasks.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    pub(crate) list: JobList,
    /// The tasks of `tasks_of`: failed ones first, then running ones.
    pub(crate) tasks: JobList,
    pub(crate) tasks_of: String,
}

impl Jobs {
    pub(super) fn set_jobs(&mut self, list: JobList) {
        if list.error.is_some() {
            self.list.error = list.error;
        } else {
            self.list = list;
        }
    }

    pub(super) fn set_tasks(&mut self, job: String, mut list: JobList) {
        if list.error.is_some() && job == self.tasks_of {
            self.tasks.error = list.error;
            return;
        }
        list.rows.sort_by_cached_key(|task| {
            let rank = match task.state.as_str() {
                _ if has_failed(task) => 0,
                "starting" | "running" => 1,
                "waiting" | "held" | "suspended" => 2,
                _ => 3,
            };
            (rank, task.id.rsplit('_').next().and_then(|index| index.parse::<u32>().ok()))
        });
        (self.tasks, self.tasks_of) = (list, job);
    }

    pub(crate) fn row(&self, index: usize) -> &JobRow {
        self.list.rows.get(index).unwrap_or_else(|| &self.tasks.rows[index - self.list.rows.len()])
    }

    /// Returns the task whose log stands for a row: the row itself, or the first task of an array, if it is known.
    pub(crate) fn leading_task<'a>(&'a self, row: &'a JobRow) -> Option<&'a JobRow> {
        if row.array.is_none() {
            Some(row)
        } else {
            self.tasks.rows.first().filter(|_| self.tasks_of == row.id)
        }
    }
}

/// Returns the job's number, given the ID of a job or task.
pub(crate) fn job_number(id: &str) -> &str {
    id.split('_').next().unwrap_or(id)
}

pub(crate) fn has_ended(row: &JobRow) -> bool {
    !matches!(row.state.as_str(), "waiting" | "held" | "suspended" | "starting" | "running")
}

pub(crate) fn has_failed(row: &JobRow) -> bool {
    matches!(row.state.as_str(), "failed" | "lost")
}

/// Returns whether a task has failed, or an array has such tasks. Cancelling a job is not a failure.
pub(crate) fn has_failures(row: &JobRow) -> bool {
    has_failed(row) || (row.array.is_some() && row.failed > 0 && row.state != "cancelled")
}

/// Returns whether a job is held. An array with running tasks is in the state `running` even then.
pub(crate) fn is_held(row: &JobRow) -> bool {
    row.state == "held" || row.note_parts().first().is_some_and(|reason| reason.code == ReasonCode::Held)
}

/// Returns whether an attempt of the task has started, so that there can be a log.
pub(crate) fn has_started(row: &JobRow) -> bool {
    row.started_unix_ms.is_some()
        || row.attempt > 0
        || matches!(row.state.as_str(), "running" | "done" | "failed")
}

/// Returns the number of tasks of a job.
pub(crate) fn task_count(row: &JobRow) -> u64 {
    [row.waiting, row.running, row.done, row.failed].into_iter().map(u64::from).sum()
}
