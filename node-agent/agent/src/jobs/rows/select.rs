//! Filters jobs and tasks. Rows are built only for those that fit in the reply.

use cluster::queue::Job;
use protocol::api::jobs::{JOB_ROWS_MAX, JobFilter, JobResponse};

use super::reply::{rows_reply, rows_that_fit};
use super::tasks::{AcceptedStates, select_tasks};
use super::{JobOrTask, JobResult, JobRowBuilder, task_range};

impl JobRowBuilder<'_> {
    /// Returns the rows of the jobs, or of the tasks of one job, that match `filter`.
    pub(in crate::jobs) fn select(&self, filter: &JobFilter) -> JobResult {
        let rows_max = filter.rows_max.unwrap_or(JOB_ROWS_MAX).min(JOB_ROWS_MAX);
        let states = AcceptedStates::new(&filter.states);
        let Some(text) = &filter.job else { return Ok(self.select_jobs(filter, &states, rows_max)) };
        let queue = &self.cluster_state.queue;
        let (job, index) = self.jobs.find_job_in(queue, self.caller, text)?;
        if !self.is_match(filter, &job) {
            return Ok(rows_reply(Vec::new(), 0));
        }
        let (indices, count): (Vec<Option<u32>>, usize) = match (index, &job.spec.array) {
            (None, Some(array)) => {
                let Ok(start) = u32::try_from(filter.start.unwrap_or(0)) else {
                    return Ok(rows_reply(Vec::new(), 0));
                };
                let (indices, count) = select_tasks(queue, &job, array, &states, start, rows_max);
                (indices.into_iter().map(Some).collect(), count)
            }
            _ if states.accepts(JobOrTask::new(&job, index)) => (vec![index], 1),
            _ => (Vec::new(), 0),
        };
        let rows = indices.into_iter().take(rows_max).map(|index| self.row(&job, index));
        Ok(rows_reply(rows_that_fit(rows), count))
    }

    fn select_jobs(&self, filter: &JobFilter, states: &AcceptedStates<'_>, rows_max: usize) -> JobResponse {
        let jobs = self.cluster_state.queue.jobs().filter(|job| job.id >= filter.start.unwrap_or(0));
        let jobs = jobs.filter(|job| self.is_match(filter, job));
        let mut selected: Vec<_> =
            jobs.filter(|job| states.accepts_all() || states.accepts(JobOrTask::new(job, None))).collect();
        let keeps_newest = filter.start.is_none();
        if keeps_newest {
            selected.reverse();
        }
        let mut rows = rows_that_fit(selected.iter().take(rows_max).map(|job| self.row(job, None)));
        if keeps_newest {
            rows.reverse();
        }
        rows_reply(rows, selected.len())
    }

    /// Checks the conditions that are the same for all tasks of a job.
    fn is_match(&self, filter: &JobFilter, job: &Job) -> bool {
        let is_active = || !job.is_finished() || self.usage.range(task_range(job, None)).next().is_some();
        filter.uid.is_none_or(|uid| uid == job.owner.uid)
            && filter.submitted_since_unix_ms.is_none_or(|since| job.at_unix_ms >= since)
            && filter.submitted_before_unix_ms.is_none_or(|before| job.at_unix_ms <= before)
            && filter.finished_since_unix_ms.is_none_or(|since| job.finished_at_unix_ms >= Some(since))
            && (!filter.only_active || is_active())
    }
}
