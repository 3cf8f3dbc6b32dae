//! Handles users' requests about jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::ClusterHandle;
use cluster::queue::{Command, Job, JobChange, Queue, SignalTarget, TaskId};
use jobs::propose;
use jobs::schedule::Snapshot;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobFilter, JobRequest, JobResponse};
use protocol::api::{Request, Response};

use super::freshness::ReplicaFreshness;
use super::output::{AttemptToRead, OutputPosition};
use super::rows::{JobRowBuilder, owner_name};
use super::signals::SignalOrder;
use super::{Context, Jobs, intake, settings, suspension};
use crate::Event;
use crate::clients::access::Caller;
use crate::clients::private::Owner;
use crate::event::{ReplySender, log_success, send_response};

impl Jobs {
    pub(crate) fn handle_request(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        request: JobRequest,
        reply: ReplySender,
    ) {
        if *self.replica_freshness.borrow() == ReplicaFreshness::MaybeStale {
            let (mut freshness, events) = (self.replica_freshness.clone(), self.events.clone());
            let retry = Event::ClientRequest { caller, request: Request::Job(request), reply };
            tokio::spawn(async move {
                // If the agent is shutting down, the request is dropped.
                if freshness.wait_for(|state| *state != ReplicaFreshness::MaybeStale).await.is_ok() {
                    retry.send_to(&events).await;
                }
            });
            return;
        }
        if !self.is_cluster_state_current() && self.cluster_state().applied() == 0 {
            let summary = "cannot access the job queue";
            let reason = "no server has been reachable since this agent started";
            let failure = Failure::new(ExitCode::NoAgent, summary, reason);
            let hint = "retry once Raft has a quorum: homing raft status";
            return respond(&reply, Err(failure.with_advice(hint)));
        }
        if let Err(failure) = self.try_handle_request(context, caller, request, reply.clone()) {
            respond(&reply, Err(failure));
        }
    }

