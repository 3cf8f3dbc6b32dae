//! The verbs for submitted jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::client::Client;
use protocol::api::jobs::{JobRequest, JobResponse, JobRow};
use protocol::api::{Request, Response};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::args::CommonArgs;
use super::output::warn;
use super::{
    OrFail, WATCH_INTERVAL, connect, print_status, print_table, print_versioned, run_or_repeat_verb,
    use_colour,
};
use args::{CancelArgs, JobListArgs, JobsArgs, KillArgs};
use render::render_jobs;

pub mod args;
mod batch;
mod failures;
mod file;
pub mod filter;
mod logs;
mod outputs;
mod preflight;
pub mod queue;
mod render;
mod script;
mod submit;
mod targets;
mod usage;

pub(super) use logs::print_job_output;
pub(super) use submit::{rerun_failed, rerun_job, submit_job};
pub(super) use targets::signal_process;
use targets::{VerbReversibility, apply_to_jobs, describe_job};

/// Printed by `homing jobs`.
#[derive(Serialize)]
struct JobsJson<'a> {
    /// The jobs or tasks, oldest first.
    jobs: &'a [JobRow],
    /// Number of further ones that were omitted.
    more: u32,
}

pub(super) fn list_jobs(common: &CommonArgs, args: &JobsArgs) -> Result<(), Failure> {
    run_or_repeat_verb(common, args.watch.then_some(WATCH_INTERVAL), async || {
        let mut client = connect(common).await?;
        let response = send_job_request(&mut client, filter::list_request(args)).await?;
        let JobResponse::Rows { rows, more } = response else { return Err(unexpected_reply(&response)) };
        if args.json {
            print_versioned(&JobsJson { jobs: &rows, more })?;
        } else {
            let render = if args.usage { usage::render_usage } else { render_jobs };
            print_table(common, args.watch, &render(&rows, use_colour(common.color)))?;
            // Scripts rely on a table that has one line for each row, so this goes to stderr.
            if args.usage && args.job.is_some() {
                usage::report_lines(&rows).iter().flatten().for_each(|line| print_status(common, line));
            }
            if more > 0 {
                print_status(common, &format!("and {more} more, not shown"));
            }
        }
        if args.job.is_none() && !args.all && !args.usage && !args.json && args.filter.is_empty() {
            failures::mention_recent(common, &mut client).await;
        }
        Ok(())
    })
}

pub(super) async fn signal_jobs(common: &CommonArgs, args: KillArgs) -> Result<(), Failure> {
    let invalid = |why| {
        Failure::new(ExitCode::Usage, "cannot send a signal", why).with_advice("see homing kill --help")
    };
    let KillArgs { signal, pid, jobs } = args.with_leading_signal().map_err(invalid)?;
    // The name of a job has no slash, so `HOME/PID` needs no `--pid`.
    let (processes, jobs): (Vec<String>, Vec<String>) =
        jobs.into_iter().partition(|name| pid || name.contains('/'));
    let mut result = Ok(());
    if !processes.is_empty() {
        result = targets::kill_processes(common, &processes, signal).await;
    }
    if !jobs.is_empty() {
        let request = |job| JobRequest::Kill { job, signal };
        let killed = apply_to_jobs(common, jobs, VerbReversibility::Irreversible, request).await;
        killed.unwrap_or_else(|failure| targets::print_and_replace_failure(common, &mut result, failure));
    }
    result
}

pub(super) async fn hold_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    apply_to_jobs(common, args.jobs, VerbReversibility::Reversible, |job| JobRequest::Hold { job }).await
}

pub(super) async fn resume_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    apply_to_jobs(common, args.jobs, VerbReversibility::Reversible, |job| JobRequest::Resume { job }).await
}

