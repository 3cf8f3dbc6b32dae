//! Passes a request to suspend an attempt to its parent, and the outcome to the queue.

use std::time::Duration;

use cluster::StorageFormat;
use cluster::queue::{AttemptUsage, Command, KeptTask, SuspendCause, Suspension, Task};
use machine::clock::unix_ms;
use machine::user_process::PinnedProcess;
use rustix::process::Signal;

use super::{AttemptReconciler, ReconcileError};
use crate::parent::WAKE_SIGNAL;
use crate::record::{Keeping, PendingRollback, RecordState, StartedProcess, SuspendedAttempt, TaskRecord};
use crate::step::DesiredState;
use crate::tree;

/// The outcome of a suspension, or of a resumption that has failed. A reason can name the owner's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SuspensionReport {
    /// The task is suspended.
    Suspended(SuspendCause, KeptTask),
    /// The task cannot be suspended for this reason, and keeps running.
    Refused(String),
    /// The task cannot be restored for this reason, and its job is held.
    Held(String),
    /// The task was lost, and goes back to its periodic checkpoint.
    RolledBack(PendingRollback),
    /// A periodic checkpoint has failed for this reason.
    NotSaved(String),
}

impl AttemptReconciler {
    /// Returns the number of this attempt's suspensions that the queue knows of.
    pub(super) fn reported_suspensions(&self) -> u32 {
        self.job.stored_task(self.task.index).map_or(0, Task::suspension_count)
    }

    pub(super) fn earlier_run_ms(&self) -> u64 {
        self.job.stored_task(self.task.index).map_or(0, Task::earlier_run_ms)
    }

    pub(super) async fn report_periodic_failure(
        &self,
        report: &mut Option<SuspensionReport>,
    ) -> Result<(), ReconcileError> {
        if self.job.spec.options.newer.checkpoint_interval_ms.is_some() && report.is_none() {
            let failure =
                self.access_record("read its record", |record| Ok(record.take_unreported_failure())).await?;
            *report = failure.map(SuspensionReport::NotSaved);
        }
        Ok(())
    }

    /// Reports that the job's parent has refused to suspend the program, or else asks it to if that is wanted.
    pub(super) async fn pass_suspend_request(
        &self,
        state: &RecordState,
        desired: DesiredState,
        report: &mut Option<SuspensionReport>,
    ) -> Result<(), ReconcileError> {
        let started = match (state, desired) {
            (RecordState::ParentAlive(Some(started)), DesiredState::Running { .. }) => started,
            (RecordState::ParentAlive(None), DesiredState::Cancelled) if self.reported_suspensions() > 0 => {
                // A restore can take long, or hang.
                return self.access_record("stop it", TaskRecord::request_stop).await;
            }
            _ => return Ok(()),
        };
        if self.cluster.format() < StorageFormat::V3 {
            return Ok(());
        }
        let refusal = self.access_record("read its record", |record| Ok(record.suspend_refusal())).await?;
        let reason = match (refusal, self.suspend_cause) {
            (None, None) => return Ok(()),
            (Some(reason), _) => reason,
            (None, Some(cause)) => match self.obstacle_to_suspension(started, cause) {
                Some(reason) => reason.into(),
                None => {
                    let keeping = self.keeping_for(cause);
                    let request = move |record: &TaskRecord| record.request_suspension(cause, keeping);
                    match self.access_record("save it", request).await {
                        Ok(()) => {
                            wake_parent(started);
                            return Ok(());
                        }
                        Err(error) => error.to_string(),
                    }
                }
            },
        };
        tracing::info!("job {} cannot be suspended: {}", self.task, transport::escape::line(&reason));
        let (task, attempt, node) = (self.task, self.attempt, self.node);
        // A drain or a preemption keeps trying.
        let is_repeated = self.job.stored_task(task.index).and_then(Task::suspend_refusal).is_some();
        let refusal = (!is_repeated).then(|| SuspensionReport::Refused(reason.clone()));
        self.propose_update(Command::SuspendRefused { task, attempt, node, reason, at_unix_ms: unix_ms() })
            .await?;
        *report = refusal;
        self.access_record("update its record", TaskRecord::clear_refusal).await
    }

    /// Returns `None` if the processes are to be killed.
    fn keeping_for(&self, cause: SuspendCause) -> Option<Keeping> {
        match cause {
            SuspendCause::Shutdown => None,
            _ if self.suspended_tasks_of_owner() >= FROZEN_TASKS_PER_USER_MAX => None,
            // A task that a reboot would end must get the chance to finish.
            SuspendCause::Drain => Some(Keeping::IfSaved),
            _ if self.cluster.format() < StorageFormat::V4 => Some(Keeping::IfSaved),
            _ if self.job.spec.obstacle_to_saving().is_some() => Some(Keeping::Unsaved),
            _ => Some(Keeping::Always),
        }
    }

