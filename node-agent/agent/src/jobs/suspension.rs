//! Decides which of this home's tasks are suspended, and serves `homing suspend` and `homing resume`.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cluster::queue::{AttemptEnd, Command, Job, JobChange, KeptTask, SuspendCause, Task, TaskId, TaskState};
use cluster::{ClusterHandle, State as ClusterState, StorageFormat};
use jobs::propose;
use jobs::reconcile::{SuspensionReport, terminate_for_shutdown};
use jobs::record::{PendingRollback, RecordState, TaskRecord};
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use machine::reason::ReasonCode;
use protocol::api::job_client::resumption::ResumptionStatus;
use protocol::api::jobs::JobResponse;
use protocol::view::EventLevel;
use tokio::time::timeout;

use super::requests::JobResult;
use super::{Jobs, intake};
use crate::log::{EventSubject, LogEntry};

impl Jobs {
    /// Returns why a running task of this home is to be suspended now.
    pub(super) fn suspend_cause(
        &self,
        state: &ClusterState,
        id: TaskId,
        task: &Task,
    ) -> Option<SuspendCause> {
        if task.is_suspension_requested() {
            return Some(SuspendCause::Request);
        }
        if let Some(since_unix_ms) = self.shutdown_unix_ms {
            let is_refused =
                task.suspend_refusal().is_some_and(|(_, at_unix_ms)| at_unix_ms >= since_unix_ms);
            return (!is_refused && state.format() >= StorageFormat::V3).then_some(SuspendCause::Shutdown);
        }
        let drain =
            state.drains.get(self.me.id).filter(|drain| drain.suspends_jobs).map(|_| SuspendCause::Drain);
        let preemption = self.preemptions.get(&id).map(|job| SuspendCause::Preemption(*job));
        drain.or(preemption).filter(|_| task.may_try_suspension(unix_ms()))
    }

    /// Notes the outcome of a suspension or resumption at this home, whatever its cause, and returns its event.
    pub(crate) fn on_suspension_report(
        &mut self,
        (task, attempt): (TaskId, u32),
        report: SuspensionReport,
    ) -> Option<LogEntry> {
        if let Some(program) = TaskRecord::for_attempt(&self.records_dir, task, attempt).kept_program() {
            *self.kept.watch(&self.records_dir, task, attempt) = Some(program);
        }
        let job = self.cluster_state().queue.job(task.job).cloned()?;
        let (label, uid) = (job.task_label(task.index), job.owner.uid);
        let subject = EventSubject::node(&self.me.name).with_user(Some(uid));
        let (what, reason) = match report {
            SuspensionReport::Suspended(cause, kept) => {
                let what = describe_cause(cause).unwrap_or_else(|| "suspended".into());
                let Some(reason) = kept.unsaved_reason.clone() else {
                    return Some((EventLevel::Info, subject, format!("job {label} is {what}")));
                };
                (format!("is {what}; {}", describe_unsaved(&kept)), reason)
            }
            SuspensionReport::Refused(reason) if self.is_shutting_down() => {
                ("could not be suspended, and is terminated".into(), reason)
            }
            SuspensionReport::Refused(reason) => ("could not be suspended, and keeps running".into(), reason),
            SuspensionReport::Held(reason) => ("could not be resumed, and is held".into(), reason),
            SuspensionReport::RolledBack(PendingRollback { reason, saved_unix_ms, .. }) => {
                let age_s = unix_ms().saturating_sub(saved_unix_ms) / 1000;
                let kept = "which keeps the later content of open files in NAME.cut-*";
                (format!("was lost, and goes back to its checkpoint of {age_s} s ago, {kept}"), reason)
            }
            SuspensionReport::NotSaved(reason) => {
                ("could not get its periodic checkpoint, and keeps running".into(), reason)
            }
        };
        let reason = ReasonCode::Suspended.because(reason);
        Some((EventLevel::Warning, subject.with_private_reason(uid, reason), format!("job {label} {what}")))
    }