pub(super) async fn cancel_jobs(common: &CommonArgs, args: CancelArgs) -> Result<(), Failure> {
    if args.jobs.is_empty() {
        return filter::cancel_matching(common, &args.filter).await;
    }
    apply_to_jobs(common, args.jobs, VerbReversibility::Irreversible, |job| JobRequest::Cancel { job }).await
}

/// The ID and the program's PID of running tasks, by their home. `None` is this node.
type TasksByHome = BTreeMap<Option<String>, Vec<(String, u32)>>;

/// Returns the running tasks of `job`, which must have some.
pub(super) async fn running_tasks_by_home(
    common: &CommonArgs,
    client: &mut Client,
    job: &str,
) -> Result<TasksByHome, Failure> {
    let here = super::show::request_view(client, false).await?.node;
    let response =
        send_job_request(client, JobRequest::List { job: Some(job.to_owned()), all: false }).await?;
    let JobResponse::Rows { rows, more } = response else { return Err(unexpected_reply(&response)) };
    if more > 0 {
        let advice = format!("name them individually, such as {job}_7");
        print_status(common, &format!("{more} more tasks of {job} were not checked; {advice}"));
    }
    let mut tasks = TasksByHome::new();
    for row in rows {
        let (Some(home), Some(pid)) = (row.home, row.pid) else { continue };
        tasks.entry((home != here).then_some(home)).or_default().push((row.id, pid));
    }
    if tasks.is_empty() {
        let what = format!("cannot move job {job}");
        let failure = Failure::new(ExitCode::NotFound, what, "none of its tasks is running");
        return Err(failure.with_advice("homing jobs"));
    }
    Ok(tasks)
}

/// Printed by `homing wait`.
#[derive(Serialize)]
struct WaitJson<'a> {
    /// The finished job or task.
    job: &'a JobRow,
}

/// Waits for jobs to finish. Returns the exit status of the first one that failed, or 0.
pub(super) async fn wait_for_jobs(common: &CommonArgs, jobs: Vec<String>, json: bool) -> Result<u8, Failure> {
    let mut agent = RetryingClient::new(common).await?;
    let mut status = 0;
    for job in jobs {
        let finished = agent.wait_for_job(&job, |row| print_status(common, &describe_job(row))).await;
        if json && let Ok(row) = &finished {
            print_versioned(&WaitJson { job: row })?;
        }
        let code = match finished {
            Ok(JobRow { code: None | Some(0), .. }) => 0,
            Ok(JobRow { code: Some(code), id, state, note, array, .. }) => {
                print_status(common, &format!("job {id} {state}: {note}"));
                if array.is_some() {
                    failures::name_failed_tasks(common, &mut agent, &id).await;
                }
                code
            }
            // An unknown job does not stop the wait for the others.
            Err(failure) if failure.code == ExitCode::NotFound => {
                warn(common, &failure);
                failure.code as u8
            }
            Err(failure) => return Err(failure),
        };
        status = if status == 0 { code } else { status };
    }
    Ok(status)
}

/// Follows a job's new output and forwards Ctrl-C to it. Returns the job's exit status, or 0 if the user detaches.
pub(super) async fn attach_to_job(common: &CommonArgs, job: &str) -> Result<u8, Failure> {
    let mut interrupts = signal(SignalKind::interrupt()).or_fail("cannot install signal handlers")?;
    let mut quits = signal(SignalKind::quit()).or_fail("cannot install signal handlers")?;
    let mut agent = RetryingClient::new(common).await?;
    let row = agent.find_job(job).await?;
    print_status(common, &format!("Ctrl-C goes to {}; Ctrl-\\ detaches", describe_job(&row)));
    let mut showing = std::pin::pin!(logs::follow_new_output(common, &row));
    loop {
        tokio::select! {
            shown = &mut showing => {
                shown?;
                return Ok(agent.wait_for_job(&row.id, |_| {}).await?.code.unwrap_or(0));
            }
            _ = interrupts.recv() => {
                let kill = JobRequest::Kill { job: row.id.clone(), signal: libc::SIGINT };
                send_job_request(&mut connect(common).await?, kill).await?;
            }
            _ = quits.recv() => return Ok(0),
        }
    }
}

