//! Handles users' requests about jobs.

use std::collections::BTreeMap;

use cluster::ClusterHandle;
use cluster::queue::{Command, JobChange, SignalTarget};
use jobs::propose;
use jobs::schedule::Snapshot;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobFilter, JobRequest, JobResponse};
use protocol::api::{Request, Response};

use super::freshness::{ReplicaFreshness, stale_queue_failure};
use super::output::{AttemptToRead, OutputPosition};
use super::rows::JobRowBuilder;
use super::signals::SignalOrder;
use super::{Context, Jobs, intake, settings, suspension};
use crate::access::Caller;
use crate::access::private::Owner;
use crate::event::{Event, ReplySender, log_action, send_response};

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
            return respond(&reply, Err(stale_queue_failure("cannot access the job queue")));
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
            Some(action) => log_action(reply, &self.events, caller, action),
            None => reply,
        };
        match request {
            JobRequest::SubmissionId => respond_later(reply, async move {
                let proposal_id = handle.new_proposal_id().await.map(JobResponse::SubmissionId);
                proposal_id.map_err(|error| intake::proposal_failure("cannot submit", &error))
            }),
            JobRequest::Submit { submission_id, job } => {
                let prepared = self.prepare_submission(context, caller, *job);
                // A retry of a job that is queued already can fail the checks, for example through that job's own name.
                if let Some(job) = self.job_submitted_as(&submission_id) {
                    let warning = prepared.ok().and_then(|(_, warning)| warning);
                    respond(&reply, Ok(JobResponse::Submitted { job, warning }));
                    return Ok(());
                }
                let (submission, warning) = prepared?;
                let (pending, unapplied) = (self.pending_submissions.clone(), self.unapplied_jobs.clone());
                let checked = self.check_owner_name(context, submission);
                respond_later(reply, async move {
                    intake::submit(handle, pending, unapplied, submission_id, checked.await?, warning).await
                });
            }
            JobRequest::List { job, all } => {
                let filter = JobFilter { only_active: !all && job.is_none(), job, ..JobFilter::default() };
                return self.try_handle_request(context, caller, JobRequest::Select(filter), reply);
            }
            JobRequest::Select(filter) => {
                if filter.job.is_none() {
                    self.unapplied_jobs.check_owners(
                        &self.cluster_state().queue,
                        filter.uid.as_slice(),
                        caller.uid,
                    )?;
                }
                respond(&reply, Ok(JobRowBuilder::new(self, context, caller).select(&filter)?));
            }
            JobRequest::Describe { job, only_failed } => {
                let (job, index) = self.find_job_for_submission(caller, &job)?;
                super::rerun::check_owner(&job, caller.uid, self.me.id)?;
                let new_job = super::rerun::describe(&job, index, only_failed)?;
                respond(&reply, Ok(JobResponse::Description(Box::new(new_job))));
            }
            JobRequest::Find { job } => {
                respond(&reply, Ok(JobRowBuilder::new(self, context, caller).find(&job)?));
            }
            JobRequest::Output { job, attempt, stream, offset } => {
                let (job, task) = self.find_single_task(caller, &job)?;
                let attempt = AttemptToRead::select(&job, task, attempt);
                let position = OutputPosition { stream, offset };
                respond_later(reply, self.fetch_output(context, caller.uid, &job, attempt, position));
            }
            JobRequest::Details(query) => {
                self.check_none_missing(caller, &query)?;
                respond(&reply, Ok(self.details(context, caller, &query)));
            }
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
                self.check_changes(context, (job, by), &changes, &summary)?;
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
                let (job, by, changes) = (job.id, caller.uid, vec![JobChange::Requeue(index)]);
                self.check_changes(context, (job, by), &changes, &summary)?;
                respond_later(reply, propose_command(handle, Command::Update { job, by, changes }, summary));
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
            JobRequest::ResumptionStatus { job } => {
                let (job, _) = self.find_job(caller, &job)?;
                let may_read = Owner::of_job(&job, self.me.id).trusts(caller);
                respond(
                    &reply,
                    Ok(JobResponse::ResumptionStatus(suspension::resumption_status(&job, may_read))),
                );
            }
            JobRequest::SettleSubmission { submission_id } => {
                let (me, unapplied) = (self.me.clone(), self.unapplied_jobs.clone());
                respond_later(reply, intake::settle(handle, me, unapplied, submission_id, caller.uid));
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
