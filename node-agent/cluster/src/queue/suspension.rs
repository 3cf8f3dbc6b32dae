//! Tasks that are frozen or saved at their home. They need storage format 3, and [some](KeptTask) need format 4.
//!
//! A suspended task waits like any other, but keeps its attempt, and only its home can claim it again.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::wire::added;

use super::progress::stale_error;
use super::{AttemptEnd, AttemptUsage, Job, JobSpec, Queue, Refused, Task, TaskId, TaskState};
use crate::format::{StorageFormat, is_default};
use crate::membership::NODES_MAX;

/// Why a home suspends a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuspendCause {
    /// A user has asked for it.
    Request,
    /// The home is drained for a reboot.
    Drain,
    /// The home is shutting down.
    Shutdown,
    /// The job with this number needs its place.
    Preemption(u64),
    /// The task was lost, and continues from its periodic checkpoint.
    Loss,
}

/// The latest suspension of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The home, which has the checkpoint.
    pub node: NodeId,
    /// The number of the suspension in its attempt, from 1. A failure to resume counts as another one.
    pub number: u32,
    /// Why the task was suspended.
    pub cause: SuspendCause,
    /// Why the task could not be resumed. Its job is then held.
    pub resume_error: Option<String>,
    /// When the task has stopped running.
    pub at_unix_ms: u64,
    /// How long the attempt has run until then.
    pub run_ms: u64,
    /// The attempt's usage until then.
    pub usage: AttemptUsage,
    /// What the task's processes keep at its home.
    #[serde(default, with = "added", skip_serializing_if = "is_default")]
    pub kept: KeptTask,
}

/// The state of a suspended task that exists only in its frozen processes. The default is that of a task which is saved
/// and holds nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptTask {
    /// Why the task has no checkpoint, so that a reboot would end it. This can name the user's files.
    pub unsaved_reason: Option<String>,
    /// Whether it keeps all its memory, and its devices.
    pub is_only_stopped: bool,
    /// The memory that its processes have.
    pub memory_bytes: u64,
    /// Whether it is only stopped because its owner has asked for that. The queue sets this.
    pub is_stopped_by_owner: bool,
    /// Set while its checkpoint could not be restored after a reboot.
    pub unusable: Option<UnusableCheckpoint>,
}

/// A checkpoint that would leave its job held after a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnusableCheckpoint {
    /// Why, such as a change of an open file. This can name the user's files.
    pub reason: String,
    /// Whether its home has failed to write a new one.
    pub is_renewal_refused: bool,
}

impl KeptTask {
    /// Returns whether its home knows more about the checkpoint. The reasons are not compared, because the queue truncates its own.
    #[must_use]
    pub fn needs_report_of(&self, unusable: Option<&UnusableCheckpoint>) -> bool {
        let state = |it: Option<&UnusableCheckpoint>| it.map(|it| it.is_renewal_refused);
        state(self.unusable.as_ref()) != state(unusable)
    }

    /// Returns whether the task counts towards its user's caps as if it ran. Its owner could otherwise fill a cap with
    /// other jobs, and so keep its memory and devices without a time limit.
    #[must_use]
    pub fn stays_within_caps(&self) -> bool {
        self.is_only_stopped && !self.is_stopped_by_owner
    }

    /// Returns the part of a task's reservation of memory that continues.
    #[must_use]
    pub fn reserved_bytes(&self, spec: &JobSpec) -> u64 {
        if self.is_only_stopped { spec.memory_bytes } else { self.memory_bytes.min(spec.memory_bytes) }
    }
}

impl Suspension {
    /// Returns whether the task has a checkpoint.
    #[must_use]
    pub fn is_saved(&self) -> bool {
        self.kept.unsaved_reason.is_none()
    }

    /// Returns whether the task would continue after a reboot of its home.
    #[must_use]
    pub fn survives_reboot(&self) -> bool {
        self.is_saved() && self.kept.unusable.is_none()
    }

    /// Returns whether only its end can make a reboot safe, so that it may continue at a drained home.
    #[must_use]
    pub fn must_finish_before_reboot(&self) -> bool {
        !self.is_saved() || self.kept.unusable.as_ref().is_some_and(|unusable| unusable.is_renewal_refused)
    }
}

