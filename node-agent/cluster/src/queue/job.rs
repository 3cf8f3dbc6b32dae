//! Jobs and their tasks, as stored in the replicated state.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::str::FromStr;

use derive_more::Display;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::text::Text;
use transport::wire::added;

use super::spec::JobSpec;
use super::suspension::{SuspendRequest, Suspension};
use super::usage::{RecordedAttempt, UsageRecord};

mod end;
mod tasks;

pub use end::{AttemptEnd, CANCELLED_EXIT_CODE, TIME_LIMIT_EXIT_CODE};

/// Credentials of the submitting user, as reported by the kernel of the submitting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOwner {
    /// User ID.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
    /// The user's name at the submitting node, or the user ID as text if it has none there. `None` at format 1.
    #[serde(default, with = "transport::wire::added")]
    pub name: Option<Text>,
}

/// Identifies a task of a job. It is displayed as `71_3`; [`Job::task_label`] omits the index for a job that is not an
/// array.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[display("{job}_{index}")]
pub struct TaskId {
    /// Job number.
    pub job: u64,
    /// Index in the array; 0 if the job is not an array.
    pub index: u32,
}

/// A submitted job with the state of its tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Job number, which is never reused.
    pub id: u64,
    /// The submitting user.
    pub owner: JobOwner,
    /// The node at which the job was submitted.
    pub origin: NodeId,
    /// The job description.
    pub spec: JobSpec,
    /// Submission time, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
    /// Whether the job is held, so that no more of its tasks start.
    pub held: bool,
    /// Unfinished jobs that this job depends on.
    pub waits_for: BTreeSet<u64>,
    /// Time at which the last task ended.
    pub finished_at_unix_ms: Option<u64>,
    /// The tasks that were ever claimed or were cancelled individually, by index. All others are waiting for their
    /// first attempt.
    #[serde(with = "crate::shared_map")]
    pub(super) tasks: OrdMap<u32, Task>,
    /// Index of the first task that was never started, if any. Later tasks may have been cancelled individually.
    pub(super) next_unstarted: Option<u32>,
    /// The result and end time shared by all tasks that were cancelled together before their first attempt.
    pub(super) unstarted_end: Option<(AttemptEnd, u64)>,
    /// Indices of the tasks that wait for a retry, or whose claim was undone.
    pub(super) retry_queue: BTreeSet<u32>,
    /// Number of running tasks.
    pub(super) active_count: u32,
    /// Number of tasks that have ended and will not be retried.
    pub(super) ended_count: u32,
    /// Number of ended tasks whose result is not status 0.
    pub(super) failed_count: u32,
    /// Encoded size of the job description.
    pub(super) spec_bytes: usize,
    /// For an array, the usage of all its attempts that have ended.
    #[serde(default, with = "added")]
    pub(super) array_usage: Option<Box<UsageRecord>>,
    /// The state that needs storage format 3.
    #[serde(default, with = "added", skip_serializing_if = "crate::format::is_default")]
    pub marks: JobMarks,
}

/// The part of a job's state that release 0.2.0 lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMarks {
    /// Number of tasks that have run the stored script instead of its file.
    pub stored_script_tasks: u32,
    /// Whether only root may release the job's hold.
    pub is_held_by_root: bool,
    /// Whether the time limit has changed since the submission.
    pub has_new_time_limit: bool,
    /// Whether the job is held because it may have run between a backup and its restore.
    #[serde(default, skip_serializing_if = "crate::format::is_default")]
    pub is_held_by_restore: bool,
}

/// The state of one task of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Number of the current attempt, counted from 0.
    pub attempt: u32,
    /// Number of attempts whose result is unknown because their home or guest failed. They do not count as retries.
    pub losses: u32,
    /// Whether the task is waiting, running or has ended.
    pub state: TaskState,
    /// The reason for cancellation, if the task is being cancelled.
    pub cancel: Option<String>,
    /// Result of the previous attempt.
    pub last_end: Option<AttemptEnd>,
    /// The node at which the previous attempt ran.
    pub node_before: Option<NodeId>,
    /// The usage of the last attempt that has ended.
    #[serde(default, with = "added")]
    pub recorded: Option<Box<RecordedAttempt>>,
    /// The state that needs storage format 3.
    #[serde(default, with = "added", skip_serializing_if = "crate::format::is_default")]
    pub marks: TaskMarks,
}

