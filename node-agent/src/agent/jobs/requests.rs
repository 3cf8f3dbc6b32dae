//! Handles users' requests about jobs.

use std::sync::Arc;

use cluster::queue::{Command, Job, TaskId};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobRequest, JobResponse};
use protocol::api::{Request, Response};

use super::freshness::Freshness;
use super::output::OutputPosition;
use super::{Context, Jobs, intake};
use crate::agent::access::Caller;
use crate::agent::moves::send_response;
use crate::agent::permissions::Action;
use crate::agent::{Event, Reply};
use jobs::propose;

impl Jobs {
    pub(in crate::agent) fn handle_request(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        request: JobRequest,
        reply: Reply,
    ) {
        if *self.freshness.borrow() == Freshness::MaybeStale {
            let (mut freshness, events) = (self.freshness.clone(), self.events.clone());
            tokio::spawn(async move {
                // If the agent is shutting down, the request is dropped.
                if freshness.wait_for(|state| *state != Freshness::MaybeStale).await.is_ok() {
                    Event::ClientRequest { caller, request: Request::Job(request), reply }
                        .send_to(&events)
                        .await;
                }
            });
            return;
        }
        if !self.includes_earlier_commits() && self.cluster_state().applied() == 0 {
            let summary = "cannot access the job queue";
            let reason = "no server has been reachable since this agent started";
            let failure = Failure::new(ExitCode::NoAgent, summary, reason);
            return respond(&reply, Err(failure.next("retry when a server is back: homing raft status")));
        }
        if let Err(failure) = self.start_request(context, caller, request, reply.clone()) {
            respond(&reply, Err(failure));
        }
    }

    /// Replies to a request, now or from a background task. If it returns an error, nothing has been sent.
    fn start_request(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        request: JobRequest,
        reply: Reply,
    ) -> Result<(), Failure> {
        let handle = self.handle.clone();
        match request {
            JobRequest::SubmissionId => {
                tokio::spawn(async move {
                    let proposal_id = handle.new_request_id().await;
                    let proposal_id =
                        proposal_id.map_err(|error| intake::queue_failure("cannot submit", &error));
                    respond(&reply, proposal_id.map(JobResponse::SubmissionId));
                });
            }
            JobRequest::Submit { submission_id, job } => {
                let submission = self.prepare_submission(context, caller, *job)?;
                let pending = self.pending_submissions.clone();
                tokio::spawn(async move {
                    let submitted = intake::submit(&handle, &pending, submission_id, submission).await;
                    respond(&reply, submitted.map(|job| JobResponse::Submitted { job }));
                });
            }
            JobRequest::List { job, all } => respond(&reply, self.rows(context, caller, job.as_deref(), all)),
            JobRequest::Find { job } => {
                let (job, index) = self.find_job(caller, &job)?;
                respond(&reply, Ok(self.single_row_response(context, caller, &job, index)));
            }
            JobRequest::Output { job, attempt, stream, offset } => {
                let (job, id) = self.find_task(caller, &job)?;
                let position = OutputPosition { stream, offset };
                self.reply_with_output(context, caller, &job, (id, attempt), position, reply);
            }
            JobRequest::Kill { job, signal } => {
                let (job, index) = self.find_accessible_job(caller, &job)?;
                self.kill(context, caller, &job, index, signal, reply);
            }
            JobRequest::Hold { job } => {
                let command = |job| Command::Hold { job, by: caller.uid };
                self.propose_job_command(caller, &job, "cannot hold", command, reply)?;
            }
            JobRequest::Resume { job } => {
                let command = |job| Command::Resume { job, by: caller.uid };
                self.propose_job_command(caller, &job, "cannot resume", command, reply)?;
            }
            JobRequest::Cancel { job } => {
                self.cancel(context, caller.uid, self.find_accessible_job(caller, &job)?, reply)
            }
            JobRequest::TaskChanged { task } => {
                if caller.uid == 0 {
                    self.on_task_changed(context, task);
                }
                respond(&reply, Ok(JobResponse::Done));
            }
        }
        Ok(())
    }

    /// Resolves a job ID, task ID or name to the job and, for a task, its index. Names refer to the caller's own jobs.
    pub(super) fn find_job(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let cluster_state = self.cluster_state();
        let summary = || format!("cannot find job {text}");
        let missing = |reason: String| {
            Failure::new(ExitCode::NotFound, summary(), reason).next("list the jobs: homing jobs --all")
        };
        let (number, index) = match text.parse::<TaskId>() {
            Ok(TaskId { job, index }) => (Some(job), Some(index)),
            Err(()) => (text.parse().ok(), None),
        };
        let job = match number {
            Some(number) => cluster_state.queue.job(number),
            None => cluster_state.queue.by_name(text, caller.uid),
        };
        let Some(job) = job else {
            let reason = match number {
                Some(number) if cluster_state.queue.was_issued(number) => {
                    "it ended long ago, and its record has been removed".into()
                }
                Some(_) => "no job has this number".into(),
                None => "none of your jobs has this name".into(),
            };
            return Err(missing(reason));
        };
        if let Some(index) = index.filter(|index| job.spec.array.is_none() || !job.has_task(*index)) {
            return Err(missing(format!("job {} has no task {index}", job.id)));
        }
        Ok((Arc::clone(job), index))
    }

    /// Like `find_job`, but fails unless the caller may access the job.
    pub(super) fn find_accessible_job(
        &self,
        caller: Caller,
        text: &str,
    ) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let (job, index) = self.find_job(caller, text)?;
        // Output can contain secrets, so it needs the same permission as the command line.
        if caller.is_allowed(Action::ReadCommand, job.owner.uid) {
            return Ok((job, index));
        }
        let reason = format!("it belongs to {}", machine::accounts::user_name(job.owner.uid));
        Err(Failure::new(ExitCode::NotAllowed, format!("cannot use job {text}"), reason)
            .next("ask its owner or root"))
    }

    /// Resolves `text` to a single task of a job that the caller may access.
    fn find_task(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, TaskId), Failure> {
        let (job, index) = self.find_accessible_job(caller, text)?;
        if let (Some(array), None) = (job.spec.array, index) {
            let reason = format!("it is a job array with the indices {array}");
            let hint = format!("name one task, such as {}", job.label(array.first()));
            let summary = format!("cannot determine which task of {text} is meant");
            return Err(Failure::new(ExitCode::Usage, summary, reason).next(hint));
        }
        let id = TaskId { job: job.id, index: index.unwrap_or(0) };
        Ok((job, id))
    }

    /// Proposes the command that `command` builds from the ID of a whole job, which the caller must be allowed to access.
    fn propose_job_command(
        &self,
        caller: Caller,
        text: &str,
        summary: &str,
        command: impl FnOnce(u64) -> Command,
        reply: Reply,
    ) -> Result<(), Failure> {
        let summary = format!("{summary} {text}");
        let (job, index) = self.find_accessible_job(caller, text)?;
        if index.is_some() {
            let reason = "it is a single task, and this applies only to whole jobs";
            let hint = format!("name the job: {}", job.id);
            return Err(Failure::new(ExitCode::Usage, summary, reason).next(hint));
        }
        let (handle, command) = (self.handle.clone(), command(job.id));
        tokio::spawn(async move {
            let result = propose(&handle, command).await.map(|()| JobResponse::Done);
            respond(&reply, result.map_err(|error| intake::queue_failure(&summary, &error)));
        });
        Ok(())
    }
}

pub(super) fn respond(reply: &Reply, response: Result<JobResponse, Failure>) {
    send_response(reply, response.map(Response::Job).unwrap_or_else(Response::Failed));
}
