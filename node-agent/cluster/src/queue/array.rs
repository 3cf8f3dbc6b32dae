//! Task arrays in Slurm's syntax, such as `0-99%8`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The indices of a task array, from `first` to `last` by `step`, with an optional concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskArray {
    first: u32,
    last: u32,
    step: u32,
    max_concurrent: Option<u32>,
}

/// Why an [`TaskArray`] is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ArrayError {
    #[error("`{0}` is not a valid array such as 5, 1,2,3, 0-99, 0-99%8 or 0-90:10")]
    Malformed(String),
    #[error(
        "the indices of an array must increase by a constant step, unlike `{0}`; submit it as several arrays"
    )]
    UnevenSteps(String),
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
        TaskArray { first: 0, last: count.checked_sub(1)?, step: 1, max_concurrent }.validated().ok()
    }

    /// Returns the index of the first task.
    #[must_use]
    pub fn first(&self) -> u32 {
        self.first
    }

    /// Returns the index that follows `index`, if there is one.
    #[must_use]
    pub fn next(&self, index: u32) -> Option<u32> {
        index.checked_add(self.step).filter(|next| *next <= self.last)
    }

    /// Returns whether the array has a task with this index.
    #[must_use]
    pub fn contains(&self, index: u32) -> bool {
        (self.first..=self.last).contains(&index) && (index - self.first).is_multiple_of(self.step)
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn task_count(&self) -> u32 {
        (self.last - self.first) / self.step + 1
    }

    /// Returns the maximum number of tasks that may run concurrently.
    #[must_use]
    pub fn max_concurrent(&self) -> Option<u32> {
        self.max_concurrent
    }

    pub(super) fn validated(self) -> Result<TaskArray, ArrayError> {
        if self.step == 0 {
            return Err(ArrayError::ZeroStep);
        }
        if self.first > self.last {
            return Err(ArrayError::Descending { first: self.first, last: self.last });
        }
        if self.max_concurrent == Some(0) {
            return Err(ArrayError::ZeroConcurrency);
        }
        if (self.last - self.first) / self.step >= ARRAY_TASKS_MAX {
            return Err(ArrayError::TooManyTasks);
        }
        Ok(self)
    }
}

impl FromStr for TaskArray {
    type Err = ArrayError;

    fn from_str(text: &str) -> Result<TaskArray, ArrayError> {
        let malformed = || ArrayError::Malformed(text.to_owned());
        let number = |digits: &str| parse_number(digits).ok_or_else(malformed);
        let (range, max_concurrent) = match text.split_once('%') {
            Some((range, max_concurrent)) => (range, Some(number(max_concurrent)?)),
            None => (text, None),
        };
        let (range, step) = range.split_once(':').unwrap_or((range, "1"));
        let (first, last, step) = match (range.split_once('-'), number(step)?) {
            (Some((first, last)), step) => (number(first)?, number(last)?, step),
            (None, 1) => {
                let indices: Vec<u32> = range.split(',').map(number).collect::<Result<_, _>>()?;
                indices_as_range(&indices).ok_or_else(|| ArrayError::UnevenSteps(range.to_owned()))?
            }
            (None, _) => return Err(malformed()),
        };
        TaskArray { first, last, step, max_concurrent }.validated()
    }
}

/// Returns the first index, the last index and the step of a list of task indices, if they ascend by a constant step.
fn indices_as_range(indices: &[u32]) -> Option<(u32, u32, u32)> {
    let (first, last) = (*indices.first()?, *indices.last()?);
    let step = indices.get(1).map_or(1, |second| second.saturating_sub(first));
    let is_evenly_spaced = indices.windows(2).all(|pair| pair[0].checked_add(step) == Some(pair[1]));
    (is_evenly_spaced && step > 0).then_some((first, last, step))
}

impl fmt::Display for TaskArray {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)?;
        if self.step != 1 {
            write!(f, ":{}", self.step)?;
        }
        self.max_concurrent.iter().try_for_each(|count| write!(f, "%{count}"))
    }
}

fn parse_number(digits: &str) -> Option<u32> {
    let is_numeric = !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    is_numeric.then(|| digits.parse().ok()).flatten()
}

/// Maximum number of tasks in one array.
pub const ARRAY_TASKS_MAX: u32 = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_use_slurm_syntax() {
        for (text, count) in [("0-99%8", 100), ("0-99", 100), ("5-5", 1), ("0-90:10", 10), ("1-10:4%2", 3)] {
            let array: TaskArray = text.parse().unwrap();
            assert_eq!((array.task_count(), array.to_string().as_str()), (count, text));
            let indices = std::iter::successors(Some(array.first()), |index| array.next(*index));
            let indices: Vec<u32> = indices.collect();
            assert_eq!(indices.len(), count as usize);
            assert!(indices.iter().all(|index| array.contains(*index)), "{text}: {indices:?}");
        }
        let bad = [
            "",
            "9-0",
            "0-",
            "-1-4",
            "0-9%0",
            "0-9:0",
            "0-100000",
            "1,2,5",
            "3,2,1",
            "1,1",
            "1,",
            ",1",
            "1,2-5",
            "1,2:3",
            "5:2",
            "0-9%",
            "0-4294967296",
            "+0-9",
        ];
        for bad in bad {
            assert!(bad.parse::<TaskArray>().is_err(), "{bad}");
        }
        for (text, range) in [("5", "5-5"), ("1,2,3", "1-3"), ("0,10,20%2", "0-20:10%2"), ("4,9", "4-9:5")] {
            assert_eq!(text.parse::<TaskArray>().unwrap().to_string(), range);
        }
        assert!("1,2,5".parse::<TaskArray>().unwrap_err().to_string().contains("several arrays"));
        assert_eq!("0-99999".parse::<TaskArray>().unwrap().task_count(), ARRAY_TASKS_MAX);
    }
}
