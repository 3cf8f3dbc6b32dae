//! Resumes a job and reports the outcome, for `homing resume`, `scontrol` and the dashboard.
//!
//! The request only lifts the job's hold. Its homes restore the suspended tasks afterwards, when they have room.

use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::JobClient;
use crate::api::jobs::{JobRequest, JobResponse};

/// How far a job's suspended tasks are from running again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumptionStatus {
    /// Number of tasks that are suspended.
    pub suspended: u32,
    /// Number of tasks that are being restored.
    pub restoring: u32,
    /// Number of attempts that were lost and have been replaced by another.
    pub restarts: u32,
    /// Number of tasks that have ended as lost.
    pub lost: u32,
    /// Why the job is held: the reasons of the first tasks that could not be restored.
    pub failures: Vec<String>,
}

/// A job whose hold has been lifted.
#[derive(Debug)]
pub struct ReleasedJob {
    job: String,
    /// The status just before, unless the agent could not report it.
    before: Option<ResumptionStatus>,
    released_at: Instant,
}

/// The outcome of releasing a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumption {
    /// All tasks that were suspended have continued.
    Complete,
    /// Some tasks stay suspended until there is room for them.
    Waiting,
    /// Some tasks could not be restored, and start from the beginning.
    Restarted,
    /// The agent is too old to report it.
    Unknown,
}

impl Resumption {
    /// Describes the outcome for the user. `job` is a phrase such as "job 7".
    #[must_use]
    pub fn describe(self, job: &str) -> String {
        match self {
            Resumption::Complete => format!("resumed {job}"),
            Resumption::Waiting => format!("released {job}; it stays suspended until there is room for it"),
            Resumption::Restarted => format!("released {job}; it could not be restored, and starts again"),
            Resumption::Unknown => format!("released {job}; `homing jobs` shows whether it continues"),
        }
    }
}

impl JobClient {
    /// Lifts the hold of a job. Pass the result to [`JobClient::await_resumption`].
    ///
    /// # Errors
    /// Fails like [`JobClient::request_once`].
    pub async fn release(&mut self, job: &str) -> Result<ReleasedJob, Failure> {
        let job = job.to_owned();
        let before = match self.request_once(&JobRequest::ResumptionStatus { job: job.clone() }).await {
            Ok(JobResponse::ResumptionStatus(status)) => Some(status),
            // The next request reports an unknown job or a missing agent.
            _ => None,
        };
        self.request_once(&JobRequest::Resume { job: job.clone() }).await?;
        Ok(ReleasedJob { job, before, released_at: Instant::now() })
    }

    /// Waits while tasks of a job are being restored, and a few seconds for its homes to begin with that.
    ///
    /// # Errors
    /// `Refused` if a task cannot be restored, and `Failed` if one is lost. Otherwise it fails like [`JobClient::request`].
    pub async fn await_resumption(&mut self, released: ReleasedJob) -> Result<Resumption, Failure> {
        let ReleasedJob { job, before, released_at } = released;
        let Some(before) = before else { return Ok(Resumption::Unknown) };
        if before.suspended + before.restoring == 0 {
            return Ok(Resumption::Complete);
        }
        let what = format!("cannot resume {job}");
        loop {
            let now: ResumptionStatus =
                self.request(&JobRequest::ResumptionStatus { job: job.clone() }).await?.content()?;
            // The next resumption must find all tasks suspended again.
            if !now.failures.is_empty() && now.restoring == 0 {
                let advice = format!(
                    "the job is held; remove the cause and resume it again, or first give up its progress: homing \
                     requeue {job}"
                );
                return Err(Failure::with_texts(ExitCode::Refused, what, now.failures).with_advice(advice));
            }
            if now.lost > before.lost {
                let failure = Failure::new(ExitCode::Failed, what, "a task has been lost meanwhile");
                return Err(failure.with_advice(format!("see why: homing jobs {job}")));
            }
            if now.restoring == 0 && (now.suspended == 0 || released_at.elapsed() >= CLAIM_WAIT) {
                return Ok(match now.suspended {
                    _ if now.restarts > before.restarts => Resumption::Restarted,
                    0 => Resumption::Complete,
                    _ => Resumption::Waiting,
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Time after which a suspended task that its home has not claimed is taken to wait for room.
const CLAIM_WAIT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
