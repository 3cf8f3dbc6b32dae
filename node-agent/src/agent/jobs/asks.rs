//! Handles users' requests about jobs.

use std::sync::Arc;

use cluster::queue::{Command, Job, TaskId};
use machine::exit::{ExitCode, Failure};

use super::current::Knowledge;
use super::output::Wanted;
use super::{Context, Jobs, intake};
use crate::agent::access::Caller;
use crate::agent::moves::answer;
use crate::agent::rights::Action;
use crate::agent::{Event, Reply};
use crate::api::jobs::{JobRequest, JobResponse};
use crate::api::{Request, Response};
use jobs::propose;

impl Jobs {
    pub(in crate::agent) fn on_asked(
        &mut self,
        context: &Context<'_>,
        caller: Caller,
        request: JobRequest,
        reply: Reply,
    ) {
        if *self.knowledge.borrow() == Knowledge::Old {
            let (mut knowledge, events) = (self.knowledge.clone(), self.events.clone());
            tokio::spawn(async move {
                // If the agent is shutting down, the request is dropped.
                if knowledge.wait_for(|known| *known != Knowledge::Old).await.is_ok() {
                    let _ = events.send(Event::Asked { caller, request: Request::Job(request), reply }).await;
                }
            });
            return;
        }
        if !self.is_current() && self.agreed().applied() == 0 {
            let what = "cannot access the job queue";
            let why = "no server has been reachable since this agent started";
            let failure = Failure::new(ExitCode::NoAgent, what, why);
            return respond(&reply, Err(failure.next("retry when a server is back: homing raft status")));
        }
        let response = match request {
            JobRequest::Once => {
                let handle = self.handle.clone();
                tokio::spawn(async move {
                    let once = handle.request().await;
                    let once = once.map_err(|error| intake::refused("cannot submit", &error));
                    respond(&reply, once.map(JobResponse::Once));
                });
                return;
            }
            JobRequest::Submit { once, job } => match self.complete(context, caller, *job) {
                Ok(submission) => {
                    let (handle, on_their_way) = (self.handle.clone(), self.on_their_way.clone());
                    tokio::spawn(async move {
                        let submitted = intake::submit(&handle, &on_their_way, once, submission).await;
                        respond(&reply, submitted.map(|job| JobResponse::Submitted { job }));
                    });
                    return;
                }
                Err(failure) => Err(failure),
            },
            JobRequest::List { job, all } => self.rows(context, caller, job.as_deref(), all),
            JobRequest::Find { job } => {
                self.find(caller, &job).map(|(job, index)| self.one_row(context, caller, &job, index))
            }
            JobRequest::Output { job, attempt, stream, offset } => match self.find_task(caller, &job) {
                Ok((job, id)) => {
                    let wanted = Wanted { stream, offset };
                    return self.answer_output(context, caller, &job, (id, attempt), wanted, reply);
                }
                Err(failure) => Err(failure),
            },
            JobRequest::Kill { job, signal } => match self.find_own(caller, &job) {
                Ok((job, index)) => return self.kill(context, caller, &job, index, signal, reply),
                Err(failure) => Err(failure),
            },
            JobRequest::Hold { job } => {
                let command = |job: &Job, index: Option<u32>| {
                    index.is_none().then_some(Command::Hold { job: job.id, by: caller.uid })
                };
                return self.order(caller, &job, "cannot hold", command, reply);
            }
            JobRequest::Resume { job } => {
                let command = |job: &Job, index: Option<u32>| {
                    index.is_none().then_some(Command::Resume { job: job.id, by: caller.uid })
                };
                return self.order(caller, &job, "cannot resume", command, reply);
            }
            JobRequest::Cancel { job } => match self.find_own(caller, &job) {
                Ok(found) => return self.cancel(context, caller.uid, found, reply),
                Err(failure) => Err(failure),
            },
            JobRequest::News { task } => {
                if caller.uid == 0 {
                    self.on_news(context, task);
                }
                Ok(JobResponse::Done)
            }
        };
        respond(&reply, response);
    }

    /// Resolves a job ID, task ID or name to the job and, for a task, its index. Names refer to the caller's own jobs.
    pub(super) fn find(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let agreed = self.agreed();
        let what = || format!("cannot find job {text}");
        let missing = |why: String| {
            Failure::new(ExitCode::NotFound, what(), why).next("list the jobs: homing jobs --all")
        };
        let (number, index) = match text.parse::<TaskId>() {
            Ok(TaskId { job, index }) => (Some(job), Some(index)),
            Err(()) => (text.parse().ok(), None),
        };
        let job = match number {
            Some(number) => agreed.queue.job(number),
            None => agreed.queue.named(text, caller.uid),
        };
        let Some(job) = job else {
            let why = match number {
                Some(number) if agreed.queue.has_given(number) => {
                    "it ended long ago, and its record has been removed".into()
                }
                Some(_) => "no job has this number".into(),
                None => "none of your jobs has this name".into(),
            };
            return Err(missing(why));
        };
        if let Some(index) = index.filter(|index| job.spec.array.is_none() || !job.has(*index)) {
            return Err(missing(format!("job {} has no task {index}", job.id)));
        }
        Ok((Arc::clone(job), index))
    }

    /// Like `find_job`, but fails unless the caller may access the job.
    pub(super) fn find_own(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let (job, index) = self.find(caller, text)?;
        // Output can contain secrets, so it needs the same permission as the command line.
        if caller.may(Action::ReadCommand, job.owner.uid) {
            return Ok((job, index));
        }
        let why = format!("it belongs to {}", machine::proc::user_name(job.owner.uid));
        Err(Failure::new(ExitCode::NotAllowed, format!("cannot use job {text}"), why)
            .next("ask its owner or root"))
    }

    /// Resolves `text` to a single task of a job that the caller may access.
    fn find_task(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, TaskId), Failure> {
        let (job, index) = self.find_own(caller, text)?;
        if let (Some(array), None) = (job.spec.array, index) {
            let why = format!("it is a job array with the indices {array}");
            let next = format!("name one task, such as {}", job.label(array.first()));
            return Err(
                Failure::new(ExitCode::Usage, format!("cannot determine which task of {text} is meant"), why).next(next)
            );
        }
        let id = TaskId { job: job.id, index: index.unwrap_or(0) };
        Ok((job, id))
    }

    /// Proposes a command for a job that the caller may access. `command` returns `None` if it does not apply to a
    /// single task.
    fn order(
        &self,
        caller: Caller,
        text: &str,
        what: &'static str,
        command: impl FnOnce(&Job, Option<u32>) -> Option<Command>,
        reply: Reply,
    ) {
        let what = format!("{what} {text}");
        let command = match self.find_own(caller, text) {
            Ok((job, index)) => command(&job, index).ok_or_else(|| {
                let why = "it is a single task, and this applies only to whole jobs";
                Failure::new(ExitCode::Usage, what.clone(), why).next(format!("name the job: {}", job.id))
            }),
            Err(failure) => Err(failure),
        };
        let command = match command {
            Ok(command) => command,
            Err(failure) => return respond(&reply, Err(failure)),
        };
        let handle = self.handle.clone();
        tokio::spawn(async move {
            let done = propose(&handle, command).await;
            respond(&reply, done.map(|()| JobResponse::Done).map_err(|error| intake::refused(&what, &error)));
        });
    }
}

pub(super) fn respond(reply: &Reply, response: Result<JobResponse, Failure>) {
    answer(reply, response.map(Response::Job).unwrap_or_else(Response::Failed));
}
