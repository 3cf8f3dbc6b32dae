//! State transitions of tasks.

use transport::NodeId;

use super::command::Refused;
use super::job::{AttemptEnd, Job, Task, TaskId, TaskState};
use super::spec::Restart;
use super::usage::AttemptUsage;
use super::{Devices, Queue, RETRIES_MAX};

impl Queue {
    /// Lets a home claim a task. Repeating the claim succeeds, because the home may have restarted or missed the reply.
    pub(super) fn claim_task(
        &mut self,
        id: TaskId,
        attempt: u32,
        node: NodeId,
        at_unix_ms: u64,
    ) -> Result<(), Refused> {
        let is_singleton = self.job(id.job).is_some_and(|job| job.spec.options.is_singleton);
        let has_namesake = is_singleton && self.waiting_singletons().contains_key(&id.job);
        let is_dependent = self.job(id.job).is_some_and(|job| {
            self.awaited_jobs(job).next().or_else(|| self.awaited_counterpart(job, id.index)).is_some()
        });
        let job = self.job_of_task_mut(id)?;
        if job.running_attempt(id, attempt, node).is_ok() {
            return Ok(());
        }
        let task = job.tasks.get(&id.index);
        let is_next = job.retry_queue.contains(&id.index) || task.is_none() && job.next_unstarted.is_some();
        let current_attempt = task.map_or(0, |task| task.attempt);
        let is_released = !job.held && !is_dependent && !has_namesake && job.has_begun(at_unix_ms);
        let has_place = match task.and_then(Task::suspension) {
            Some(suspension) => suspension.node == node,
            None => job.has_room_for_new_task(),
        };
        if !is_next || current_attempt != attempt || !is_released || !has_place {
            return Err(stale_error(job, id, attempt));
        }
        let devices = self.devices_for_claim(id, attempt, node)?;
        self.devices.assign(id, node, devices);
        let job = self.job_of_task_mut(id)?;
        job.retry_queue.remove(&id.index);
        job.tasks.entry(id.index).or_default().state = TaskState::Running { node, pid: None, at_unix_ms };
        job.active_count += 1;
        job.advance_next_unstarted();
        self.running.insert(id);
        Ok(())
    }

    /// Undoes a claim. A cancelled or requeued task is refused, because its home must report its end.
    pub(super) fn unclaim_task(
        &mut self,
        id: TaskId,
        attempt: u32,
        node: NodeId,
        claimed_unix_ms: u64,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        let task = job.running_attempt(id, attempt, node)?;
        let claim = TaskState::Running { node, pid: None, at_unix_ms: claimed_unix_ms };
        if task.state != claim || task.must_stop() {
            return Err(stale_error(job, id, attempt));
        }
        self.let_task_wait(id)
    }

