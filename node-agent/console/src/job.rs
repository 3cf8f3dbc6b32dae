//! The client's requests about its job.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use machine::exit::{ExitCode, Failure, JOB_LOST_STATUS, OrFail};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobRow};
use tokio::time::{sleep, timeout};

use crate::local_streams::StreamError;

/// The submitted job. Each request has a connection of its own, because it may be abandoned.
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) agent_socket: PathBuf,
}

impl Job {
    async fn wait(&self) -> Result<JobRow, Failure> {
        JobClient::connect(&self.agent_socket).await?.wait_for_job(&self.id, |_| {}).await
    }

    /// Reports why the job does not start at once. Returns only if it ends.
    pub(crate) async fn wait_for_start(&self, report: &impl Fn(&str)) -> Result<JobRow, Failure> {
        if let Ok(ended) = timeout(SILENT_WAIT, self.wait()).await {
            return ended;
        }
        let row = JobClient::connect(&self.agent_socket).await?.find_job_when_shown(&self.id).await?;
        if row.home.is_none() && row.code.is_none() {
            report(&format!("job {} is waiting: {}; Ctrl-C cancels it", row.id, row.note));
        }
        self.wait().await
    }

    pub(crate) fn not_started_in_time(&self) -> Failure {
        Failure::new(
            ExitCode::UnderWay,
            format!("job {} is cancelled", self.id),
            "--timeout has expired before its start",
        )
    }

    /// Returns when the job's home has become silent or, if `is_silent` is false, answers again.
    pub(crate) async fn wait_for_home_silence(&self, is_silent: bool) {
        loop {
            sleep(HOME_POLL_INTERVAL).await;
            let row = async { JobClient::connect(&self.agent_socket).await?.find_job(&self.id).await }.await;
            if row.is_ok_and(|row| row.is_home_silent == is_silent) {
                return;
            }
        }
    }

    /// Returns the exit status once the streams have ended.
    pub(crate) async fn conclude(
        &self,
        end: Result<(), StreamError>,
        report: &impl Fn(&str),
    ) -> Result<u8, Failure> {
        let row = match end {
            Ok(()) => self.wait().await?,
            Err(StreamError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(self.cancel_for_signal(libc::SIGPIPE, &|_: &str| {}).await);
            }
            Err(StreamError::Output(error)) => return Err(error).or_fail("cannot write the job's output"),
            Err(StreamError::Input(error)) => return Err(error).or_fail("cannot read the job's input"),
            Err(StreamError::Connection(error)) => match timeout(END_REPORT_TIMEOUT, self.wait()).await {
                Ok(Ok(row)) if row.code != Some(0) => row,
                // If the job still runs, it ends for the same reason.
                _ => {
                    report(&format!(
                        "the connection to job {} was lost, so output may be missing: {error}",
                        self.id
                    ));
                    return Ok(u8::try_from(JOB_LOST_STATUS).unwrap_or(1));
                }
            },
        };
        if row.end_cause.as_deref() != Some("exit") {
            report(&format!("job {} {}: {}", row.id, row.state, row.note));
        }
        Ok(row.code.unwrap_or(1))
    }

    pub(crate) async fn interrupt(&self) -> Result<(), Failure> {
        let request = JobRequest::Kill { job: self.id.clone(), signal: libc::SIGINT };
        JobClient::connect(&self.agent_socket).await?.request_once(&request).await.map(drop)
    }

    /// Cancels the job if that is possible. Otherwise it ends when it finds this command gone.
    pub(crate) async fn cancel(&self) {
        let request = JobRequest::Cancel { job: self.id.clone() };
        let cancel = async { JobClient::connect(&self.agent_socket).await?.request_once(&request).await };
        let _ = timeout(CANCEL_TIMEOUT, cancel).await;
    }

    /// Cancels the job, and returns the status of a command that this signal has ended.
    pub(crate) async fn cancel_for_signal(&self, number: i32, report: &impl Fn(&str)) -> u8 {
        self.cancel().await;
        report(&format!("cancelled job {}", self.id));
        u8::try_from(128 + number).unwrap_or(u8::MAX)
    }
}

/// How long a job may take to start before the user learns why it waits.
const SILENT_WAIT: Duration = Duration::from_secs(1);

/// How long the queue may take to learn why a job's connection has ended.
const END_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

const HOME_POLL_INTERVAL: Duration = Duration::from_secs(3);
