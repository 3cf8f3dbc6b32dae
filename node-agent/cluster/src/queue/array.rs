//! The indices of a task array.

use serde::{Deserialize, Serialize};
use transport::wire::added;

mod syntax;

/// The indices of a task array, from `first` to `last` by `step` or as a list, with an optional concurrency limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskArray {
    first: u32,
    last: u32,
    step: u32,
    max_concurrent: Option<u32>,
    /// For a list, the first and last index of each run of consecutive indices, in ascending order. Otherwise empty.
    #[serde(default, with = "added")]
    runs: Vec<(u32, u32)>,
    /// The number of indices in `runs`, which the queue needs for every command.
    #[serde(default, with = "added")]
    listed_count: u32,
}

/// Why a [`TaskArray`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ArrayError {
    #[error("`{0}` is not a valid array such as 5, 1,2,5-9, 0-99, 0-99%8 or 0-90:10")]
    Malformed(String),
    #[error("the index {0} is listed twice")]
    Duplicate(u32),
    #[error("the list of indices is empty or not in order")]
    InvalidList,
    #[error("a list of indices can have at most {RUNS_MAX} separate ranges; submit it as several arrays")]
    TooManyRuns,
    #[error("the step of an array must be at least 1")]
    ZeroStep,
    #[error("an array range must be ascending, not from {first} to {last}")]
    Descending { first: u32, last: u32 },
    #[error("at least 1 task must be allowed to run at once")]
    ZeroConcurrency,
    #[error("an array can have at most {ARRAY_TASKS_MAX} tasks")]
    TooManyTasks,
}

impl TaskArray {
    /// Creates an array with the indices 0 to `count` - 1.
    #[must_use]
    pub fn with_count(count: u32, max_concurrent: Option<u32>) -> Option<TaskArray> {
        TaskArray::range(0, count.checked_sub(1)?, 1, max_concurrent).ok()
    }

    /// Creates an array with these ascending indices. It is a range if they are evenly spaced, because only a range can
    /// be stored in format 1.
    ///
    /// # Errors
    /// See [`TaskArray::list`].
    pub fn from_indices(indices: &[u32], max_concurrent: Option<u32>) -> Result<TaskArray, ArrayError> {
        match indices_as_range(indices) {
            Some((first, last, step)) => TaskArray::range(first, last, step, max_concurrent),
            None => TaskArray::list(indices, max_concurrent),
        }
    }

    /// Creates a list of these ascending indices.
    ///
    /// # Errors
    /// Fails if there are no indices or too many, or if they do not ascend.
    pub fn list(indices: &[u32], max_concurrent: Option<u32>) -> Result<TaskArray, ArrayError> {
        let (&first, &last) = indices.first().zip(indices.last()).ok_or(ArrayError::InvalidList)?;
        let runs = indices.chunk_by(|index, next| index.checked_add(1) == Some(*next));
        let runs = runs.map(|run| (run[0], run[run.len() - 1])).collect();
        let listed_count = u32::try_from(indices.len()).map_err(|_| ArrayError::TooManyTasks)?;
        let array = TaskArray { first, last, step: 1, max_concurrent, runs, listed_count };
        array.check().map(|()| array)
    }

    fn range(first: u32, last: u32, step: u32, max_concurrent: Option<u32>) -> Result<TaskArray, ArrayError> {
        let array = TaskArray { first, last, step, max_concurrent, runs: Vec::new(), listed_count: 0 };
        array.check().map(|()| array)
    }