    /// Replies to a client's request about jobs, now or from a background task. If it returns an error, no reply has
    /// been sent.
    fn try_handle_request(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        request: JobRequest,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let handle = self.raft.clone();
        let reply = match self.describe_action(caller, &request) {
            Some(action) => log_success(reply, &self.events, caller, action),
            None => reply,
        };
        match request {
            JobRequest::SubmissionId => respond_later(reply, async move {
                let proposal_id = handle.new_proposal_id().await.map(JobResponse::SubmissionId);
                proposal_id.map_err(|error| intake::proposal_failure("cannot submit", &error))
            }),
            JobRequest::Submit { submission_id, job } => {
                let (submission, warning) = self.prepare_submission(context, caller, *job)?;
                let pending = self.pending_submissions.clone();
                let checked = self.check_owner_name(context, submission);
                respond_later(reply, async move {
                    intake::submit(handle, pending, submission_id, checked.await?, warning).await
                });
            }
            JobRequest::List { job, all } => {
                let filter = JobFilter { only_active: !all && job.is_none(), job, ..JobFilter::default() };
                respond(&reply, JobRowBuilder::new(self, context, caller).select(&filter));
            }
            JobRequest::Select(filter) => {
                respond(&reply, JobRowBuilder::new(self, context, caller).select(&filter));
            }
            JobRequest::Describe { job, only_failed } => {
                let (job, index) = self.find_job(caller, &job)?;
                super::rerun::check_owner(&job, caller.uid, self.me.id)?;
                let new_job = super::rerun::describe(&job, index, only_failed)?;
                respond(&reply, Ok(JobResponse::Description(Box::new(new_job))));
            }
            JobRequest::Find { job } => respond(&reply, JobRowBuilder::new(self, context, caller).find(&job)),
            JobRequest::Output { job, attempt, stream, offset } => {
                let (job, task) = self.find_single_task(caller, &job)?;
                let attempt = AttemptToRead::select(&job, task, attempt);
                let position = OutputPosition { stream, offset };
                respond_later(reply, self.fetch_output(context, caller.uid, &job, attempt, position));
            }
            JobRequest::Details(query) => respond(&reply, Ok(self.details(context, caller, &query))),
            JobRequest::Capacity => {
                respond(&reply, Ok(JobResponse::Capacity(Box::new(self.cluster_capacity(context)))));
            }
            JobRequest::Kill { job, signal } => {
                let request = JobRequest::KillPart { job, signal, target: SignalTarget::All };
                return self.try_handle_request(context, caller, request, reply);
            }
            JobRequest::KillPart { job, signal, target } => {
                let (job, index) = self.find_accessible_job(caller, &job)?;
                let order = SignalOrder { signal, target, uid: caller.signalling_uid(job.owner.uid) };
                respond_later(reply, self.signal_tasks(context, &job, index, order)?);
            }
            JobRequest::Update { job, changes } => {
                let summary = format!("cannot change {job}");
                let (job, by) = (self.find_whole_job(caller, &job, &summary)?, caller.uid);
                self.check_new_size(context, job, &changes, &summary)?;
                respond_later(reply, propose_command(handle, Command::Update { job, by, changes }, summary));
            }
            JobRequest::CancelWaiting { job } => {
                let summary = format!("cannot cancel {job}");
                let job = self.find_whole_job(caller, &job, &summary)?;
                let command = Command::CancelWaiting { job, by: caller.uid, at_unix_ms: unix_ms() };
                respond_later(reply, propose_command(handle, command, summary));
            }
            JobRequest::Requeue { job } => {
                let summary = format!("cannot requeue {job}");
                let (job, index) = self.find_accessible_job(caller, &job)?;
                let command =
                    Command::Update { job: job.id, by: caller.uid, changes: vec![JobChange::Requeue(index)] };
                respond_later(reply, propose_command(handle, command, summary));
            }
            JobRequest::Suspend { job, is_repeated } => {
                let summary = format!("cannot suspend {job}");
                let job = self.find_whole_job(caller, &job, &summary)?;
                respond_later(
                    reply,
                    suspension::suspend(handle, job, (!is_repeated).then_some(caller.uid), summary),
                );
            }
            JobRequest::Hold { job } => {
                let summary = format!("cannot hold {job}");
                let (job, by) = (self.find_whole_job(caller, &job, &summary)?, caller.uid);
                let is_own = self.cluster_state().queue.job(job).is_some_and(|job| job.owner.uid == by);
                respond_later(reply, hold(handle, job, by, by == 0 && !is_own, summary));
            }
            JobRequest::Resume { job } => {
                let summary = format!("cannot resume {job}");
                let (job, by) = (self.find_whole_job(caller, &job, &summary)?, caller.uid);
                respond_later(reply, propose_command(handle, Command::Resume { job, by }, summary));
            }
            JobRequest::Cancel { job } => {
                let (job, index) = self.find_accessible_job(caller, &job)?;
                respond_later(reply, self.cancel(context, caller.uid, job, index));
            }
            JobRequest::QueueStatus => {
                let state = self.state_for_counting();
                let snapshot = Snapshot { claiming: BTreeMap::new(), ..self.snapshot(context, &state) };
                let report = settings::queue_report(&state, &snapshot.loads());
                respond(&reply, Ok(JobResponse::Queue(Box::new(report))));
            }
            JobRequest::ConfigureQueue { changes } => {
                caller.require_root(settings::CANNOT_CONFIGURE)?;
                respond_later(reply, settings::configure(handle, changes));
            }
            JobRequest::TaskChanged { task } => {
                if caller.uid == 0 {
                    self.on_task_changed(task);
                }
                respond(&reply, Ok(JobResponse::Done));
            }
        }
        Ok(())
    }

    /// Calls [`find_job_in`] with the current queue.
    pub(super) fn find_job(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, Option<u32>), Failure> {
        find_job_in(&self.cluster_state().queue, caller, text)
    }

