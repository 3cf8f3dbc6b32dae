//! Fetches the steps that `srun` has run in a task from its home.

use jobs::output::Stream;
use jobs::steps::{LINE_BYTES, StepRecord};
use protocol::api::details::{DetailedState, TaskDetails};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobResponse};
use transport::escape;

use crate::task_text;

/// Returns the steps of a task's last attempt with their numbers. A home that is down must not hide the other jobs.
pub(super) async fn fetch(agent: &mut JobClient, task: &TaskDetails) -> Vec<(usize, StepRecord)> {
    let (job, mut ledger) = (task_text::id(task), Vec::new());
    loop {
        let offset = ledger.len() as u64;
        match agent
            .request(&JobRequest::Output { job: job.clone(), attempt: None, stream: Stream::Steps, offset })
            .await
        {
            Ok(JobResponse::Output(output)) if !output.chunk.bytes.is_empty() => {
                ledger.extend(output.chunk.bytes)
            }
            Ok(_) => break,
            Err(failure) => {
                eprintln!(
                    "sacct: warning: the steps of job {job} are missing: {}",
                    escape::line(&failure.what)
                );
                break;
            }
        }
    }
    let lines = ledger.chunks_exact(LINE_BYTES).enumerate();
    lines.filter_map(|(number, line)| Some((number, StepRecord::from_line(line)?))).collect()
}

/// Returns the task with the figures of one of its steps.
pub(super) fn as_task(task: &TaskDetails, step: &StepRecord) -> TaskDetails {
    let ended_unix_ms = Some(step.ended_unix_ms).filter(|ms| *ms > 0);
    TaskDetails {
        name: step.name.clone(),
        state: match (ended_unix_ms, step.code, step.signal) {
            (None, ..) if task.ended_unix_ms.is_some() => DetailedState::Cancelled,
            (None, ..) if task.state == DetailedState::Suspended => DetailedState::Suspended,
            (None, ..) => DetailedState::Running,
            (Some(_), 0, 0) => DetailedState::Done,
            (Some(_), ..) => DetailedState::Failed,
        },
        code: step.code.try_into().ok(),
        signal: step.signal.try_into().ok().filter(|signal| *signal != 0),
        cancelled_by: None,
        cpus: step.cores.try_into().unwrap_or(task.cpus),
        suspended_ms: 0,
        started_unix_ms: Some(step.started_unix_ms),
        ended_unix_ms: ended_unix_ms.or(task.ended_unix_ms),
        cpu_ms: step.cpu_ms,
        peak_memory_bytes: step.peak_kib.saturating_mul(1024),
        ..task.clone()
    }
}
