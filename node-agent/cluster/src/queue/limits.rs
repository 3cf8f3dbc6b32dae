//! Limits on what a user's input expands to.
//!
//! The queue does not apply them, because all releases must get the same state from one log. A client checks them
//! while it expands its input, and the agent again before it proposes a job.

use super::{ARRAY_TASKS_MAX, DEPENDENCIES_MAX, JobSpec};
use crate::membership::NODES_MAX;

/// An upper bound for a number of items or bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The highest number that is accepted.
    pub max: usize,
    /// The plural noun for the counted items, as it appears in the error message.
    pub what: &'static str,
}

/// The error for an input that expands beyond a [`Limit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there are too many {}; the limit is {}", .0.what, .0.max)]
pub struct LimitExceeded(pub Limit);

impl Limit {
    /// Checks a number.
    ///
    /// # Errors
    /// Fails if it exceeds the limit.
    pub fn check(self, count: usize) -> Result<(), LimitExceeded> {
        if count <= self.max { Ok(()) } else { Err(LimitExceeded(self)) }
    }

    /// Appends to a list, and produces at most one item beyond the limit.
    ///
    /// # Errors
    /// Fails if the whole list exceeds the limit.
    pub fn extend<T>(
        self,
        list: &mut Vec<T>,
        items: impl IntoIterator<Item = T>,
    ) -> Result<(), LimitExceeded> {
        list.extend(items.into_iter().take((self.max + 1).saturating_sub(list.len())));
        self.check(list.len())
    }
}

impl JobSpec {
    /// Checks the lists and paths whose cost is multiplied by the number of nodes, tasks or jobs.
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check_limits(&self) -> Result<(), LimitExceeded> {
        NODE_NAMES.check(self.nodes.len_with_repeats().max(self.not_nodes.len_with_repeats()))?;
        LABELS.check(self.options.labels.len())?;
        LABELS.check(self.options.partition.as_ref().map_or(0, |list| list.split(',').count()))?;
        let setting = &self.setting;
        let mut paths = [&setting.stdin, &setting.stdout, &setting.stderr].into_iter().flatten();
        PATH_BYTES.check(setting.dir.len())?;
        paths.try_for_each(|path| PATH_BYTES.check(path.len()))
    }
}

/// The nodes that a job may use, or those that it must not.
pub const NODE_NAMES: Limit = Limit { max: NODES_MAX, what: "names in a job's list of nodes" };

/// The labels of a job, or its partitions.
pub const LABELS: Limit = Limit { max: 64, what: "labels or partitions of a job" };

/// The jobs that a job waits for.
pub const DEPENDENCIES: Limit = Limit { max: DEPENDENCIES_MAX, what: "jobs that this one depends on" };

/// A job's directory, or the name of one of its streams. Linux opens no longer path.
pub const PATH_BYTES: Limit = Limit { max: 4096, what: "bytes in a job's directory or file name" };

/// The jobs and tasks that one command names. One user cannot have more unfinished tasks.
pub const TASK_IDS: Limit = Limit { max: 200_000, what: "job and task IDs, with all ranges expanded" };

/// The options of a script's header, or of one of Slurm's commands.
pub const OPTIONS: Limit = Limit { max: 1000, what: "options" };

/// The indices of the arrays that later options of the same submission override.
pub const OVERRIDDEN_INDICES: Limit =
    Limit { max: 4 * ARRAY_TASKS_MAX as usize, what: "indices in repeated --array options" };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_expansion_ends_at_the_limit() {
        let (limit, mut list) = (Limit { max: 3, what: "things" }, vec![0]);
        assert_eq!(limit.extend(&mut list, [1, 2]), Ok(()));
        let error = limit.extend(&mut list, 3..).unwrap_err();
        assert_eq!(error.to_string(), "there are too many things; the limit is 3");
        assert_eq!(list, [0, 1, 2, 3]);
    }
}