    /// Like `find_job`, but fails unless the caller may access the job.
    pub(super) fn find_accessible_job(
        &self,
        caller: Caller,
        text: &str,
    ) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let (job, index) = self.find_job(caller, text)?;
        // Output can contain secrets, so it needs the same permission as the command line.
        let owner = Owner::of_job(&job, self.me.id);
        if owner.trusts(caller) {
            return Ok((job, index));
        }
        let reason = format!("it belongs to {}", owner_name(&job, owner));
        let hint = match caller.uid {
            // Root is refused only if the request was forwarded.
            0 => "run this on the node where the job was submitted, or on a Raft server: homing raft status",
            _ => "ask its owner or root",
        };
        Err(Failure::new(ExitCode::NotAllowed, format!("cannot use job {text}"), reason).with_advice(hint))
    }

    /// Resolves `text` to a single task of a job that the caller may access.
    fn find_single_task(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, TaskId), Failure> {
        let (job, index) = self.find_accessible_job(caller, text)?;
        if let (Some(array), None) = (&job.spec.array, index) {
            let reason = format!("it is a job array with the indices {array}");
            let hint = format!("name one task, such as {}", job.task_label(array.first()));
            let summary = format!("cannot determine which task of {text} is meant");
            return Err(Failure::new(ExitCode::Usage, summary, reason).with_advice(hint));
        }
        let id = TaskId { job: job.id, index: index.unwrap_or(0) };
        Ok((job, id))
    }

    /// Resolves `text` to the ID of a whole job that the caller may access. `summary` is the first line of the error.
    fn find_whole_job(&self, caller: Caller, text: &str, summary: &str) -> Result<u64, Failure> {
        let (job, index) = self.find_accessible_job(caller, text)?;
        if index.is_some() {
            let reason = "it is a single task, and this applies only to whole jobs";
            let hint = format!("name the job: {}", job.id);
            return Err(Failure::new(ExitCode::Usage, summary, reason).with_advice(hint));
        }
        Ok(job.id)
    }
}

/// Resolves a job ID, task ID, task number or name to the job and, for a task, its index. Names refer to the caller's own jobs.
pub(super) fn find_job_in(
    queue: &Queue,
    caller: Caller,
    text: &str,
) -> Result<(Arc<Job>, Option<u32>), Failure> {
    let missing = |reason: &str| {
        let failure = Failure::new(ExitCode::NotFound, format!("cannot find job {text}"), reason);
        failure.with_advice("list the jobs: homing jobs --all")
    };
    let task = text.parse::<TaskId>().ok().or_else(|| queue.array_task_by_number(text.parse().ok()?));
    let (number, index) = match task {
        Some(TaskId { job, index }) => (Some(job), Some(index)),
        None => (text.parse().ok(), None),
    };
    let (job, reason_if_missing) = match number {
        Some(id) if queue.was_job_id_issued(id) => {
            (queue.job(id), "it has no record: it ended long ago, or is newer than a restored backup")
        }
        Some(id) => (queue.job(id), "no job has this number"),
        None => match queue.jobs_by_name(text, caller.uid)[..] {
            [first, .., last] => {
                let reason = format!(
                    "several of your unfinished jobs have this name, from {} to {}",
                    first.id, last.id
                );
                let failure =
                    Failure::new(ExitCode::Usage, format!("cannot determine which job {text} is"), reason);
                return Err(failure.with_advice("use its number: homing jobs"));
            }
            ref found => (found.first().copied(), "none of your jobs has this name"),
        },
    };
    let job = job.ok_or_else(|| missing(reason_if_missing))?;
    if let Some(index) = index.filter(|index| job.spec.array.is_none() || !job.has_task(*index)) {
        return Err(missing(&format!("job {} has no task {index}", job.id)));
    }
    Ok((Arc::clone(job), index))
}

/// The reply to a user's request about jobs.
pub(super) type JobResult = Result<JobResponse, Failure>;

/// Proposes a command to the queue and waits for its commit. `summary` is the first line of the error.
async fn propose_command(handle: ClusterHandle, command: Command, summary: String) -> JobResult {
    propose(&handle, command).await.map_err(|error| intake::proposal_failure(&summary, &error))?;
    Ok(JobResponse::Done)
}

/// Holds a job. Root's hold of another user's job is an ordinary one in a cluster that has nodes of earlier releases.
async fn hold(handle: ClusterHandle, job: u64, by: u32, is_binding: bool, summary: String) -> JobResult {
    if is_binding {
        let command = Command::Update { job, by, changes: vec![JobChange::HoldAsRoot] };
        match propose_command(handle.clone(), command, summary.clone()).await {
            Err(failure) if failure.code == ExitCode::Version => {}
            result => return result,
        }
    }
    propose_command(handle, Command::Hold { job, by }, summary).await
}

/// Replies to a client from a background task, once `response` has completed.
fn respond_later(reply: ReplySender, response: impl Future<Output = JobResult> + Send + 'static) {
    tokio::spawn(async move { respond(&reply, response.await) });
}

fn respond(reply: &ReplySender, response: JobResult) {
    send_response(reply, response.map(Response::Job).unwrap_or_else(Response::Failed));
}