    /// Returns whether the array is stored as a list, which needs format 2.
    #[must_use]
    pub fn is_list(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Iterates over the indices in ascending order.
    pub fn indices(&self) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(self.first), move |index| self.next(*index))
    }

    /// Iterates in ascending order over the indices that are at least `start`.
    pub fn indices_from(&self, start: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first_from(start), move |index| self.next(*index))
    }

    /// Iterates over the first and last index of each run of indices that are one [step](TaskArray::step) apart, from
    /// `start` on.
    pub(super) fn runs_from(&self, start: u32) -> impl Iterator<Item = (u32, u32)> {
        let last = self.last - (self.last - self.first) % self.step;
        let range = self.first_from(start).filter(|_| !self.is_list()).map(|first| (first, last));
        let listed = &self.runs[self.runs.partition_point(|(_, last)| *last < start)..];
        range.into_iter().chain(listed.iter().map(move |&(first, last)| (first.max(start), last)))
    }

    /// Returns the number of indices that are at least `start`.
    #[must_use]
    pub fn count_from(&self, start: u32) -> u32 {
        if self.is_list() {
            let runs = self.runs.iter().filter(|(_, last)| *last >= start);
            return runs.map(|&(first, last)| last - first.max(start) + 1).sum();
        }
        self.first_from(start).map_or(0, |first| (self.last - first) / self.step + 1)
    }

    /// Returns the lowest index that is at least `start`.
    fn first_from(&self, start: u32) -> Option<u32> {
        if self.is_list() {
            return self.first_listed_from(start);
        }
        let steps = start.saturating_sub(self.first).div_ceil(self.step);
        steps.checked_mul(self.step)?.checked_add(self.first).filter(|index| *index <= self.last)
    }

    /// Returns the index that follows `position` others.
    #[must_use]
    pub fn nth(&self, mut position: u32) -> Option<u32> {
        if !self.is_list() {
            return (position < self.task_count()).then(|| self.first + position * self.step);
        }
        for &(first, last) in &self.runs {
            if position <= last - first {
                return Some(first + position);
            }
            position -= last - first + 1;
        }
        None
    }

    /// Returns an upper bound for the indices.
    #[must_use]
    pub fn upper_bound(&self) -> u32 {
        self.last
    }

    /// Returns the index of the first task.
    #[must_use]
    pub fn first(&self) -> u32 {
        self.first
    }

    /// Returns the distance between the indices of a range, or 1 for a list.
    #[must_use]
    pub fn step(&self) -> u32 {
        self.step
    }

    /// Returns the index that follows `index`, if there is one.
    #[must_use]
    pub fn next(&self, index: u32) -> Option<u32> {
        let next = index.checked_add(self.step).filter(|next| *next <= self.last)?;
        Some(self.first_listed_from(next).unwrap_or(next))
    }

    /// Returns the lowest index of a list that is at least `index`.
    fn first_listed_from(&self, index: u32) -> Option<u32> {
        let (first, _) = self.runs.get(self.runs.partition_point(|(_, last)| *last < index))?;
        Some(index.max(*first))
    }

    /// Returns whether the array has a task with this index.
    #[must_use]
    pub fn contains(&self, index: u32) -> bool {
        if self.is_list() {
            return self.first_listed_from(index) == Some(index);
        }
        (self.first..=self.last).contains(&index) && (index - self.first).is_multiple_of(self.step)
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn task_count(&self) -> u32 {
        if self.is_list() { self.listed_count } else { (self.last - self.first) / self.step + 1 }
    }

    /// Returns the maximum number of tasks that may run concurrently.
    #[must_use]
    pub fn max_concurrent(&self) -> Option<u32> {
        self.max_concurrent
    }

    pub(super) fn check(&self) -> Result<(), ArrayError> {
        if self.step == 0 {
            return Err(ArrayError::ZeroStep);
        }
        if self.first > self.last {
            return Err(ArrayError::Descending { first: self.first, last: self.last });
        }
        if self.max_concurrent == Some(0) {
            return Err(ArrayError::ZeroConcurrency);
        }
        if self.is_list() {
            return self.check_list();
        }
        if (self.last - self.first) / self.step >= ARRAY_TASKS_MAX {
            return Err(ArrayError::TooManyTasks);
        }
        Ok(())
    }

    /// Checks that the fields agree with each other, since a client can send any values.
    fn check_list(&self) -> Result<(), ArrayError> {
        if self.runs.len() > RUNS_MAX {
            return Err(ArrayError::TooManyRuns);
        }
        if self.listed_count > ARRAY_TASKS_MAX {
            return Err(ArrayError::TooManyTasks);
        }
        let lengths = self.runs.iter().map(|(first, last)| Some(u64::from(last.checked_sub(*first)?) + 1));
        let is_valid = self.step == 1
            && lengths.sum::<Option<u64>>() == Some(u64::from(self.listed_count))
            && self.runs.windows(2).all(|pair| pair[0].1 < pair[1].0)
            && self.runs.first().is_some_and(|run| run.0 == self.first)
            && self.runs.last().is_some_and(|run| run.1 == self.last);
        if is_valid { Ok(()) } else { Err(ArrayError::InvalidList) }
    }
}

/// Returns the first index, the last index and the step of a list of task indices, if they ascend by a constant step.
fn indices_as_range(indices: &[u32]) -> Option<(u32, u32, u32)> {
    let (first, last) = (*indices.first()?, *indices.last()?);
    let step = indices.get(1).map_or(1, |second| second.saturating_sub(first));
    let is_evenly_spaced = indices.windows(2).all(|pair| pair[0].checked_add(step) == Some(pair[1]));
    (is_evenly_spaced && step > 0).then_some((first, last, step))
}

/// Maximum number of tasks in one array.
pub const ARRAY_TASKS_MAX: u32 = 100_000;

/// Maximum number of runs in a list, so that it fits in the description of a job.
const RUNS_MAX: usize = 20_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_indices_can_start_anywhere() {
        for text in ["3-9", "2-12:4", "1,2,5-9", "7-4294967295:2147483648"] {
            let array: TaskArray = text.parse().unwrap();
            for start in (0..14).chain([u32::MAX]) {
                let expected: Vec<u32> = array.indices().filter(|index| *index >= start).collect();
                assert_eq!(array.indices_from(start).collect::<Vec<_>>(), expected, "{text} from {start}");
                assert_eq!(array.count_from(start) as usize, expected.len(), "{text} from {start}");
            }
        }
    }

    #[test]
    fn only_an_uneven_list_needs_format_2() {
        use transport::wire::stored::StorageFormat;
        let format = |text: &str| StorageFormat::for_fields_of(&text.parse::<TaskArray>().unwrap());
        assert_eq!(["0-9", "1,3,5-7:2"].map(format), [StorageFormat::V1; 2]);
        assert_eq!(format("1,2,5"), StorageFormat::V2);
    }

    #[test]
    fn an_inconsistent_list_is_refused() {
        let valid: TaskArray = "1,2,5".parse().unwrap();
        for invalid in [
            TaskArray { listed_count: 4, ..valid.clone() },
            TaskArray { first: 0, ..valid.clone() },
            TaskArray { last: 6, ..valid.clone() },
            TaskArray { step: 2, ..valid.clone() },
            TaskArray { runs: vec![(1, 1), (1, 1), (5, 5)], ..valid.clone() },
            TaskArray { runs: vec![(1, 0), (3, 5)], ..valid.clone() },
        ] {
            assert_eq!(invalid.check(), Err(ArrayError::InvalidList), "{invalid:?}");
        }
    }
}