/// The part of a task's state that release 0.2.0 lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskMarks {
    /// Whether any attempt has run the stored script instead of its file.
    pub has_used_stored_script: bool,
    /// Whether the current attempt is to be stopped and followed by another.
    pub is_requeue_requested: bool,
    /// Number of attempts that have ended in that way. They do not count as retries.
    pub requeues: u32,
    /// The latest suspension of the current attempt.
    #[serde(default)]
    pub last_suspension: Option<Box<Suspension>>,
    /// Whether the running task is to be suspended, or could not be.
    #[serde(default)]
    pub suspend_request: Option<Box<SuspendRequest>>,
    /// Whether the home of an attempt has kept its steps. It needs storage format 4.
    #[serde(default, skip_serializing_if = "crate::format::is_default")]
    pub has_steps: bool,
}

/// The lifecycle state of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// The task is waiting to be started.
    #[default]
    Waiting,
    /// A home node has claimed the task and is running it.
    Running {
        /// The task's home node.
        node: NodeId,
        /// PID at the home node, once the program has started.
        pid: Option<u32>,
        /// Time at which the task was claimed.
        at_unix_ms: u64,
    },
    /// The task has ended and will not be retried.
    Ended {
        /// The node at which the task ran, if it ran.
        node: Option<NodeId>,
        /// Result of the task.
        end: AttemptEnd,
        /// Time at which the task ended.
        at_unix_ms: u64,
    },
}

impl Job {
    /// Returns the key that orders jobs in the queue: by priority, then by age.
    #[must_use]
    pub fn sort_key(&self) -> (Reverse<u8>, u64) {
        (Reverse(self.spec.priority), self.id)
    }

    /// Returns the number of tasks.
    #[must_use]
    pub fn task_count(&self) -> u32 {
        self.spec.task_count()
    }

    /// Returns whether the job has a task with this index.
    #[must_use]
    pub fn has_task(&self, index: u32) -> bool {
        self.spec.array.as_ref().map_or(index == 0, |array| array.contains(index))
    }

    /// Returns the user-facing name of a task: `71`, or `71_3` in an array.
    #[must_use]
    pub fn task_label(&self, index: u32) -> String {
        match self.spec.array {
            Some(_) => TaskId { job: self.id, index }.to_string(),
            None => self.id.to_string(),
        }
    }

    /// Returns the number of running tasks.
    #[must_use]
    pub fn running_count(&self) -> u32 {
        self.active_count
    }

    /// Returns the number of tasks that have ended.
    #[must_use]
    pub fn ended_count(&self) -> u32 {
        self.ended_count
    }

    /// Returns the number of tasks that have ended with anything but status 0.
    #[must_use]
    pub fn failed_count(&self) -> u32 {
        self.failed_count
    }

    /// Returns the number of waiting tasks.
    #[must_use]
    pub fn waiting_count(&self) -> u32 {
        self.task_count() - self.active_count - self.ended_count
    }

