//! Passes a request to suspend an attempt to its parent, and the outcome to the queue.

use cluster::StorageFormat;
use cluster::queue::{AttemptEnd, AttemptUsage, Command, Restart, SuspendCause, Suspension, Task};
use machine::clock::unix_ms;
use machine::user_process::PinnedProcess;

use super::{AttemptReconciler, ReconcileError};
use crate::parent::WAKE_SIGNAL;
use crate::record::{RecordState, StartedProcess, TaskRecord};
use crate::step::DesiredState;

/// The outcome of a suspension, or of a resumption that has failed. A reason can name the owner's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SuspensionReport {
    /// The task is saved.
    Suspended(SuspendCause),
    /// The task cannot be saved for this reason, and keeps running.
    Refused(String),
    /// The task cannot be restored for this reason, and its job is held.
    Held(String),
    /// The task cannot be restored for this reason, and its attempt is lost.
    Lost(String),
}

impl AttemptReconciler {
    /// Returns the number of this attempt's suspensions that the queue knows of.
    pub(super) fn reported_suspensions(&self) -> u32 {
        self.job.stored_task(self.task.index).map_or(0, Task::suspension_count)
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
            (None, Some(cause)) => match self.obstacle_to_suspension(started) {
                Some(reason) => reason.into(),
                None => {
                    match self.access_record("save it", move |record| record.request_suspension(cause)).await
                    {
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

    fn obstacle_to_suspension(&self, started: &StartedProcess) -> Option<&'static str> {
        let of_parent = (!started.can_be_suspended).then_some("an earlier version of homing has started it");
        of_parent.or_else(|| self.cluster.state().borrow().queue.obstacle_to_suspension(self.task))
    }

    /// Reports a suspension. Returns false if it has recorded a loss instead: a job that may be restarted does not wait
    /// for its owner when it cannot be resumed.
    pub(super) async fn report_suspension(
        &self,
        state: RecordState,
        report: &mut Option<SuspensionReport>,
    ) -> Result<bool, ReconcileError> {
        let RecordState::Suspended(suspended, _) = &state else { return Ok(true) };
        // A guess, which another user can cause, is no reason to discard the job's work.
        let restarts = self.job.spec.restart == Restart::Always && suspended.guesses_receipt.is_none();
        if let Some(error) = suspended.resume_error.as_ref().filter(|_| restarts) {
            tracing::warn!("job {} cannot be resumed: {error}", self.task);
            // Other users can read this, and the error may name the owner's files.
            let end = AttemptEnd::Lost { reason: "it could not be resumed from its checkpoint".into() };
            let lost = SuspensionReport::Lost(error.clone());
            self.record_end(state, end).await?;
            *report = Some(lost);
            return Ok(false);
        }
        let suspension = Box::new(Suspension {
            node: self.node,
            number: suspended.number,
            cause: suspended.cause,
            resume_error: suspended.resume_error.clone(),
            at_unix_ms: suspended.usage.ended_unix_ms,
            run_ms: suspended.run_ms,
            usage: AttemptUsage { gain_basis: None, ..suspended.usage.added_to(self.sampled_usage.clone()) },
        });
        let outcome = suspended
            .resume_error
            .clone()
            .map_or(SuspensionReport::Suspended(suspended.cause), SuspensionReport::Held);
        drop(state);
        if self
            .propose_update(Command::Suspended { task: self.task, attempt: self.attempt, suspension })
            .await?
        {
            *report = Some(outcome);
        }
        Ok(true)
    }
}

/// Saves the time until the parent's next poll.
fn wake_parent(started: &StartedProcess) {
    if let Some(Ok(parent)) = started.subreaper.map(|(pid, ticks)| PinnedProcess::open_recorded(pid, ticks)) {
        let _ = parent.signal(WAKE_SIGNAL);
    }
}
