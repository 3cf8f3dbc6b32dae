//! Decides which of this home's tasks are suspended, and serves `homing suspend`.

use std::sync::Arc;
use std::time::Duration;

use cluster::queue::{Command, Job, JobChange, SuspendCause, Task, TaskId};
use cluster::{ClusterHandle, State as ClusterState, StorageFormat};
use jobs::propose;
use jobs::record::{RecordState, TaskRecord};
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::JobResponse;
use tokio::time::timeout;

use super::requests::JobResult;
use super::{Jobs, intake};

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

    /// Starts no further task, and suspends the running ones.
    pub(crate) fn begin_shutdown(&mut self) {
        self.shutdown_unix_ms = Some(unix_ms());
        self.reconcile_own_tasks();
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown_unix_ms.is_some()
    }

    /// Returns the number of tasks that are still being saved. It reads their records, which need no Raft quorum.
    pub(crate) fn suspending_count(&self) -> usize {
        let state = self.cluster_state();
        let wanted = self.local_tasks.iter().filter(|(id, local)| {
            local.suspend_cause.is_some() && state.queue.obstacle_to_suspension(**id).is_none()
        });
        let records = wanted.filter_map(|(id, local)| {
            Some(TaskRecord::for_attempt(&self.records_dir, *id, local.last_reconciled?.0))
        });
        let is_suspending = |record: &TaskRecord| {
            matches!(record.inspect(), Ok(RecordState::ParentAlive(started)) if started.as_ref().is_none_or(|one| one.can_be_suspended))
                && record.suspend_refusal().is_none()
        };
        records.filter(is_suspending).count()
    }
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
    let refused =
        |why: Vec<String>| Err(Failure { code: ExitCode::Refused, what: summary.clone(), why, next: None });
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

fn describe_refusal(job: &Job, id: TaskId, task: &Task) -> String {
    let reason = task.suspend_refusal().map_or("it has been resumed in the meantime", |(reason, _)| reason);
    if job.spec.array.is_some() { format!("{id}: {reason}") } else { reason.to_owned() }
}

/// Describes a suspended task, or one that is to be suspended. A reason can name the owner's files.
pub(super) fn describe(task: &Task, may_read: bool) -> Option<String> {
    let with_reason =
        |what: &str, reason: &str| if may_read { format!("{what}: {reason}") } else { what.to_owned() };
    if let Some((reason, _)) = task.suspend_refusal() {
        return Some(with_reason("it could not be suspended", reason));
    }
    if task.is_suspension_requested() {
        return Some("it is being suspended".into());
    }
    let suspension = task.suspension()?;
    Some(match (&suspension.resume_error, suspension.cause) {
        (Some(reason), _) => with_reason("it could not be resumed", reason),
        (None, SuspendCause::Request) => return None,
        (None, SuspendCause::Drain) => "suspended for a drain of its home".into(),
        (None, SuspendCause::Shutdown) => "suspended for a shutdown of its home".into(),
        (None, SuspendCause::Preemption(job)) => format!("suspended for job {job}"),
    })
}

/// This wait is well below the time for which another node waits for a reply.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

const LISTED_REFUSALS_MAX: usize = 8;
