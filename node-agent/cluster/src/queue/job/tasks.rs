//! Reads the tasks of a job. Those that were never claimed or cancelled individually are not stored.

use super::{AttemptEnd, Job, Task, TaskId};

impl Job {
    /// Returns the result of a task, if it has ended.
    #[must_use]
    pub fn task_result(&self, index: u32) -> Option<&AttemptEnd> {
        match self.tasks.get(&index) {
            Some(task) => task.state.result(),
            None => self.unstarted_result(),
        }
    }

    /// Returns when a task has ended, if it has.
    #[must_use]
    pub fn task_end_unix_ms(&self, index: u32) -> Option<u64> {
        match self.tasks.get(&index).map(|task| &task.state) {
            Some(super::TaskState::Ended { at_unix_ms, .. }) => Some(*at_unix_ms),
            Some(_) => None,
            None => self.unstarted_end.as_ref().map(|(_, at_unix_ms)| *at_unix_ms),
        }
    }

    /// Returns the task with this index, unless it was never claimed or cancelled individually and so is not stored.
    #[must_use]
    pub fn stored_task(&self, index: u32) -> Option<&Task> {
        self.tasks.get(&index)
    }

    /// Iterates in index order over the tasks that were ever claimed or were cancelled individually.
    pub fn stored_tasks(&self) -> impl Iterator<Item = (u32, &Task)> {
        self.tasks.iter().map(|(index, task)| (*index, task))
    }

    /// Like [`Job::stored_tasks`], for the indices that are at least `start`.
    pub fn stored_tasks_from(&self, start: u32) -> impl Iterator<Item = (u32, &Task)> {
        self.tasks.range(start..).map(|(index, task)| (*index, task))
    }

    /// Iterates from `start` on over the runs of an array's tasks that are not stored. Each is its first and last index,
    /// between which the array's step applies. The cost does not depend on the length of a run.
    pub fn unstarted_runs(&self, start: u32) -> impl Iterator<Item = (u32, u32)> {
        let step = self.spec.array.as_ref().map_or(1, |array| u64::from(array.step()));
        let runs = self.spec.array.iter().flat_map(move |array| array.runs_from(start));
        runs.flat_map(move |(first, last)| {
            let stored = self.tasks.range(first..=last).map(|(index, _)| u64::from(*index));
            let mut next = u64::from(first);
            stored.chain([u64::from(last) + step]).filter_map(move |end| {
                let from = Some(std::mem::replace(&mut next, end + step)).filter(|from| *from < end)?;
                u32::try_from(from).ok().zip(u32::try_from(end - step).ok())
            })
        })
    }

    /// Returns the result of the tasks that are not stored, if they were cancelled.
    #[must_use]
    pub fn unstarted_result(&self) -> Option<&AttemptEnd> {
        self.unstarted_end.as_ref().map(|(end, _)| end)
    }

    /// Iterates in ascending order over the indices of the tasks that wait for a retry.
    pub fn indices_to_retry(&self) -> impl Iterator<Item = u32> {
        self.retry_queue.iter().copied()
    }

    /// Iterates in ascending order over the indices of the tasks that wait for their first attempt.
    pub fn indices_to_start(&self) -> impl Iterator<Item = u32> {
        let next_index = |index: &u32| self.spec.array.as_ref().and_then(|array| array.next(*index));
        std::iter::successors(self.next_unstarted, next_index).filter(|index| !self.tasks.contains_key(index))
    }

    /// Iterates over the waiting tasks in start order, with the number of their next attempt.
    pub fn waiting_tasks(&self) -> impl Iterator<Item = (TaskId, u32)> {
        self.indices_to_retry().chain(self.indices_to_start()).map(|index| {
            let attempt = self.tasks.get(&index).map_or(0, |task| task.attempt);
            (TaskId { job: self.id, index }, attempt)
        })
    }

    /// Returns the result of a finished job: that of its first failed task, or else status 0.
    #[must_use]
    pub fn result(&self) -> Option<&AttemptEnd> {
        if !self.is_finished() {
            return None;
        }
        let mut stored = self.tasks.values().filter_map(|task| task.state.result());
        // The tasks that are not stored were all cancelled, so the counts show whether a search can find a failure.
        let unstarted_count = (self.task_count() as usize).saturating_sub(self.tasks.len());
        if self.failed_count as usize > unstarted_count {
            return stored.find(|end| !end.is_success());
        }
        self.unstarted_result().or_else(|| stored.next())
    }
}

#[cfg(test)]
mod tests {
    use transport::NodeId;

    use crate::queue::{Command, Home, JobOwner, JobSpec, Queue, Submission, TaskArray};

    #[test]
    fn the_unstarted_runs_have_exactly_the_tasks_that_are_not_stored() {
        for text in ["3-9", "2-13:2", "1,2,5-9,12", "7-4294967295:2147483644"] {
            let array: TaskArray = text.parse().unwrap();
            for cancelled in 0..1_u32 << array.task_count() {
                let spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
                let spec = JobSpec { array: Some(array.clone()), ..spec };
                let owner = JobOwner { uid: 1, gid: 1, groups: Vec::new(), name: None };
                let (mut queue, origin) = (Queue::default(), NodeId([1; 32]));
                queue
                    .apply(Command::Submit(Box::new(Submission { owner, origin, spec, at_unix_ms: 1 })))
                    .unwrap();
                for (_, index) in array.indices().enumerate().filter(|(at, _)| cancelled >> at & 1 == 1) {
                    queue
                        .apply(Command::Cancel { job: 1, index: Some(index), by: 1, at_unix_ms: 2 })
                        .unwrap();
                }
                let job = queue.job(1).unwrap();
                for start in [0, 5, 8, u32::MAX] {
                    let runs = job.unstarted_runs(start);
                    let indices =
                        runs.flat_map(|(first, last)| (first..=last).step_by(array.step() as usize));
                    let expected =
                        array.indices_from(start).filter(|index| job.stored_task(*index).is_none());
                    assert!(indices.eq(expected), "{text} without {cancelled:b} from {start}");
                }
            }
        }
    }
}
