//! The verbs for submitted jobs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use job_options::Draft;
use machine::exit::{ExitCode, Failure};
use machine::reason::ReasonCode;
use protocol::api::client::Client;
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobRow};

use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::args::CommonArgs;
use super::output::{print_and_replace_failure, warn};
use super::{
    OrFail, WATCH_INTERVAL, connect, print_status, print_table, print_versioned, run_or_repeat_verb,
    use_colour,
};
use crate::values::{self, PointInTime};
use args::{CancelArgs, JobListArgs, JobsArgs, KillArgs, UpdateArgs};
use render::render_jobs;

pub mod args;
mod batch;
mod environment;
mod failures;
mod file;
pub mod filter;
mod logs;
mod new_job;
#[cfg(test)]
mod option_tests;
mod outputs;
mod preflight;
pub mod queue;
mod render;
mod script;
mod show;
mod submit;
mod targets;
mod usage;

pub(super) use logs::print_job_output;
pub(super) use protocol::api::job_client::{send as send_job_request, unexpected_reply};
pub(super) use show::show_job;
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

/// Maximum number of rows of `homing jobs` for all its arguments together. A table needs all its rows to align them.
const LISTED_ROWS_MAX: usize = 20_000;

pub(super) fn list_jobs(common: &CommonArgs, args: &JobsArgs) -> Result<(), Failure> {
    PointInTime::warn_of_zone(common, [args.filter.since, args.filter.before]);
    let jobs = values::expand_task_ranges(args.jobs.clone())?;
    run_or_repeat_verb(common, args.watch.then_some(WATCH_INTERVAL), async || {
        let mut client = connect(common).await?;
        let (mut rows, mut more) = (Vec::new(), 0);
        for job in jobs.iter().cloned().map(Some).chain(jobs.is_empty().then_some(None)) {
            let (page, omitted) = request_rows(&mut client, filter::list_request(args, job)).await?;
            let mut page = page.into_iter();
            rows.extend(page.by_ref().take(LISTED_ROWS_MAX - rows.len()));
            more = omitted.saturating_add(more).saturating_add(u32::try_from(page.len()).unwrap_or(u32::MAX));
        }
        if args.json {
            print_versioned(&JobsJson { jobs: &rows, more })?;
        } else {
            let render = if args.usage { usage::render_usage } else { render_jobs };
            print_table(common, args.watch, &render(&rows, use_colour(common.color)))?;
            // Scripts rely on a table that has one line for each row, so this goes to stderr.
            if args.usage && !jobs.is_empty() {
                usage::report_lines(&rows).iter().flatten().for_each(|line| print_status(common, line));
            }
            if more > 0 {
                print_status(common, &format!("and {more} more, not shown"));
            }
        }
        if jobs.is_empty() && !args.all && !args.usage && !args.json && args.filter.is_empty() {
            failures::mention_recent(common, &mut client).await;
        }
        Ok(())
    })
}

pub(super) async fn signal_jobs(common: &CommonArgs, args: KillArgs) -> Result<(), Failure> {
    let invalid = |why| {
        Failure::new(ExitCode::Usage, "cannot send a signal", why).with_advice("see homing kill --help")
    };
    let KillArgs { signal, only, pid, jobs } = args.with_leading_signal().map_err(invalid)?;
    // The name of a job has no slash, so `HOME/PID` needs no `--pid`.
    let (processes, jobs): (Vec<String>, Vec<String>) =
        jobs.into_iter().partition(|name| pid || name.contains('/'));
    let mut result = Ok(());
    if !processes.is_empty() {
        result = targets::kill_processes(common, &processes, signal).await;
    }
    if !jobs.is_empty() {
        let request = |job| match only {
            Some(only) => JobRequest::KillPart { job, signal, target: only.into() },
            None => JobRequest::Kill { job, signal },
        };
        let killed = apply_to_jobs(common, jobs, VerbReversibility::Irreversible, request).await;
        killed.unwrap_or_else(|failure| print_and_replace_failure(common, &mut result, failure));
    }
    result
}

pub(super) async fn hold_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    apply_to_jobs(common, args.jobs, VerbReversibility::Reversible, |job| JobRequest::Hold { job }).await
}

