//! `scancel`: cancels jobs, or sends them a signal.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::SignalTarget;
use machine::exit::{ExitCode, Failure};
use protocol::api::details::{DetailedState, TaskDetails};
use protocol::api::jobs::JobRequest;

use crate::getopt::ListError;
use crate::interface::SCANCEL;
use crate::selection::{Selection, add_job_ids};
use crate::{outlast_own_job, refusal, report, task_text, values};

/// The options of one command.
pub(crate) struct Cancellation {
    selection: Selection,
    signal: Option<i32>,
    target: SignalTarget,
    /// The jobs that are named without an index, or `None` if no job is named.
    whole_jobs: Option<HashSet<u64>>,
    /// Whether a condition can hold for only some tasks of a job.
    selects_tasks: bool,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<u8, Failure> {
    let cancellation = Cancellation::parse(args)?;
    let (mut agent, mut pages) = (crate::connect(socket).await?, cancellation.selection.pages());
    let mut requests = Vec::new();
    while let Some(tasks) = pages.fetch(&mut agent).await? {
        for request in tasks.iter().filter_map(|task| cancellation.request(task)) {
            if requests.last() != Some(&request) {
                requests.push(request);
            }
        }
    }
    outlast_own_job();
    let mut status = 0;
    // Newest first: the end of a job can start a later one that waits for it, or for its cores.
    for request in requests.iter().rev() {
        let sent = match cancellation.signal {
            Some(_) => agent.request_once(request).await,
            None => agent.request(request).await,
        };
        // The job may have finished meanwhile.
        if let Some(failure) = sent.err().filter(|failure| failure.code != ExitCode::Refused) {
            report("scancel", &failure);
            status = 1;
        }
    }
    Ok(status)
}

impl Cancellation {
    pub(crate) fn parse(args: Vec<OsString>) -> Result<Cancellation, Failure> {
        let (options, operands) = SCANCEL.split(args)?;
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
            let added = if id.contains('.') {
                Err(ListError::Malformed)
            } else {
                add_job_ids(&mut selection.query.jobs, id)
            };
            added.map_err(|error| refusal(error.describe(format!("Invalid job id {id}"))))?;
        }
        let uid = rustix::process::geteuid().as_raw();
        if operands.is_empty() && !selection.has_condition {
            return Err(refusal("No job identification provided"));
        }
        if operands.is_empty() && selection.query.uids.is_empty() && uid != 0 {
            selection.query.uids.push(uid);
        }
        let signal = signal.filter(|signal| *signal != libc::SIGKILL || target == SignalTarget::Shell);
        let selects_tasks = options.iter().any(|given| matches!(given.name, "state" | "nodelist"));
        let whole_jobs =
            selection.query.jobs.iter().filter(|(_, index)| index.is_none()).map(|(job, _)| *job);
        let whole_jobs = (!operands.is_empty()).then(|| whole_jobs.collect());
        Ok(Cancellation { selection, signal, target, whole_jobs, selects_tasks })
    }

    /// Returns the request for a task, if it is selected.
    pub(crate) fn request(&self, task: &TaskDetails) -> Option<JobRequest> {
        let &Cancellation { signal, target, selects_tasks, .. } = self;
        if !self.selection.is_match(task) {
            return None;
        }
        let names_job = self.whole_jobs.as_ref().is_none_or(|jobs| jobs.contains(&task.job));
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
    }
}