    /// Starts no further task, and suspends the running ones.
    pub(crate) fn begin_shutdown(&mut self) {
        self.shutdown_unix_ms = Some(unix_ms());
        self.kept.wake_parents();
        self.reconcile_own_tasks();
    }

    /// Starts saving the temporary files of the suspended tasks, as they are now.
    pub(crate) fn update_temporary_files(&self) -> JoinHandle<()> {
        let records_dir = self.records_dir.clone();
        thread::spawn(move || jobs::temporary_files::save_before_agent_exits(&records_dir))
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown_unix_ms.is_some()
    }

    /// Terminates the tasks that cannot be saved, and returns what is left to do. It reads their records, which need no Raft
    /// quorum. The frozen ones are saved again once no other can change their files.
    pub(crate) fn continue_shutdown(&mut self) -> ShutdownWork {
        let (state, mut work) = (self.cluster_state(), ShutdownWork::default());
        for (id, local) in &mut self.local_tasks {
            let Some((attempt, _)) = local.last_reconciled else { continue };
            let record = TaskRecord::for_attempt(&self.records_dir, *id, attempt);
            let may_be_saved = local.suspend_cause.is_some()
                && state.queue.obstacle_to_suspension(*id).is_none()
                && state.queue.job(id.job).is_some_and(|job| job.spec.obstacle_to_saving().is_none())
                && record.suspend_refusal().is_none();
            match record.inspect() {
                Ok(RecordState::ParentAlive(Some(started))) if !may_be_saved || !started.can_be_suspended => {
                    if !std::mem::replace(&mut local.is_terminated_for_shutdown, true) {
                        terminate_for_shutdown(&started);
                    }
                    work.ending += 1;
                }
                Ok(RecordState::ParentAlive(_)) if may_be_saved => {
                    work.saving += 1;
                    work.written_bytes += record.written_checkpoint_bytes();
                }
                Ok(RecordState::Ended(_)) => work.unreported += 1,
                _ => {}
            }
        }
        if work.saving + work.ending == 0 {
            self.kept.allow_renewals();
        }
        ShutdownWork { saving: work.saving + self.kept.count(), ..work }
    }
}

/// The tasks for which a shutdown waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShutdownWork {
    /// Those that are being saved, or still have frozen processes.
    pub(crate) saving: usize,
    /// The size of their checkpoints so far.
    pub(crate) written_bytes: u64,
    /// Those that cannot be saved, and have their grace period.
    pub(crate) ending: usize,
    /// Those whose end the cluster has yet to learn.
    pub(crate) unreported: usize,
}

/// Asks for the suspension of a job, unless `by` is `None`, and waits a few seconds for the answers of its homes.
pub(super) async fn suspend(handle: ClusterHandle, id: u64, by: Option<u32>, summary: String) -> JobResult {
    if let Some(by) = by {
        let command = Command::Update { job: id, by, changes: vec![JobChange::Suspend] };
        propose(&handle, command).await.map_err(|error| intake::proposal_failure(&summary, &error))?;
    }
    let running = |state: &ClusterState| -> Vec<(TaskId, Task)> {
        let of_job = state.queue.running_tasks().filter(|(task, ..)| task.job == id);
        of_job.map(|(id, _, task)| (id, task.clone())).collect()
    };
    let mut states = handle.state();
    let is_answered =
        |state: &Arc<ClusterState>| !running(state).iter().any(|(_, task)| task.is_suspension_requested());
    let Ok(Ok(state)) = timeout(ANSWER_WAIT, states.wait_for(is_answered)).await else {
        return Ok(JobResponse::Pending);
    };
    let refused = |why: Vec<String>| Err(Failure::with_texts(ExitCode::Refused, &summary, why));
    let Some(job) = state.queue.job(id).filter(|job| !job.is_finished()) else {
        return refused(vec!["it has finished in the meantime".into()]);
    };
    let running = running(&state);
    if running.is_empty() {
        return Ok(JobResponse::Done);
    }
    let next =
        if job.held { "those tasks continue; for the others: homing resume" } else { "the job continues" };
    let reasons = running.iter().take(LISTED_REFUSALS_MAX).map(|(id, task)| describe_refusal(job, *id, task));
    refused(reasons.collect()).map_err(|failure| failure.with_advice(next))
}

