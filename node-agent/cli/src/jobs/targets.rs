//! Resolves the numbers on the command line. A number can be both a job number and a PID, and a user who confuses the
//! two would kill the wrong thing.

use std::io::IsTerminal;

use machine::accounts::look_up_user_name;
use machine::exit::{ExitCode, Failure};
use machine::procfs;
use machine::sys::Errno;
use machine::user_process::PinnedProcess;
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::jobs::{JobRequest, JobRow};
use protocol::api::{Request, Response};
use rustix::process::Signal;

use super::send_job_request;
use crate::args::CommonArgs;
use crate::output::{confirm, print_and_replace_failure};
use crate::process_name::ProcessName;
use crate::remote::request_home;
use crate::{connect, print_status, show};

/// Describes a job in one line, for messages to the user.
pub(super) fn describe_job(row: &JobRow) -> String {
    let name = row.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
    format!("job {}, {name}{}", row.id, row.command)
}

/// Whether a verb's effect on a job can be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VerbReversibility {
    Reversible,
    /// The command cannot be undone. If the job's number is also the PID of a managed process, a user on a terminal
    /// must confirm that the job is meant.
    Irreversible,
}

/// Sends the agent a request for each job, and prints which job each number or name stood for.
/// Continues after a failure, and returns the last one.
pub(super) async fn apply_to_jobs(
    common: &CommonArgs,
    jobs: Vec<String>,
    effect: VerbReversibility,
    request: impl Fn(String) -> JobRequest,
) -> Result<(), Failure> {
    let jobs = crate::values::expand_task_ranges(jobs)?;
    let mut client = connect(common).await?;
    let mut result = Ok(());
    for job in jobs {
        let applied = apply_to_job(common, &mut client, &job, effect, &request).await;
        applied.unwrap_or_else(|failure| print_and_replace_failure(common, &mut result, failure));
    }
    result
}

async fn apply_to_job(
    common: &CommonArgs,
    client: &mut Client,
    job: &str,
    effect: VerbReversibility,
    request: impl Fn(String) -> JobRequest,
) -> Result<(), Failure> {
    let row = match send_job_request(client, JobRequest::Find { job: job.to_owned() }).await {
        Ok(response) => response.content::<Box<JobRow>>()?,
        Err(failure) if failure.code == ExitCode::NotFound && effect == VerbReversibility::Irreversible => {
            let Some(process) = describe_process_with_pid(client, job).await? else { return Err(failure) };
            let next = format!("{job} is the PID of {process}; to signal it: homing kill --pid {job}");
            return Err(failure.with_advice(next));
        }
        Err(failure) => return Err(failure),
    };
    let description = describe_job(&row);
    if effect == VerbReversibility::Irreversible
        && std::io::stdin().is_terminal()
        && std::io::stderr().is_terminal()
        && let Some(process) = describe_process_with_pid(client, job).await?
        && !confirm(&format!("{job} is {description}, and also {process}. Do you mean the job?"))
    {
        let failure =
            Failure::new(ExitCode::Refused, format!("nothing was done to {description}"), "you answered no");
        return Err(failure.with_advice(format!("for the process: homing kill --pid {job}")));
    }
    // Use the ID, since the name may have been reused by another job.
    let request = request(row.id);
    let action = past_tense(&request);
    send_job_request(client, request).await?;
    print_status(common, &format!("{action} {description}"));
    Ok(())
}

/// Names what a request has done to its job.
fn past_tense(request: &JobRequest) -> &'static str {
    match request {
        JobRequest::Cancel { .. } => "cancelled",
        JobRequest::Hold { .. } => "held",
        JobRequest::Requeue { .. } => "requeued",
        JobRequest::Kill { .. } | JobRequest::KillPart { .. } => "signalled",
        _ => "changed",
    }
}

/// Describes the managed process of this node whose PID equals the job number, if there is one.
async fn describe_process_with_pid(client: &mut Client, job: &str) -> Result<Option<String>, Failure> {
    let Ok(pid) = job.parse::<u32>() else { return Ok(None) };
    let view = show::request_view(client, false).await?;
    let process = view.processes.iter().find(|process| process.pid == pid && process.home == view.node);
    Ok(process.map(|process| format!("process {pid}, {}", process.command)))
}

/// Sends a signal to processes, with the caller's own permissions.
pub(super) async fn kill_processes(
    common: &CommonArgs,
    names: &[String],
    signal: i32,
) -> Result<(), Failure> {
    let mut client = connect(common).await?;
    let node = show::request_view(&mut client, false).await?.node;
    let shares_pid_namespace = client.shares_pid_namespace();
    // Each forwarded signal has a connection of its own, and a user's connections are limited.
    drop(client);
    let mut result = Ok(());
    for name in names {
        let killed = match name.parse::<ProcessName>() {
            Err(error) => {
                let what = format!("cannot send a signal to process {name}");
                Err(Failure::new(ExitCode::Usage, what, error).with_advice("homing ps"))
            }
            Ok(process) => signal_process(common, &node, shares_pid_namespace, &process, signal).await,
        };
        match killed {
            Ok(description) => print_status(common, &description),
            Err(failure) => print_and_replace_failure(common, &mut result, failure),
        }
    }
    result
}

/// Sends a signal to a process of any home, and returns a description of that process. `node` is the agent's node.
pub(crate) async fn signal_process(
    common: &CommonArgs,
    node: &str,
    shares_pid_namespace: bool,
    process: &ProcessName,
    signal: i32,
) -> Result<String, Failure> {
    if process.home.as_deref().is_some_and(|home| home != node) {
        let response = request_home(common, process, &Request::Signal { pid: process.pid, signal }).await?;
        let Response::Signalled { command } = response else { return Err(unexpected_reply(&response)) };
        return Ok(format!("process {process}, {command}"));
    }
    let what = format!("cannot send a signal to process {} of {node}", process.pid);
    if !shares_pid_namespace {
        let why = "its PID is different here, because the node runs in a separate PID namespace";
        return Err(Failure::new(ExitCode::NotFound, what, why).with_advice("run the command on that node"));
    }
    signal_local_process(process.pid, signal, &what)
}

/// Sends a signal to a local process and returns a description of that process.
fn signal_local_process(pid: u32, signal: i32, what: &str) -> Result<String, Failure> {
    let failed = |code, why: &str| Failure::new(code, what, why);
    let advice = "list all processes: homing ps --all";
    let missing = || failed(ExitCode::NotFound, "there is no such process").with_advice(advice);
    let target = PinnedProcess::open(pid).map_err(|_| missing())?;
    let process = target.snapshot().ok().filter(|process| !process.zombie).ok_or_else(missing)?;
    let description = format!("process {pid}, {}", procfs::command_line(&process));
    let signal =
        Signal::from_named_raw(signal).ok_or_else(|| failed(ExitCode::Usage, "there is no such signal"))?;
    match target.signal(signal.as_raw()) {
        Ok(()) => Ok(description),
        Err(Errno(libc::ESRCH)) => Err(missing()),
        Err(Errno(libc::EPERM)) => {
            let why = format!("it belongs to {}", look_up_user_name(process.uids[0]));
            Err(failed(ExitCode::NotAllowed, &why).with_advice("ask its owner or root"))
        }
        Err(error) => Err(failed(ExitCode::Failed, &error.to_string())),
    }
}