/// A connection to the agent that is reopened if the agent restarts within `AGENT_RESTART_TIMEOUT`.
pub(super) struct RetryingClient<'a> {
    common: &'a CommonArgs,
    client: Option<Client>,
}

impl<'a> RetryingClient<'a> {
    async fn new(common: &'a CommonArgs) -> Result<RetryingClient<'a>, Failure> {
        match connect(common).await {
            // The socket exists but no agent listens: the agent was killed and may be restarted.
            Err(failure) if failure.code == ExitCode::NoAgent && common.agent_socket().exists() => {
                Ok(RetryingClient { common, client: None })
            }
            client => Ok(RetryingClient { common, client: Some(client?) }),
        }
    }

    /// Sends a job request, retrying until an agent replies or `AGENT_RESTART_TIMEOUT` expires.
    async fn request(&mut self, request: &JobRequest) -> Result<JobResponse, Failure> {
        let deadline = Instant::now() + AGENT_RESTART_TIMEOUT;
        loop {
            let result = async {
                let client = match &mut self.client {
                    Some(client) => client,
                    none => none.insert(connect(self.common).await?),
                };
                send_job_request(client, request.clone()).await
            };
            let result = result.await;
            self.client.take_if(|client| client.is_disconnected());
            let is_agent_gone = result.as_ref().is_err_and(|failure| failure.code == ExitCode::NoAgent);
            if self.client.is_some() || !is_agent_gone || Instant::now() >= deadline {
                return result;
            }
            sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn find_job(&mut self, job: &str) -> Result<JobRow, Failure> {
        match self.request(&JobRequest::Find { job: job.to_owned() }).await? {
            JobResponse::Row(row) => Ok(*row),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Looks up a job, passes it to `on_found`, and waits for it to finish.
    async fn wait_for_job(&mut self, job: &str, on_found: impl FnOnce(&JobRow)) -> Result<JobRow, Failure> {
        let mut pause = JOB_POLL_INTERVAL_MIN;
        let mut row = self.find_job(job).await?;
        on_found(&row);
        let mut last_reply = Instant::now();
        while row.code.is_none() {
            // A user's connections are limited, and a workflow manager runs one waiting command for each job.
            self.client.take_if(|_| pause == JOB_POLL_INTERVAL_MAX);
            sleep(pause).await;
            pause = (pause * 2).min(JOB_POLL_INTERVAL_MAX);
            // Poll by ID, since the name may have been reused by another job.
            match self.find_job(&row.id).await {
                Ok(now) => (row, last_reply) = (now, Instant::now()),
                // A restarted agent may not know the queue until it has reached a Raft server.
                Err(failure)
                    if failure.code == ExitCode::NoAgent && last_reply.elapsed() < AGENT_RESTART_TIMEOUT => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(row)
    }
}

/// Parses a job file for the fuzzer. The error is dropped because its text quotes the input.
#[cfg(test)]
pub(crate) fn fuzz_job_file(text: &str) -> Result<(), ()> {
    file::parse(text).map(drop).map_err(drop)
}

pub(super) async fn send_job_request(
    client: &mut Client,
    request: JobRequest,
) -> Result<JobResponse, Failure> {
    match client.request(&Request::Job(request), |_, _| {}).await? {
        Response::Job(response) => Ok(response),
        other => Err(protocol::api::client::unexpected_reply(&other)),
    }
}

pub(super) fn unexpected_reply(response: &JobResponse) -> Failure {
    protocol::api::client::unexpected_reply(&Response::Job(response.clone()))
}

/// Initial interval for polling a job. It is short, so that short jobs are noticed quickly.
const JOB_POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

const JOB_POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// How long to wait for an agent that has gone away to come back.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(60);

const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