    /// Returns whether all tasks have ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.ended_count == self.task_count()
    }

    /// Shortens a text that is stored with one of the tasks.
    pub(super) fn truncated_reason(&self, mut reason: String) -> String {
        reason.truncate(reason.floor_char_boundary(end_reason_bytes_max(self.task_count())));
        reason
    }

    /// Returns an upper bound for the job's current size in the replicated state.
    pub(super) fn stored_bytes(&self) -> usize {
        JOB_OVERHEAD_BYTES + self.spec_bytes + self.tasks.len() * task_bytes_max(self.task_count())
    }

    /// Returns an upper bound for the job's size once all its tasks have run.
    pub(super) fn reserved_bytes(&self) -> usize {
        job_bytes_max(self.spec_bytes, self.task_count())
    }

    /// Returns whether the array's concurrency limit, which also counts the suspended tasks, lets another task begin.
    pub(super) fn has_room_for_new_task(&self) -> bool {
        let has_limit = self.spec.array.as_ref().is_some_and(|array| array.max_concurrent().is_some());
        self.startable_task_count() as usize > if has_limit { self.suspended_tasks().count() } else { 0 }
    }

    /// Returns how many tasks may start or be resumed now under the array's concurrency limit.
    #[must_use]
    pub fn startable_task_count(&self) -> u32 {
        let max_concurrent =
            self.spec.array.as_ref().and_then(|array| array.max_concurrent()).unwrap_or(u32::MAX);
        max_concurrent.saturating_sub(self.active_count).min(self.waiting_count())
    }
}

impl TaskState {
    /// Returns the home of a running task.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            TaskState::Running { node, .. } => Some(*node),
            TaskState::Waiting | TaskState::Ended { .. } => None,
        }
    }

    /// Returns the time at which a running task was claimed. It tells the claims of one attempt apart.
    #[must_use]
    pub fn claimed_unix_ms(&self) -> Option<u64> {
        match self {
            TaskState::Running { at_unix_ms, .. } => Some(*at_unix_ms),
            TaskState::Waiting | TaskState::Ended { .. } => None,
        }
    }

    /// Returns the home of a task that is running or has run.
    #[must_use]
    pub fn last_home(&self) -> Option<NodeId> {
        match self {
            TaskState::Ended { node, .. } => *node,
            _ => self.node(),
        }
    }

    /// Returns the result, if the task has ended.
    #[must_use]
    pub fn result(&self) -> Option<&AttemptEnd> {
        match self {
            TaskState::Ended { end, .. } => Some(end),
            _ => None,
        }
    }

    /// Returns the task's state as one word, for display.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            TaskState::Waiting => "waiting",
            TaskState::Running { pid: None, .. } => "starting",
            TaskState::Running { .. } => "running",
            TaskState::Ended { end, .. } => end.name(),
        }
    }
}

/// Returns an upper bound for the size of a job with `count` tasks once all have run.
pub(super) fn job_bytes_max(spec_bytes: usize, count: u32) -> usize {
    (count as usize).saturating_mul(task_bytes_max(count)).saturating_add(JOB_OVERHEAD_BYTES + spec_bytes)
}

/// Returns an upper bound for the size of one task in a job with `count` tasks.
fn task_bytes_max(count: u32) -> usize {
    TASK_OVERHEAD_BYTES + end_reason_bytes_max(count)
}

/// Returns the maximum length of the text that says why a task was cancelled, lost or not started, in a job with
/// `count` tasks.
fn end_reason_bytes_max(count: u32) -> usize {
    (END_REASON_BYTES_PER_JOB / count.max(1) as usize)
        .clamp(END_REASON_BYTES_RANGE.0, END_REASON_BYTES_RANGE.1)
}

impl FromStr for TaskId {
    type Err = ();

    fn from_str(text: &str) -> Result<TaskId, ()> {
        let (job, index) = text.split_once('_').ok_or(())?;
        Ok(TaskId { job: job.parse().map_err(drop)?, index: index.parse().map_err(drop)? })
    }
}

/// Total bytes for the texts that say why the tasks of one job were cancelled, lost or not started.
const END_REASON_BYTES_PER_JOB: usize = 32 * 1024;

/// Lower and upper bound of the size limit for the text that says why one task has ended. Such texts can get long,
/// because dependent jobs quote why the first one was cancelled.
const END_REASON_BYTES_RANGE: (usize, usize) = (40, 400);

/// Bytes that a job takes in the replicated state, without its description and tasks.
const JOB_OVERHEAD_BYTES: usize = 128;

/// Bytes that a task takes in the replicated state, without the text that says why it has ended.
const TASK_OVERHEAD_BYTES: usize = 128;