    /// Lets a running task wait again in the same attempt.
    pub(super) fn let_task_wait(&mut self, id: TaskId) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        let task = job.tasks.entry(id.index).or_default();
        (task.state, task.marks.suspend_request) = (TaskState::Waiting, None);
        job.retry_queue.insert(id.index);
        job.active_count -= 1;
        // The frozen processes of a suspended task still have its devices open.
        if job.tasks[&id.index].suspension().is_some() {
            self.guest_reservations.release(id);
        } else {
            self.release_resources(id);
        }
        self.running.remove(&id);
        Ok(())
    }

    fn release_resources(&mut self, id: TaskId) {
        self.devices.release(id);
        self.guest_reservations.release(id);
    }

    /// Chooses the devices of a task that `node` claims. Refuses the claim if the node has too few, or if the task
    /// would exceed a cap.
    fn devices_for_claim(&self, id: TaskId, attempt: u32, node: NodeId) -> Result<Devices, Refused> {
        let job = self.job(id.job).ok_or(Refused::NoSuchJob { job: id.job })?;
        let refusal = |state: &str| Refused::Stale { task: id, attempt, state: state.into() };
        if self.would_exceed_cap(job.owner.uid, &job.spec) {
            return Err(refusal("waiting at its user's cap"));
        }
        let kept = self.assigned_devices(id).cloned();
        kept.or_else(|| self.devices.choose(node, &job.spec)).ok_or_else(|| refusal("waiting for devices"))
    }

    /// Records the PID that a task's home reports for a running attempt.
    pub(super) fn set_pid(
        &mut self,
        id: TaskId,
        attempt: u32,
        node: NodeId,
        pid: u32,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        job.running_attempt(id, attempt, node)?;
        if let Some(Task { state: TaskState::Running { pid: stored, .. }, .. }) = job.tasks.get_mut(&id.index)
        {
            *stored = Some(pid);
        }
        Ok(())
    }

    /// Marks the tasks of a permanently removed node as lost. They are not restarted, because they may still be running
    /// there.
    pub(crate) fn mark_tasks_lost(&mut self, node: NodeId) {
        self.devices.declare(node, Devices::new());
        let tasks_on_node: Vec<(TaskId, u64)> = self
            .running_tasks()
            .filter_map(|(id, _, task)| match task.state {
                TaskState::Running { node: home, at_unix_ms, .. } if home == node => Some((id, at_unix_ms)),
                _ => None,
            })
            .collect();
        let end = AttemptEnd::Lost { reason: "its home node has left the cluster".into() };
        for (id, since_unix_ms) in tasks_on_node {
            self.record_usage(id, &end, AttemptUsage::default(), since_unix_ms);
            self.end_attempt(id, end.clone(), false, since_unix_ms);
        }
        for id in self.tasks_suspended_at(node).collect::<Vec<_>>() {
            self.end_suspended_task(id, end.clone(), false, None);
        }
    }

    /// Ends the current attempt of a running task, and queues a retry if `will_retry` is set.
    pub(super) fn end_attempt(&mut self, id: TaskId, mut end: AttemptEnd, will_retry: bool, at_unix_ms: u64) {
        self.charge_attempt(id, at_unix_ms);
        self.release_resources(id);
        let Some(job) = self.job_mut(id.job) else { return };
        let count = job.task_count();
        let Some(task) = job.tasks.get_mut(&id.index) else { return };
        job.active_count -= 1;
        if let (AttemptEnd::Lost { reason }, Some(_)) = (&mut end, task.suspend_refusal()) {
            reason.insert_str(0, "it could not be suspended (see its home's log); ");
            end = end.with_truncated_reason(count);
        }
        (task.marks.last_suspension, task.marks.suspend_request) = (None, None);
        let is_success = end.is_success();
        if will_retry {
            task.attempt += 1;
            if std::mem::take(&mut task.marks.is_requeue_requested) {
                task.marks.requeues += 1;
            } else {
                task.losses += u32::from(matches!(end, AttemptEnd::Lost { .. }));
            }
            task.node_before = task.state.node();
            task.state = TaskState::Waiting;
            task.last_end = Some(end);
            job.retry_queue.insert(id.index);
        } else {
            let end = match &task.cancel {
                Some(reason) if !end.is_success() => AttemptEnd::Cancelled { reason: reason.clone() },
                _ => end,
            };
            job.end_task(id.index, end, at_unix_ms);
        }
        self.running.remove(&id);
        if !is_success {
            self.limit_failures(id.job, at_unix_ms);
        }
        self.finish_job_if_done(id.job, at_unix_ms);
    }

    /// Ends a claimed task that was cancelled before its start like a waiting one: without a home, usage or charge.
    pub(super) fn cancel_unstarted_claim(&mut self, id: TaskId, reason: String, at_unix_ms: u64) {
        let Some(job) = self.job_mut(id.job) else { return };
        let Some(task) = job.tasks.get_mut(&id.index) else { return };
        task.state = TaskState::Waiting;
        job.active_count -= 1;
        job.end_task(id.index, AttemptEnd::Cancelled { reason }, at_unix_ms);
        self.release_resources(id);
        self.running.remove(&id);
        self.finish_job_if_done(id.job, at_unix_ms);
    }

    /// Cancels job `id`, or only its task `index`. Waiting tasks end now; running ones are marked for their homes to
    /// stop.
    pub(super) fn cancel(
        &mut self,
        id: u64,
        index: Option<u32>,
        uid: u32,
        at_unix_ms: u64,
    ) -> Result<(), Refused> {
        let job = self.job_if_owner_or_root(id, uid)?;
        if let Some(index) = index.filter(|index| !job.has_task(*index)) {
            return Err(Refused::NoSuchTask { job: id, index });
        }
        if job.is_finished() || index.is_some_and(|index| job.task_result(index).is_some()) {
            return Err(Refused::AlreadyFinished { job: id });
        }
        let reason = job.cancellation_reason(uid);
        let Some(job) = self.job_mut(id) else { return Err(Refused::NoSuchJob { job: id }) };
        let active = job.stored_tasks().filter(|(_, task)| task.is_in_progress()).map(|(at, _)| at);
        let selected: Vec<u32> = active.filter(|at| index.is_none_or(|index| index == *at)).collect();
        for at in selected {
            if let Some(task) = job.tasks.get_mut(&at) {
                task.cancel.get_or_insert_with(|| reason.clone());
            }
        }
        self.end_unwanted_suspensions(id, Some(at_unix_ms));
        let Some(job) = self.job_mut(id) else { return Ok(()) };
        match index {
            None => self.cancel_waiting_tasks(id, &reason, at_unix_ms),
            Some(index) if job.tasks.get(&index).is_none_or(|task| task.state == TaskState::Waiting) => {
                job.retry_queue.remove(&index);
                job.end_task(index, AttemptEnd::Cancelled { reason }, at_unix_ms);
                job.advance_next_unstarted();
            }
            Some(_) => {}
        }
        self.finish_job_if_done(id, at_unix_ms);
        Ok(())
    }

    /// Cancels the waiting tasks of job `id`, and lets the others run.
    pub(super) fn cancel_only_waiting(&mut self, id: u64, uid: u32, at_unix_ms: u64) -> Result<(), Refused> {
        let job = self.job_if_owner_or_root(id, uid)?;
        if job.waiting_count() as usize == job.suspended_tasks().count() {
            return Err(Refused::NoWaitingTasks { job: id });
        }
        let reason = job.cancellation_reason(uid);
        self.cancel_waiting_tasks(id, &reason, at_unix_ms);
        self.finish_job_if_done(id, at_unix_ms);
        Ok(())
    }

    /// Returns the job of a task for modification. Refuses a task that does not exist.
    pub(super) fn job_of_task_mut(&mut self, id: TaskId) -> Result<&mut Job, Refused> {
        let job = self.job_mut(id.job).ok_or(Refused::NoSuchJob { job: id.job })?;
        if !job.has_task(id.index) {
            return Err(Refused::NoSuchTask { job: id.job, index: id.index });
        }
        Ok(job)
    }
}

