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
                    let _ = events
                        .send(Event::ClientRequest { caller, request: Request::Job(request), reply })
                        .await;
                }
            });
            return;
        }
        if !self.is_current() && self.cluster_state().applied() == 0 {
            let summary = "cannot access the job queue";
            let reason = "no server has been reachable since this agent started";
            let failure = Failure::new(ExitCode::NoAgent, summary, reason);
            return respond(&reply, Err(failure.next("retry when a server is back: homing raft status")));
        }
        let response = match request {
            JobRequest::SubmissionId => {
                let handle = self.handle.clone();
                tokio::spawn(async move {
                    let proposal_id = handle.new_request_id().await;
                    let proposal_id =
                        proposal_id.map_err(|error| intake::queue_failure("cannot submit", &error));
                    respond(&reply, proposal_id.map(JobResponse::SubmissionId));
                });
                return;
            }
            JobRequest::Submit { submission_id: proposal_id, job } => {
                match self.prepare_submission(context, caller, *job) {
                    Ok(submission) => {
                        let (handle, pending_submissions) =
                            (self.handle.clone(), self.pending_submissions.clone());
                        tokio::spawn(async move {
                            let submitted =
                                intake::submit(&handle, &pending_submissions, proposal_id, submission).await;
                            respond(&reply, submitted.map(|job| JobResponse::Submitted { job }));
                        });
                        return;
                    }
                    Err(failure) => Err(failure),
                }
            }
            JobRequest::List { job, all } => self.rows(context, caller, job.as_deref(), all),
            JobRequest::Find { job } => {
                self.find_job(caller, &job).map(|(job, index)| self.one_row(context, caller, &job, index))
            }
            JobRequest::Output { job, attempt, stream, offset } => match self.find_task(caller, &job) {
                Ok((job, id)) => {
                    let position = OutputPosition { stream, offset };
                    return self.reply_with_output(context, caller, &job, (id, attempt), position, reply);
                }
                Err(failure) => Err(failure),
            },
            JobRequest::Kill { job, signal } => match self.find_own_job(caller, &job) {
                Ok((job, index)) => return self.kill(context, caller, &job, index, signal, reply),
                Err(failure) => Err(failure),
            },
            JobRequest::Hold { job } => {
                let command = |job: &Job, index: Option<u32>| {
                    index.is_none().then_some(Command::Hold { job: job.id, by: caller.uid })
                };
                return self.propose_job_command(caller, &job, "cannot hold", command, reply);
            }
            JobRequest::Resume { job } => {
                let command = |job: &Job, index: Option<u32>| {
                    index.is_none().then_some(Command::Resume { job: job.id, by: caller.uid })
                };
                return self.propose_job_command(caller, &job, "cannot resume", command, reply);
            }
            JobRequest::Cancel { job } => match self.find_own_job(caller, &job) {
                Ok(found) => return self.cancel(context, caller.uid, found, reply),
                Err(failure) => Err(failure),
            },
            JobRequest::TaskChanged { task } => {
                if caller.uid == 0 {
                    self.on_task_changed(context, task);
                }
                Ok(JobResponse::Done)
            }
        };
        respond(&reply, response);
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
    pub(super) fn find_own_job(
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
        let (job, index) = self.find_own_job(caller, text)?;
        if let (Some(array), None) = (job.spec.array, index) {
            let reason = format!("it is a job array with the indices {array}");
            let hint = format!("name one task, such as {}", job.label(array.first()));
            return Err(Failure::new(
                ExitCode::Usage,
                format!("cannot determine which task of {text} is meant"),
                reason,
            )
            .next(hint));
        }
        let id = TaskId { job: job.id, index: index.unwrap_or(0) };
        Ok((job, id))
    }

    /// Proposes a command for a job that the caller may access. `command` returns `None` if it does not apply to a
    /// single task.
    fn propose_job_command(
        &self,
        caller: Caller,
        text: &str,
        summary: &'static str,
        command: impl FnOnce(&Job, Option<u32>) -> Option<Command>,
        reply: Reply,
    ) {
        let summary = format!("{summary} {text}");
        let command = match self.find_own_job(caller, text) {
            Ok((job, index)) => command(&job, index).ok_or_else(|| {
                let reason = "it is a single task, and this applies only to whole jobs";
                Failure::new(ExitCode::Usage, summary.clone(), reason)
                    .next(format!("name the job: {}", job.id))
            }),
            Err(failure) => Err(failure),
        };
        let command = match command {
            Ok(command) => command,
            Err(failure) => return respond(&reply, Err(failure)),
        };
        let handle = self.handle.clone();
        tokio::spawn(async move {
            let result = propose(&handle, command).await;
            respond(
                &reply,
                result.map(|()| JobResponse::Done).map_err(|error| intake::queue_failure(&summary, &error)),
            );
        });
    }
}

pub(super) fn respond(reply: &Reply, response: Result<JobResponse, Failure>) {
    send_response(reply, response.map(Response::Job).unwrap_or_else(Response::Failed));
}