    fn suspended_tasks_of_owner(&self) -> usize {
        let state = self.cluster.state().borrow().clone();
        let here = state.queue.suspended_tasks().filter(|(.., suspension)| suspension.node == self.node);
        here.filter(|(_, job, _)| job.owner.uid == self.job.owner.uid).take(FROZEN_TASKS_PER_USER_MAX).count()
    }

    fn obstacle_to_suspension(&self, started: &StartedProcess, cause: SuspendCause) -> Option<&'static str> {
        let may_be_unsaved = started.can_be_kept && self.keeping_for(cause) == Some(Keeping::Unsaved);
        let of_parent = (!started.can_be_suspended).then_some("an earlier version of homing has started it");
        of_parent
            .or(self.job.spec.obstacle_to_saving().filter(|_| !may_be_unsaved))
            .or_else(|| self.cluster.state().borrow().queue.obstacle_to_suspension(self.task))
    }

    /// Asks the parent of frozen processes to let them continue. It reports the outcome like a new parent.
    pub(super) async fn resume_kept_processes(&self, state: RecordState) -> Result<(), ReconcileError> {
        let RecordState::Suspended(SuspendedAttempt { number, .. }, lock) = state else { return Ok(()) };
        self.access_record("resume it", move |record| {
            record.request_resumption(number)?;
            drop(lock);
            record.read_started_process()?.iter().for_each(wake_parent);
            Ok(())
        })
        .await
    }

    /// Reports whether the checkpoint of a suspended task could be restored after a reboot, if that has changed.
    pub(super) async fn report_unusable_checkpoint(&self) -> Result<(), ReconcileError> {
        let Some(known) = self.job.stored_task(self.task.index).and_then(Task::suspension) else {
            return Ok(());
        };
        let read = |record: &TaskRecord| Ok(record.unusable_checkpoint());
        let unusable = self.access_record("read its record", read).await?;
        if known.kept.needs_report_of(unusable.as_ref()) {
            let (task, attempt, node, suspension) = (self.task, self.attempt, self.node, known.number);
            self.propose_update(Command::CheckpointChecked { task, attempt, node, suspension, unusable })
                .await?;
        }
        Ok(())
    }

    /// Reports a suspension.
    pub(super) async fn report_suspension(
        &self,
        state: RecordState,
        report: &mut Option<SuspensionReport>,
    ) -> Result<(), ReconcileError> {
        let RecordState::Suspended(suspended, _) = &state else { return Ok(()) };
        let mut kept = suspended.kept.clone();
        if let Some(reason) = self.job.spec.obstacle_to_saving() {
            kept.unsaved_reason = Some(reason.into());
        }
        if self.cluster.format() < StorageFormat::V4 {
            kept = KeptTask::default();
        }
        let suspension = Box::new(Suspension {
            node: self.node,
            number: suspended.number,
            cause: suspended.cause,
            resume_error: suspended.resume_error.clone(),
            at_unix_ms: suspended.usage.ended_unix_ms,
            run_ms: suspended.run_ms,
            usage: AttemptUsage { gain_basis: None, ..suspended.usage.added_to(self.sampled_usage.clone()) },
            kept: kept.clone(),
        });
        let outcome = match (suspended.resume_error.clone(), suspended.rollback.clone()) {
            (Some(reason), _) => SuspensionReport::Held(reason),
            (None, Some(rollback)) => SuspensionReport::RolledBack(rollback),
            (None, None) => SuspensionReport::Suspended(suspended.cause, kept),
        };
        drop(state);
        if self
            .propose_update(Command::Suspended { task: self.task, attempt: self.attempt, suspension })
            .await?
        {
            *report = Some(outcome);
        }
        Ok(())
    }
}

/// Kills the frozen processes of an attempt that the queue has ended. Its parent then removes the checkpoint.
pub async fn kill_kept_processes(record: &TaskRecord, program: &StartedProcess) {
    super::announce_stop(record, program);
    tree::kill_after(program, Duration::ZERO).await;
    wake_parent(program);
}

/// Makes a job's parent read its record now, instead of at its next poll.
pub fn wake_parent(started: &StartedProcess) {
    if let Some(Ok(parent)) = started.subreaper.map(|(pid, ticks)| PinnedProcess::open_recorded(pid, ticks)) {
        let _ = parent.signal(WAKE_SIGNAL);
    }
}

/// Number of one user's suspended tasks at a home from which further ones are killed once they are saved. Each frozen one
/// holds a few MiB that no reservation covers.
const FROZEN_TASKS_PER_USER_MAX: usize = 256;

/// Tells a job's parent that the machine shuts down, so that it terminates the program and records a loss.
pub fn terminate_for_shutdown(started: &StartedProcess) {
    if let Err(error) = tree::signal_parent(started, Signal::TERM) {
        tracing::warn!(%error, "cannot signal the parent of process {}", started.pid);
    }
}