impl Task {
    /// Returns whether the task is running or suspended.
    #[must_use]
    pub fn is_in_progress(&self) -> bool {
        self.state.node().is_some() || self.suspension().is_some()
    }

    /// Returns why the task was cancelled, if its home's report `end` means that the program was never started. For a
    /// program that it has stopped, a home reports the exit status or signal.
    pub(super) fn reason_if_cancelled_unstarted(&self, end: &AttemptEnd) -> Option<String> {
        let is_unstarted = matches!(
            (&self.state, end),
            (TaskState::Running { pid: None, .. }, AttemptEnd::Cancelled { .. })
        );
        self.cancel.clone().filter(|_| is_unstarted)
    }
}

impl Job {
    /// Returns a task of this job if it is running this attempt at home `node`. Otherwise that node's report is stale.
    pub(super) fn running_attempt(&self, id: TaskId, attempt: u32, node: NodeId) -> Result<&Task, Refused> {
        let is_running_there = |task: &&Task| task.attempt == attempt && task.state.node() == Some(node);
        self.tasks.get(&id.index).filter(is_running_there).ok_or_else(|| stale_error(self, id, attempt))
    }

    /// Like [`Job::running_attempt`], but a report that names a claim is also stale under any other claim.
    pub(super) fn running_claim(
        &self,
        id: TaskId,
        attempt: u32,
        node: NodeId,
        claimed_unix_ms: Option<u64>,
    ) -> Result<&Task, Refused> {
        let task = self.running_attempt(id, attempt, node)?;
        if claimed_unix_ms.is_some() && claimed_unix_ms != task.state.claimed_unix_ms() {
            return Err(stale_error(self, id, attempt));
        }
        Ok(task)
    }

    fn cancellation_reason(&self, uid: u32) -> String {
        format!("by {}", if uid == self.owner.uid { "its owner" } else { "root" })
    }

    /// Returns the ID of the user who has cancelled a task, unless it has ended in another way.
    #[must_use]
    pub fn cancelled_by(&self, index: u32) -> Option<u32> {
        let AttemptEnd::Cancelled { reason } = self.task_result(index)? else { return None };
        [self.owner.uid, 0].into_iter().find(|uid| *reason == self.cancellation_reason(*uid))
    }

    /// Records the final result of a waiting or running task.
    pub(super) fn end_task(&mut self, index: u32, end: AttemptEnd, at_unix_ms: u64) {
        self.ended_count += 1;
        self.failed_count += u32::from(!end.is_success());
        let task = self.tasks.entry(index).or_default();
        task.state = TaskState::Ended { node: task.state.node(), end, at_unix_ms };
        task.last_end = None;
    }

    /// Returns whether `task` is started again if its current attempt has the result `end`.
    #[must_use]
    pub fn will_retry(&self, task: &Task, end: &AttemptEnd) -> bool {
        match end {
            _ if task.cancel.is_some() => false,
            _ if task.marks.is_requeue_requested => true,
            AttemptEnd::Exit(0) | AttemptEnd::Cancelled { .. } => false,
            AttemptEnd::Lost { .. } => self.spec.restart == Restart::Always && task.losses < RETRIES_MAX,
            _ => task.attempt - task.losses - task.marks.requeues < self.spec.retries,
        }
    }

    /// Advances to the next task that was never started, if the current one has been started or cancelled.
    pub(super) fn advance_next_unstarted(&mut self) {
        let array = self.spec.array.as_ref();
        while let Some(index) = self.next_unstarted.filter(|index| self.tasks.contains_key(index)) {
            self.next_unstarted = array.and_then(|array| array.next(index));
        }
    }
}

/// Builds the refusal for a claim or report that does not fit the task's current attempt and state.
pub(super) fn stale_error(job: &Job, task: TaskId, attempt: u32) -> Refused {
    let state = match job.tasks.get(&task.index) {
        Some(stored) => format!("{} in attempt {}", stored.state.name(), stored.attempt),
        None if job.unstarted_end.is_some() => "cancelled".into(),
        None => "waiting".into(),
    };
    Refused::Stale { task, attempt, state }
}
