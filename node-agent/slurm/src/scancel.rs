//! `scancel`: cancels jobs, or sends them a signal.

use std::ffi::OsString;
use std::path::Path;

use cluster::queue::SignalTarget;
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::details::{DetailedState, TaskDetails};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::JobRequest;

use crate::getopt::{Arguments, OptionTable};
use crate::selection::{Selection, parse_job_ids};
use crate::{outlast_own_job, refusal, report, task_text, values};

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<u8, Failure> {
    let (options, operands) = Arguments::new(OPTIONS, args).split()?;
    let (mut selection, mut signal, mut target) = (Selection::default(), None, SignalTarget::Steps);
    for given in &options {
        match given.name {
            "signal" => signal = Some(given.parse("a signal", values::parse_signal)?),
            "batch" => target = SignalTarget::Shell,
            "full" => target = SignalTarget::All,
            "name" | "jobname" => {
                selection.query.names = vec![given.text()?.to_owned()];
                selection.has_condition = true;
            }
            _ => selection.set(given)?,
        }
    }
    for id in &operands {
        // A step must not stand for its whole job here.
        let ids = parse_job_ids(id).filter(|_| !id.contains('.'));
        selection.query.jobs.extend(ids.ok_or_else(|| refusal(format!("Invalid job id {id}")))?);
    }
    let uid = rustix::process::geteuid().as_raw();
    if operands.is_empty() && !selection.has_condition {
        return Err(refusal("No job identification provided"));
    }
    if operands.is_empty() && selection.query.uids.is_empty() && uid != 0 {
        selection.query.uids.push(uid);
    }
    let signal = signal.filter(|signal| *signal != libc::SIGKILL || target == SignalTarget::Shell);
    let mut agent = JobClient::connect(socket).await?;
    let tasks = selection.fetch(&mut agent).await?;
    let selects_tasks = options.iter().any(|given| matches!(given.name, "state" | "nodelist"));
    let request = |task: &TaskDetails| {
        let names_job = operands.is_empty() || selection.query.jobs.contains(&(task.job, None));
        let is_waiting = task_text::state(task) == task_text::PENDING;
        let job = if names_job && (is_waiting || !selects_tasks) {
            task.job.to_string()
        } else {
            task_text::id(task)
        };
        match signal {
            Some(signal) => {
                (task.state == DetailedState::Running).then_some(JobRequest::KillPart { job, signal, target })
            }
            // A task may have started since it was listed.
            None if names_job && is_waiting && selects_tasks => Some(JobRequest::CancelWaiting { job }),
            None => Some(JobRequest::Cancel { job }),
        }
    };
    outlast_own_job();
    let mut status = 0;
    // Newest first: the end of a job can start a later one that waits for it, or for its cores.
    for request in tasks.iter().rev().filter_map(request).dedup() {
        let sent =
            if signal.is_some() { agent.request_once(&request).await } else { agent.request(&request).await };
        // The job may have finished meanwhile.
        if let Some(failure) = sent.err().filter(|failure| failure.code != ExitCode::Refused) {
            report("scancel", &failure);
            status = 1;
        }
    }
    Ok(status)
}

const OPTIONS: OptionTable =
    "account:A= batch:b clusters:M= ctld full:f hurry:H jobname= me name:n= nodelist:w= partition:p= quiet:Q signal:s=
    state:t= user:u= verbose:v";
