//! What a number on the command line stands for: a job has one, and so has a process, and who mixes them up would end what
//! he never meant.

use std::io::IsTerminal;

use machine::exit::{ExitCode, Failure};
use machine::proc;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::{ask, unexpected};
use crate::api::client::Client;
use crate::api::jobs::{JobRequest, JobResponse, JobRow};
use crate::cli::args::Common;
use crate::cli::output::{confirm, warn};
use crate::cli::{connect, show, talk};

/// A job as it is told to whoever has named it.
pub(super) fn described(row: &JobRow) -> String {
    let name = row.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
    format!("job {}, {name}{}", row.id, row.command)
}

/// What a verb does to jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// It can be undone.
    Passes,
    /// Somebody on a terminal is asked before, if a process has the same number.
    Lasts,
}

/// Does the same with each job, and says which it was; the last failure counts, and the others are done all the same.
pub(super) async fn each(
    common: &Common,
    jobs: Vec<String>,
    effect: Effect,
    request: impl Fn(String) -> JobRequest,
) -> Result<(), Failure> {
    let mut client = connect(common).await?;
    let mut result = Ok(());
    for job in jobs {
        if let Err(failure) = one(common, &mut client, &job, effect, &request).await {
            fail(common, &mut result, failure);
        }
    }
    result
}

/// Keeps a failure for the end, and tells of the one before.
fn fail(common: &Common, result: &mut Result<(), Failure>, failure: Failure) {
    if let Err(earlier) = std::mem::replace(result, Err(failure)) {
        warn(common, &earlier);
    }
}

async fn one(
    common: &Common,
    client: &mut Client,
    job: &str,
    effect: Effect,
    request: impl Fn(String) -> JobRequest,
) -> Result<(), Failure> {
    let found = ask(client, JobRequest::Find { job: job.to_owned() }).await;
    let row = match found {
        Ok(JobResponse::Row(row)) => *row,
        Ok(other) => return Err(unexpected(&other)),
        Err(failure) if failure.code == ExitCode::NotFound && effect == Effect::Lasts => {
            let process = process_of_same_number(client, job).await?;
            return Err(match process {
                Some(process) => failure.next(format!("it is {process}: homing kill --pid {job}")),
                None => failure,
            });
        }
        Err(failure) => return Err(failure),
    };
    let told = described(&row);
    if effect == Effect::Lasts
        && std::io::stdin().is_terminal()
        && std::io::stderr().is_terminal()
        && let Some(process) = process_of_same_number(client, job).await?
        && !confirm(&format!("{job} is {told}, and also {process}. Do you mean the job?"))
    {
        let failure = Failure::new(ExitCode::Refused, format!("nothing was done to {told}"), "you said no");
        return Err(failure.next(format!("for the process: homing kill --pid {job}")));
    }
    // Its name may belong to another job by now.
    ask(client, request(row.id)).await?;
    talk(common, &told);
    Ok(())
}

/// The process in homing's care whose pid here is also the number of a job.
async fn process_of_same_number(client: &mut Client, job: &str) -> Result<Option<String>, Failure> {
    let Ok(pid) = job.parse::<u32>() else { return Ok(None) };
    let view = show::view(client, false).await?;
    let process = view.processes.iter().find(|process| process.pid == pid && process.home == view.node);
    Ok(process.map(|process| format!("process {pid}, {}", process.command)))
}

/// Sends a signal to processes of this node, with the rights of whoever asks.
pub(super) async fn kill_processes(common: &Common, pids: &[String], signal: i32) -> Result<(), Failure> {
    let mut client = connect(common).await?;
    let node = show::view(&mut client, false).await?.node;
    let mut result = Ok(());
    for pid in pids {
        let killed = match client.shares_pids() {
            true => kill_here(pid, signal, &node),
            false => {
                let what = format!("cannot send a signal to process {pid} of {node}");
                let why = "it has another number here: its node is in a pid namespace of its own";
                Err(Failure::new(ExitCode::NotFound, what, why).next("do it at that node"))
            }
        };
        match killed {
            Ok(told) => talk(common, &told),
            Err(failure) => fail(common, &mut result, failure),
        }
    }
    result
}

/// What it was sent to.
fn kill_here(pid: &str, signal: i32, node: &str) -> Result<String, Failure> {
    let what = format!("cannot send a signal to process {pid} of {node}");
    let failed = |code, why: &str| Failure::new(code, what.as_str(), why);
    let missing = || failed(ExitCode::NotFound, "there is none").next("list what there is: homing ps --all");
    let number = pid.parse::<u32>().map_err(|_| failed(ExitCode::Usage, "it is no PID").next("homing ps"))?;
    let process = proc::process(number).filter(|process| !process.zombie).ok_or_else(missing)?;
    let told = format!("process {pid}, {}", proc::command_line(&process));
    let target = i32::try_from(number).ok().and_then(Pid::from_raw).ok_or_else(missing)?;
    let signal =
        Signal::from_named_raw(signal).ok_or_else(|| failed(ExitCode::Usage, "there is no such signal"))?;
    match kill_process(target, signal) {
        Ok(()) => Ok(told),
        Err(Errno::SRCH) => Err(missing()),
        Err(Errno::PERM) => {
            let why = format!("it belongs to {}", proc::user_name(process.uids[0]));
            Err(failed(ExitCode::NotAllowed, &why).next("ask its owner or root"))
        }
        Err(error) => Err(failed(ExitCode::Failed, &error.to_string())),
    }
}