impl JobSpec {
    /// Returns why its tasks can only be stopped, if that is known in advance.
    #[must_use]
    pub fn obstacle_to_saving(&self) -> Option<&'static str> {
        self.needs_devices().then_some("it holds devices")
    }
}

/// The state of a request to suspend a running task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuspendRequest {
    /// A user has asked for it, and the home has not answered.
    Pending,
    /// The task could not be saved, and continues.
    Refused {
        /// The obstacle, which can name the user's files.
        reason: String,
        /// The time of the refusal.
        at_unix_ms: u64,
    },
}

impl Task {
    /// Returns the suspension of a task that is suspended now.
    #[must_use]
    pub fn suspension(&self) -> Option<&Suspension> {
        self.marks.last_suspension.as_deref().filter(|_| self.state == TaskState::Waiting)
    }

    /// Returns the home of a task that is running, is suspended or has run.
    #[must_use]
    pub fn home(&self) -> Option<NodeId> {
        self.state.last_home().or(self.suspension().map(|suspension| suspension.node))
    }

    /// Returns how often the current attempt has been suspended.
    #[must_use]
    pub fn suspension_count(&self) -> u32 {
        self.marks.last_suspension.as_ref().map_or(0, |suspension| suspension.number)
    }

    /// Returns how long the current attempt has run before its latest claim.
    #[must_use]
    pub fn earlier_run_ms(&self) -> u64 {
        self.marks.last_suspension.as_ref().map_or(0, |suspension| suspension.run_ms)
    }

    /// Returns when the attempt of a running or suspended task has started.
    #[must_use]
    pub fn started_unix_ms(&self) -> Option<u64> {
        let first =
            self.marks.last_suspension.as_ref().and_then(|suspension| suspension.usage.started_unix_ms);
        first.or(self.state.claimed_unix_ms())
    }

    /// Returns how long the current or the final attempt has been suspended until now.
    #[must_use]
    pub fn suspended_ms(&self, now_unix_ms: u64) -> u64 {
        let (started, until, run_ms) = match (&self.state, self.recorded.as_ref().map(|last| &last.usage)) {
            (TaskState::Ended { .. }, Some(usage)) => {
                (Some(usage.started_unix_ms), usage.ended_unix_ms, usage.run_ms)
            }
            (state, _) => (
                self.started_unix_ms(),
                state.claimed_unix_ms().unwrap_or(now_unix_ms),
                self.earlier_run_ms(),
            ),
        };
        started.map_or(0, |started| until.saturating_sub(started).saturating_sub(run_ms))
    }

    /// Returns whether a user waits for the task's home to suspend it.
    #[must_use]
    pub fn is_suspension_requested(&self) -> bool {
        self.marks.suspend_request.as_deref() == Some(&SuspendRequest::Pending)
    }

    /// Returns why and when the running task could not be suspended.
    #[must_use]
    pub fn suspend_refusal(&self) -> Option<(&str, u64)> {
        match self.marks.suspend_request.as_deref()? {
            SuspendRequest::Refused { reason, at_unix_ms } => Some((reason, *at_unix_ms)),
            SuspendRequest::Pending => None,
        }
    }

    /// Returns whether a drain or a preemption may try to suspend the task now.
    #[must_use]
    pub fn may_try_suspension(&self, now_unix_ms: u64) -> bool {
        self.suspend_refusal()
            .is_none_or(|(_, at_unix_ms)| now_unix_ms.abs_diff(at_unix_ms) >= SUSPEND_RETRY_MS)
    }
}

impl Job {
    /// Iterates in ascending order over the suspended tasks.
    pub fn suspended_tasks(&self) -> impl Iterator<Item = (TaskId, &Suspension)> {
        let suspension =
            |index| Some((TaskId { job: self.id, index }, self.stored_task(index)?.suspension()?));
        self.indices_to_retry().filter_map(suspension)
    }

    /// Returns whether the time limit of a suspended task runs on. Its owner could otherwise keep memory and devices from
    /// other users for ever.
    #[must_use]
    pub fn counts_time_of(&self, suspension: &Suspension) -> bool {
        let KeptTask { is_only_stopped, is_stopped_by_owner, .. } = suspension.kept;
        is_only_stopped
            && (is_stopped_by_owner || self.held)
            && !self.marks.is_held_by_root
            && self.owner.uid != 0
    }

