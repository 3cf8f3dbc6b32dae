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