/// Returns how far a job is from running again. A reason can name the owner's files.
pub(super) fn resumption_status(job: &Job, may_read: bool) -> ResumptionStatus {
    let mut status = ResumptionStatus::default();
    for (index, task) in job.stored_tasks() {
        let is_starting = matches!(task.state, TaskState::Running { pid: None, .. });
        status.restoring += u32::from(is_starting && task.suspension_count() > 0);
        status.suspended += u32::from(task.suspension().is_some());
        status.restarts = status.restarts.saturating_add(task.losses);
        status.lost += u32::from(matches!(task.state.result(), Some(AttemptEnd::Lost { .. })));
        // The reason is kept until the next try, but each failure holds the job.
        if let Some(reason) = task.suspension().and_then(|suspension| suspension.resume_error.as_ref())
            && job.held
            && status.failures.len() < LISTED_REFUSALS_MAX
        {
            let reason = if may_read { reason } else { "it could not be restored" };
            status.failures.push(with_task(job, TaskId { job: job.id, index }, reason));
        }
    }
    status
}

fn describe_refusal(job: &Job, id: TaskId, task: &Task) -> String {
    let reason = task.suspend_refusal().map_or("it has been resumed in the meantime", |(reason, _)| reason);
    with_task(job, id, reason)
}

fn with_task(job: &Job, id: TaskId, reason: &str) -> String {
    if job.spec.array.is_some() { format!("{id}: {reason}") } else { reason.to_owned() }
}

/// Describes a suspended task, or one that is to be suspended. A reason can name the owner's files.
pub(super) fn describe(job: &Job, task: &Task, may_read: bool) -> Option<String> {
    let with_reason =
        |what: &str, reason: &str| if may_read { format!("{what}: {reason}") } else { what.to_owned() };
    if let Some((reason, _)) = task.suspend_refusal() {
        return Some(with_reason("it could not be suspended", reason));
    }
    if task.is_suspension_requested() {
        return Some("it is being suspended".into());
    }
    let suspension = task.suspension()?;
    let state = match &suspension.resume_error {
        Some(reason) => Some(with_reason("it could not be resumed", reason)),
        None => describe_cause(suspension.cause),
    };
    let is_timed = job.counts_time_of(suspension) && job.spec.time_limit_ms.is_some();
    let kept = &suspension.kept;
    let unsaved = kept.unsaved_reason.as_ref().map(|reason| with_reason(describe_unsaved(kept), reason));
    let unusable = kept.unusable.as_ref();
    let unusable = unusable.map(|it| with_reason("its checkpoint would not do after a reboot", &it.reason));
    let parts = [state, is_timed.then(|| "its time limit runs on".into()), unsaved, unusable];
    parts.into_iter().flatten().reduce(|text, part| format!("{text}; {part}"))
}

fn describe_unsaved(kept: &KeptTask) -> &'static str {
    if kept.is_only_stopped {
        "it is only stopped, so it keeps its memory and a reboot would end it"
    } else {
        "it is not saved, so a reboot would end it"
    }
}

fn describe_cause(cause: SuspendCause) -> Option<String> {
    Some(match cause {
        SuspendCause::Request => return None,
        SuspendCause::Drain => "suspended for a drain of its home".into(),
        SuspendCause::Shutdown => "suspended for a shutdown of its home".into(),
        SuspendCause::Preemption(job) => format!("suspended for job {job}"),
        SuspendCause::Loss => "lost, and to continue from its periodic checkpoint".into(),
    })
}

/// This wait is well below the time for which another node waits for a reply.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

const LISTED_REFUSALS_MAX: usize = 8;
