//! Decides which tasks a node claims before it has capacity for them.
//!
//! A commit takes longer than a short task runs, so cores would be idle most of the time. While the tasks of an array
//! are short and nothing else waits, its home therefore claims the next few in advance, and prepares their parents.
//!
//! Prefetching does not change what starts when. The home schedules as if the prefetched tasks were still waiting, so
//! holds, drains, caps and the order of the queue apply to each start. A task whose turn does not come within
//! [`PREFETCH_TIMEOUT`] is given back, and so is one that a restarted agent finds ([rule 4](crate::step)).

use std::sync::Arc;
use std::time::Duration;

use cluster::StorageFormat;
use cluster::queue::{CapKind, Command, Home, Job, Queue, TaskId, TaskState};
use transport::NodeId;

use crate::schedule::{Delay, Plan};

#[cfg(test)]
mod tests;

/// The most recent tasks that have ended at this node, as far as they were short and belong to one job.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShortTaskStreak {
    job: u64,
    length: u32,
}

impl ShortTaskStreak {
    /// Counts a task of `job` that has ended.
    pub fn on_task_ended(&mut self, job: u64, is_short: bool) {
        let before = if self.job == job { self.length } else { 0 };
        *self = ShortTaskStreak { job, length: if is_short { before.saturating_add(1) } else { 0 } };
    }

    /// Returns the job whose tasks node `me` should prefetch after the scheduling pass that made `plan`, if any.
    #[must_use]
    pub fn job_to_prefetch<'a>(self, queue: &Queue, plan: &Plan<'a>, me: NodeId) -> Option<&'a Arc<Job>> {
        let job = plan.starts.first()?.job;
        let is_short = job.id == self.job && self.length >= STREAK_LENGTH_MIN;
        let is_alone =
            plan.starts.iter().all(|start| start.task.job == job.id && start.home == me && !start.is_away())
                && plan.delays == [(job.id, Delay::NoCapacity)];
        // The queue and the other nodes count a prefetched task as running. It would use up a limit or a device, and
        // two homes of one job would each wait for the other's.
        let has_limit = job.spec.array.as_ref().is_none_or(|array| array.max_concurrent().is_some())
            || CapKind::ALL.into_iter().any(|kind| queue.settings().cap(job.owner.uid, kind).is_some());
        let has_conditions = job.has_conditions_by_task() || job.spec.options.newer.failures_max.is_some();
        let is_suitable = !has_limit
            && !has_conditions
            && !job.spec.is_exclusive()
            && !job.spec.needs_devices()
            && job.spec.home != Home::Any;
        (is_short && is_alone && is_suitable && queue.format() >= StorageFormat::V2).then_some(job)
    }
}

/// Returns how many prefetched tasks a node keeps while it runs this many short ones.
#[must_use]
pub fn prefetch_depth(running_tasks: usize) -> usize {
    (running_tasks * PREFETCHED_PER_RUNNING_TASK).min(PREFETCHED_TASKS_MAX)
}

/// Returns the command that gives back an attempt, if `node` has claimed it.
#[must_use]
pub fn unclaim_command(queue: &Queue, task: TaskId, attempt: u32, node: NodeId) -> Option<Command> {
    let stored = queue.job(task.job)?.stored_task(task.index)?;
    let TaskState::Running { node: home, at_unix_ms, .. } = stored.state else { return None };
    let command = Command::Unclaim { task, attempt, node, claimed_unix_ms: at_unix_ms };
    (home == node && stored.attempt == attempt).then_some(command)
}

/// Time for which a prefetched task waits for its turn.
pub const PREFETCH_TIMEOUT: Duration = Duration::from_millis(200);

/// Number of consecutive short tasks after which the next ones are assumed to be short too.
const STREAK_LENGTH_MIN: u32 = 8;

/// Number of short tasks that one core runs while a claim is committed on a busy node.
const PREFETCHED_PER_RUNNING_TASK: usize = 4;

/// Maximum number of prefetched tasks of one node.
const PREFETCHED_TASKS_MAX: usize = 64;
