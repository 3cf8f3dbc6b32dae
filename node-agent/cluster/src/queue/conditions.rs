//! Dependencies on one task of an array, on a failure, on a start, and on the task with the same index.
//!
//! A job has each job that it depends on in [`Job::waits_for`] until that has finished, and is cancelled then if a condition
//! has not come true. Conditions that come true earlier are looked up when they matter, so the end of a task costs nothing.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{AttemptEnd, Job, Queue, Task, TaskId, TaskState};

/// Something that must happen to another job before a job starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The event that the job waits for.
    pub event: JobEvent,
    /// The number of that job.
    pub job: u64,
    /// The index of its task, unless the whole job is meant.
    pub index: Option<u32>,
}

/// The events of a [`Condition`]. They are displayed as in Slurm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum JobEvent {
    /// Each task has started, or has been cancelled.
    #[display("after")]
    Start,
    /// Each task has ended.
    #[display("afterany")]
    End,
    /// Each task has exited with status 0.
    #[display("afterok")]
    Success,
    /// Each task has ended, and one has not succeeded.
    #[display("afternotok")]
    Failure,
    /// The task with the index of the waiting one has succeeded, or the whole job if it has no such task.
    #[display("aftercorr")]
    SameIndex,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.event, self.job)?;
        self.index.map_or(Ok(()), |index| write!(f, "_{index}"))
    }
}

impl Condition {
    /// Returns whether the condition holds for the waiting task with this index, which is `None` outside an array.
    fn holds(self, other: &Job, own_index: Option<u32>) -> bool {
        let same = own_index.filter(|index| {
            self.event == JobEvent::SameIndex && other.spec.array.is_some() && other.has_task(*index)
        });
        let index = self.index.or(same);
        let end = || index.map_or_else(|| other.result(), |index| other.task_result(index));
        // A claim can be given back until the program has a PID.
        let has_run = |task: &Task| {
            matches!(task.state, TaskState::Running { pid: Some(_), .. })
                || task.attempt > 0
                || task.suspension().is_some()
        };
        match self.event {
            JobEvent::Start if index.is_none() && other.spec.array.is_some() => {
                other.indices_to_start().next().is_none()
            }
            JobEvent::Start => end().is_some() || other.stored_task(index.unwrap_or(0)).is_some_and(has_run),
            JobEvent::End => end().is_some(),
            JobEvent::Success | JobEvent::SameIndex => end().is_some_and(AttemptEnd::is_success),
            JobEvent::Failure => end().is_some_and(|end| !end.is_success()),
        }
    }

    /// Returns whether each task of `job` has an outcome of its own.
    fn differs_by_task(self, job: &Job) -> bool {
        self.event == JobEvent::SameIndex && self.index.is_none() && job.spec.array.is_some()
    }
}

impl Job {
    fn conditions_on(&self, other: u64) -> impl Iterator<Item = Condition> {
        self.spec.options.newer.conditions.iter().copied().filter(move |condition| condition.job == other)
    }

    /// Returns whether a task of this array can start before those that precede it.
    #[must_use]
    pub fn has_conditions_by_task(&self) -> bool {
        self.waits_for.iter().any(|other| self.conditions_on(*other).any(|it| it.differs_by_task(self)))
    }
}

impl Queue {
    /// Iterates over the jobs that keep all tasks of a job from starting.
    pub fn awaited_jobs<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = u64> + 'a {
        job.waits_for.iter().copied().filter(move |id| {
            let is_met = |other: &Job| {
                job.conditions_on(*id).all(|it| it.differs_by_task(job) || it.holds(other, None))
            };
            job.spec.after.iter().any(|after| after.job == *id)
                || !self.job(*id).is_some_and(|other| is_met(other))
        })
    }

    /// Returns a job whose task with the same index keeps this task from starting.
    #[must_use]
    pub fn awaited_counterpart(&self, job: &Job, index: u32) -> Option<u64> {
        job.waits_for.iter().copied().find(|id| {
            let mut conditions = job.conditions_on(*id).filter(|it| it.differs_by_task(job));
            conditions.any(|it| !self.job(*id).is_some_and(|other| it.holds(other, Some(index))))
        })
    }

    /// Like [`Job::waiting_tasks`], without those that wait for their counterparts.
    pub fn released_tasks<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = (TaskId, u32)> + 'a {
        let by_task =
            job.waits_for.iter().find(|id| job.conditions_on(**id).any(|it| it.differs_by_task(job)));
        // A counterpart that has ended is stored, so a long array is not searched to its end.
        let others = by_task.and_then(|id| self.job(*id)).zip(job.next_unstarted);
        let stored = others
            .into_iter()
            .flat_map(|(other, first)| other.stored_tasks_from(first).take(COUNTERPARTS_MAX))
            .map(|(index, _)| index);
        let paired = stored.filter(|index| job.has_task(*index) && job.stored_task(*index).is_none());
        let fresh = job.indices_to_start().take_while(move |_| by_task.is_none()).chain(paired);
        let indices = (job.indices_to_retry().chain(fresh))
            .filter(move |index| by_task.is_none() || self.awaited_counterpart(job, *index).is_none());
        indices.map(|index| {
            (TaskId { job: job.id, index }, job.stored_task(index).map_or(0, |task| task.attempt))
        })
    }

    /// Cancels the tasks of job `id` whose conditions on the finished job `other` will never hold. Returns whether there were any.
    pub(super) fn cancel_for_conditions(&mut self, id: u64, other: &Job, at_unix_ms: u64) -> bool {
        let Some(job) = self.job(id).cloned() else { return false };
        let reason = |condition: Condition| format!("its condition {condition} can no longer hold");
        let (by_task, whole): (Vec<_>, Vec<_>) =
            job.conditions_on(other.id).partition(|it| it.differs_by_task(&job));
        if let Some(failed) = whole.into_iter().find(|condition| !condition.holds(other, None)) {
            self.cancel_waiting_tasks(id, &reason(failed), at_unix_ms);
            return true;
        }
        let Some(condition) = by_task.into_iter().next().filter(|_| other.failed_count() > 0) else {
            return false;
        };
        let end = AttemptEnd::Cancelled { reason: reason(condition) }.with_truncated_reason(job.task_count());
        let failed: Vec<u32> =
            job.indices_to_start().filter(|index| !condition.holds(other, Some(*index))).collect();
        drop(job);
        let Some(job) = self.job_mut(id) else { return false };
        failed.iter().for_each(|index| job.end_task(*index, end.clone(), at_unix_ms));
        job.advance_next_unstarted();
        !failed.is_empty()
    }

    /// Cancels the waiting tasks of an array if too many have failed.
    pub(super) fn limit_failures(&mut self, id: u64, at_unix_ms: u64) {
        let Some(job) = self.job(id) else { return };
        let is_reached = |limit: &u32| {
            let has_failed =
                |end: &&AttemptEnd| !end.is_success() && !matches!(end, AttemptEnd::Cancelled { .. });
            let failures = job.tasks.values().filter_map(|task| task.state.result()).filter(has_failed);
            job.failed_count() >= *limit && job.waiting_count() > 0 && failures.count() >= *limit as usize
        };
        if let Some(limit) = job.spec.options.newer.failures_max.filter(is_reached) {
            self.cancel_waiting_tasks(id, &format!("--max-fails {limit} is reached"), at_unix_ms);
        }
    }
}

