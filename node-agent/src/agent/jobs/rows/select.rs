//! Filters jobs and tasks. Rows are built only for those that fit in the reply.

use std::collections::HashSet;

use cluster::queue::Job;
use protocol::api::jobs::{JOB_ROWS_MAX, JobFilter};

use super::{JobOrTask, JobResult, JobRowBuilder, bounded_reply, state_label, task_range};

impl JobRowBuilder<'_> {
    /// Returns the rows of the jobs, or of the tasks of one job, that match `filter`.
    pub(in crate::agent::jobs) fn select(&self, filter: &JobFilter) -> JobResult {
        let rows_max = filter.rows_max.unwrap_or(JOB_ROWS_MAX).min(JOB_ROWS_MAX);
        let start = filter.start.unwrap_or(0);
        let named = filter.job.as_deref().map(|text| self.jobs.find_job(self.caller, text)).transpose()?;
        let mut selected: Vec<(&Job, Option<u32>)> = Vec::new();
        match &named {
            None => {
                for job in self.cluster_state.queue.jobs().filter(|job| job.id >= start) {
                    let job: &Job = job;
                    selected.push((job, None));
                }
            }
            Some((job, index)) => {
                let job: &Job = job;
                match (index, &job.spec.array) {
                    (None, Some(array)) => {
                        let indices = array.indices().filter(|index| u64::from(*index) >= start);
                        selected.extend(indices.map(|index| (job, Some(index))));
                    }
                    _ => selected.push((job, *index)),
                }
            }
        }
        // A client can send any number of states, so they are not searched for each task.
        let states: HashSet<&str> = filter.states.iter().map(String::as_str).collect();
        selected.retain(|(job, index)| {
            self.is_match(filter, job) && (states.is_empty() || states.contains(state_of(job, *index)))
        });
        let keeps_last = named.is_none() && filter.start.is_none();
        let skipped = if keeps_last { selected.len().saturating_sub(rows_max) } else { 0 };
        let shown = selected.iter().skip(skipped).take(rows_max);
        let rows = shown.map(|(job, index)| self.row(job, *index)).collect();
        Ok(bounded_reply(rows, selected.len(), keeps_last))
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

/// Returns the state that the row of a job or task would show.
fn state_of(job: &Job, index: Option<u32>) -> &'static str {
    let task_index = index.or_else(|| job.spec.array.is_none().then_some(0));
    let task = task_index.and_then(|index| job.stored_task(index));
    let attempt_end = task_index.map_or_else(|| job.result(), |index| job.task_result(index));
    state_label(JobOrTask { job, task_index, task, attempt_end })
}