    /// Returns whether a suspended task keeps all its memory and devices.
    pub(super) fn has_stopped_task(&self) -> bool {
        self.suspended_tasks().any(|(_, suspension)| suspension.kept.is_only_stopped)
    }

    /// Holds the job, and asks the homes of its running tasks to suspend them.
    pub(super) fn request_suspension(&mut self, uid: u32) {
        self.held = true;
        self.marks.is_held_by_root |= uid != self.owner.uid;
        self.change_tasks(|task| task.state.node().is_some(), Some(SuspendRequest::Pending));
    }

    pub(super) fn withdraw_suspend_requests(&mut self) {
        self.change_tasks(Task::is_suspension_requested, None);
    }

    fn change_tasks(&mut self, is_selected: impl Fn(&Task) -> bool, request: Option<SuspendRequest>) {
        let selected = self.stored_tasks().filter(|(_, task)| is_selected(task)).map(|(index, _)| index);
        for index in selected.collect::<Vec<_>>() {
            self.tasks.entry(index).or_default().marks.suspend_request = request.clone().map(Box::new);
        }
    }
}

impl Queue {
    /// Iterates over the suspended tasks of one home.
    pub fn tasks_suspended_at(&self, node: NodeId) -> impl Iterator<Item = TaskId> {
        self.suspended_tasks().filter(move |(.., suspension)| suspension.node == node).map(|(id, ..)| id)
    }

    /// Iterates over all suspended tasks.
    pub fn suspended_tasks(&self) -> impl Iterator<Item = (TaskId, &Arc<Job>, &Suspension)> {
        self.unfinished_jobs()
            .flat_map(|job| job.suspended_tasks().map(move |(id, suspension)| (id, job, suspension)))
    }