/// How far a task can overtake the first waiting one of its array. Each pass of the scheduler looks at that many.
const COUNTERPARTS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use transport::NodeId;

    use super::*;
    use crate::queue::{AttemptUsage, Command, Home, JobOwner, JobSpec, NewerOptions, Reply, Submission};

    const NODE: NodeId = NodeId([1; 32]);

    fn submit(queue: &mut Queue, array: &str, newer: NewerOptions) -> u64 {
        let mut spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
        (spec.array, spec.options.newer) = (array.parse().ok(), newer);
        let owner = JobOwner { uid: 1, gid: 1, groups: Vec::new(), name: None };
        let submission = Submission { owner, origin: NODE, spec, at_unix_ms: 1 };
        let Ok(Reply::Submitted { job }) = queue.apply(Command::Submit(Box::new(submission))) else {
            panic!()
        };
        job
    }

    fn after(queue: &mut Queue, array: &str, event: JobEvent, job: u64, index: Option<u32>) -> u64 {
        submit(
            queue,
            array,
            NewerOptions { conditions: vec![Condition { event, job, index }], ..NewerOptions::default() },
        )
    }

    fn claim(queue: &mut Queue, job: u64, index: u32) -> bool {
        queue
            .apply(Command::Claim { task: TaskId { job, index }, attempt: 0, node: NODE, at_unix_ms: 2 })
            .is_ok()
    }

    fn run(queue: &mut Queue, job: u64, index: u32, code: u8) {
        assert!(claim(queue, job, index));
        let (task, end, usage) = (TaskId { job, index }, AttemptEnd::Exit(code), AttemptUsage::default());
        let ended =
            Command::Ended { task, attempt: 0, node: NODE, end, at_unix_ms: 3, usage, claimed_unix_ms: None };
        queue.apply(ended).unwrap();
    }

    fn startable(queue: &Queue) -> Vec<String> {
        let jobs = queue.startable_jobs().into_iter().skip_while(|(job, _)| job.id == 1);
        jobs.flat_map(|(job, _)| queue.released_tasks(job)).map(|(task, _)| task.to_string()).collect()
    }

    #[test]
    fn a_condition_releases_its_job_early_or_cancels_it_at_the_end() {
        let queue = &mut Queue::default();
        let first = submit(queue, "0-2", NewerOptions::default());
        after(queue, "", JobEvent::Success, first, Some(0));
        let never = after(queue, "", JobEvent::Success, first, Some(1));
        after(queue, "", JobEvent::Failure, first, None);
        let same = after(queue, "0-3", JobEvent::SameIndex, first, None);
        after(queue, "", JobEvent::Start, first, None);
        assert!(startable(queue).is_empty() && !claim(queue, 2, 0) && !claim(queue, same, 0));
        run(queue, first, 0, 0);
        run(queue, first, 1, 1);
        assert!(startable(queue) == ["2_0", "5_0"] && !claim(queue, same, 1));
        run(queue, first, 2, 0);
        assert_eq!(startable(queue), ["2_0", "4_0", "5_0", "5_2", "6_0"]);
        assert!(queue.job(never).unwrap().is_finished() && queue.job(same).unwrap().failed_count() == 2);

        // The same holds for a job that comes late.
        let [late, hopeless] = [0, 1].map(|index| after(queue, "", JobEvent::Success, first, Some(index)));
        assert!(claim(queue, late, 0) && queue.job(hopeless).unwrap().finished_at_unix_ms.is_some());
    }

    #[test]
    fn an_array_stops_after_its_allowed_failures() {
        let queue = &mut Queue::default();
        let job = submit(queue, "0-9", NewerOptions { failures_max: Some(2), ..NewerOptions::default() });
        queue.apply(Command::Cancel { job, index: Some(9), by: 1, at_unix_ms: 2 }).unwrap();
        run(queue, job, 0, 1);
        assert!(claim(queue, job, 1));
        run(queue, job, 2, 1);
        let job = queue.job(job).unwrap();
        assert_eq!((job.running_count(), job.waiting_count()), (1, 0));
    }
}