pub(super) async fn suspend_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    let suspend = async |job: &String| {
        let mut agent = JobClient::connect(&common.agent_socket()).await?;
        let row = agent.find_job(job).await?;
        agent.suspend(&row.id).await?;
        print_status(common, &format!("suspended {}", describe_job(&row)));
        if let Ok(row) = agent.find_job(&row.id).await
            && row.unsaved > 0
        {
            let why = row.note_parts().into_iter().filter(|part| part.code == ReasonCode::Suspended);
            let what = format!("job {} would not survive a reboot", row.id);
            warn(
                common,
                &Failure::with_texts(ExitCode::Done, what, why.map(String::from).collect::<Vec<_>>()),
            );
        }
        Ok(())
    };
    let mut result = Ok(());
    for job in values::expand_task_ranges(args.jobs)? {
        suspend(&job).await.unwrap_or_else(|failure| print_and_replace_failure(common, &mut result, failure));
    }
    result
}

pub(super) async fn resume_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let (mut result, mut released) = (Ok(()), Vec::new());
    // All jobs are released first, so that they are restored side by side.
    for job in values::expand_task_ranges(args.jobs)? {
        let release = async {
            let row: Box<JobRow> = agent.request_once(&JobRequest::Find { job }).await?.content()?;
            Ok((describe_job(&row), agent.release(&row.id).await?))
        };
        match release.await {
            Ok(job) => released.push(job),
            Err(failure) => print_and_replace_failure(common, &mut result, failure),
        }
    }
    for (description, job) in released {
        match agent.await_resumption(job).await {
            Ok(outcome) => print_status(common, &outcome.describe(&description)),
            Err(failure) => print_and_replace_failure(common, &mut result, failure),
        }
    }
    result
}

/// Sends a request that is answered with rows. Also returns the number of further rows that match.
pub(super) async fn request_rows(
    client: &mut Client,
    request: JobRequest,
) -> Result<(Vec<JobRow>, u32), Failure> {
    send_job_request(client, request).await?.content()
}

pub(super) async fn requeue_jobs(common: &CommonArgs, args: JobListArgs) -> Result<(), Failure> {
    apply_to_jobs(common, args.jobs, VerbReversibility::Irreversible, |job| JobRequest::Requeue { job }).await
}

pub(super) async fn update_jobs(common: &CommonArgs, args: UpdateArgs) -> Result<(), Failure> {
    let Draft { changes, warnings, .. } = Draft::default().with(&args.changes.0);
    warnings.values().flatten().for_each(|warning| print_status(common, warning));
    let request = |job| JobRequest::Update { job, changes: changes.clone() };
    apply_to_jobs(common, args.jobs, VerbReversibility::Reversible, request).await
}

pub(super) async fn cancel_jobs(common: &CommonArgs, args: CancelArgs) -> Result<(), Failure> {
    if args.jobs.is_empty() {
        return filter::cancel_matching(common, &args.filter).await;
    }
    apply_to_jobs(common, args.jobs, VerbReversibility::Irreversible, |job| JobRequest::Cancel { job }).await
}

/// How long a move waits for a task that is starting.
const START_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The ID and the program's PID of running tasks, by their home. `None` is this node.
type TasksByHome = BTreeMap<Option<String>, Vec<(String, u32)>>;

/// Returns the running tasks of `job`, which must have some.
pub(super) async fn running_tasks_by_home(
    common: &CommonArgs,
    client: &mut Client,
    job: &str,
) -> Result<TasksByHome, Failure> {
    let here = super::show::request_view(client, false).await?.node;
    let deadline = Instant::now() + START_REPORT_TIMEOUT;
    let (rows, more) = loop {
        let (rows, more) =
            request_rows(client, JobRequest::List { job: Some(job.to_owned()), all: false }).await?;
        // A program runs before its PID is in the queue, and can ask for its own move.
        let is_starting =
            rows.iter().all(|row| row.pid.is_none()) && rows.iter().any(|row| row.state == "starting");
        if !is_starting || Instant::now() >= deadline {
            break (rows, more);
        }
        tokio::time::sleep(START_POLL_INTERVAL).await;
    };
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
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let mut status = 0;
    for job in values::expand_task_ranges(jobs)? {
        let announce = |row: &JobRow| {
            print_status(common, &format!("waiting for {}", describe_job(row)));
            if matches!(row.state.as_str(), "held" | "suspended") {
                print_status(common, &format!("it is {}; `homing jobs {}` says why", row.state, row.id));
            }
        };
        let finished = agent.wait_for_job(&job, announce).await;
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
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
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