    /// Returns why a running task can never be suspended, as far as the queue knows.
    #[must_use]
    pub fn obstacle_to_suspension(&self, id: TaskId) -> Option<&'static str> {
        let spec = &self.job(id.job)?.spec;
        let obstacles = [
            spec.obstacle_to_saving().filter(|_| self.format < StorageFormat::V4),
            spec.options.console_port.is_some().then_some("it is interactive"),
            self.guest_reservation(id).map(|_| "its memory is reserved at another node"),
        ];
        obstacles.into_iter().flatten().next()
    }

    /// Lets a running task wait. A cancelled or requeued one is refused, because its home must report its end.
    pub(super) fn suspend_task(
        &mut self,
        id: TaskId,
        attempt: u32,
        mut suspension: Suspension,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        let is_lost_while_suspended = |task: &Task| {
            let is_earlier =
                |earlier: &Suspension| earlier.node == suspension.node && earlier.number < suspension.number;
            suspension.cause == SuspendCause::Loss
                && task.attempt == attempt
                && task.suspension().is_some_and(is_earlier)
        };
        if job.stored_task(id.index).is_some_and(is_lost_while_suspended) {
            // It has the same place in the queue, and only keeps nothing any more.
            let earlier = job.tasks.entry(id.index).or_default().marks.last_suspension.as_mut();
            earlier
                .into_iter()
                .for_each(|it| (it.number, it.kept) = (suspension.number, KeptTask::default()));
            return Ok(());
        }
        let task = job.running_attempt(id, attempt, suspension.node)?;
        if suspension.number <= task.suspension_count() || task.must_stop() {
            return Err(stale_error(job, id, attempt));
        }
        suspension.usage.guest_cpu_ms.truncate(NODES_MAX);
        suspension.resume_error = suspension.resume_error.map(|reason| job.truncated_reason(reason));
        suspension.kept.unsaved_reason =
            suspension.kept.unsaved_reason.map(|reason| job.truncated_reason(reason));
        suspension.kept.unusable = None;
        suspension.kept.is_stopped_by_owner = suspension.kept.is_only_stopped
            && suspension.cause == SuspendCause::Request
            && !job.marks.is_held_by_root;
        job.held |= suspension.resume_error.is_some();
        self.charge_attempt(id, suspension.at_unix_ms);
        let task = self.job_of_task_mut(id)?.tasks.entry(id.index).or_default();
        task.marks.last_suspension = Some(Box::new(suspension));
        self.let_task_wait(id)
    }

    /// Records that a task could not be saved. A job of which nothing is suspended or waiting is no longer held.
    pub(super) fn refuse_suspension(
        &mut self,
        (id, attempt, node): (TaskId, u32, NodeId),
        reason: String,
        at_unix_ms: u64,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        let was_requested = job.running_attempt(id, attempt, node)?.is_suspension_requested();
        let refusal = SuspendRequest::Refused { reason: job.truncated_reason(reason), at_unix_ms };
        job.tasks.entry(id.index).or_default().marks.suspend_request = Some(Box::new(refusal));
        if was_requested && job.waiting_count() == 0 && !job.tasks.values().any(Task::is_suspension_requested)
        {
            job.lift_hold();
        }
        Ok(())
    }

    /// Records whether the checkpoint of a suspended task could be restored after a reboot.
    pub(super) fn set_unusable_checkpoint(
        &mut self,
        (id, attempt, node): (TaskId, u32, NodeId),
        number: u32,
        unusable: Option<UnusableCheckpoint>,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        let task = job.stored_task(id.index).filter(|task| task.attempt == attempt);
        if task.and_then(Task::suspension).is_none_or(|it| (it.node, it.number) != (node, number)) {
            return Err(stale_error(job, id, attempt));
        }
        let unusable =
            unusable.map(|it| UnusableCheckpoint { reason: job.truncated_reason(it.reason), ..it });
        if let Some(suspension) = &mut job.tasks.entry(id.index).or_default().marks.last_suspension {
            suspension.kept.unusable = unusable;
        }
        Ok(())
    }

    /// Ends an attempt whose home reports its end while it is suspended. Returns false for any other attempt.
    pub(super) fn end_kept_task(
        &mut self,
        (id, attempt, node): (TaskId, u32, NodeId),
        end: &AttemptEnd,
        at_unix_ms: u64,
    ) -> bool {
        let Some(job) = self.job(id.job).filter(|_| self.format >= StorageFormat::V4) else { return false };
        let is_reported =
            |task: &&Task| task.attempt == attempt && task.suspension().is_some_and(|it| it.node == node);
        let Some(task) = job.stored_task(id.index).filter(is_reported) else { return false };
        let (will_retry, end) =
            (job.will_retry(task, end), end.clone().with_truncated_reason(job.task_count()));
        self.end_suspended_task(id, end, will_retry, Some(at_unix_ms));
        true
    }

    /// Ends the attempts of a job's suspended tasks that are cancelled or requeued. Their homes kill the frozen processes.
    pub(super) fn end_unwanted_suspensions(&mut self, id: u64, at_unix_ms: Option<u64>) {
        let Some(job) = self.job(id).cloned() else { return };
        let end = AttemptEnd::Signal(SIGKILL);
        for (id, _) in job.suspended_tasks() {
            if let Some(task) = job.stored_task(id.index).filter(|task| task.must_stop()) {
                self.end_suspended_task(id, end.clone(), job.will_retry(task, &end), at_unix_ms);
            }
        }
    }

    /// Ends the attempt of a suspended task, by default at the time of its suspension.
    pub(super) fn end_suspended_task(
        &mut self,
        id: TaskId,
        end: AttemptEnd,
        will_retry: bool,
        at_unix_ms: Option<u64>,
    ) {
        let Some(job) = self.job_mut(id.job) else { return };
        let Some(task) = job.tasks.get_mut(&id.index) else { return };
        let Some(Suspension { node, usage, at_unix_ms: suspended_unix_ms, .. }) = task.suspension().cloned()
        else {
            return;
        };
        let at_unix_ms = at_unix_ms.unwrap_or(suspended_unix_ms);
        // It is accounted for like a task that has been resumed for no time.
        task.state = TaskState::Running { node, pid: None, at_unix_ms };
        job.retry_queue.remove(&id.index);
        job.active_count += 1;
        self.record_usage(id, &end, usage, at_unix_ms);
        self.end_attempt(id, end, will_retry, at_unix_ms);
    }
}

/// Time after a refusal before a drain or a preemption tries again. Each try brings the task's processes home.
pub const SUSPEND_RETRY_MS: u64 = 30_000;

const SIGKILL: i32 = 9;

#[cfg(test)]
mod tests;
