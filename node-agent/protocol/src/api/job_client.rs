//! A client for requests about jobs that outlasts restarts of its agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::ProposalId;
use derive_more::TryIntoError;
use machine::exit::{ExitCode, Failure};
use tokio::time::{Instant, sleep};
use transport::wire;

use super::client::{self, Client};
use super::details::ClusterCapacity;
use super::jobs::{JobRequest, JobResponse, JobRow, NewJob};
use super::{Request, Response};

pub mod resumption;

/// A connection to the agent that is reopened if the agent restarts within a minute.
#[derive(Debug)]
pub struct JobClient {
    socket: PathBuf,
    client: Option<Client>,
}

impl JobClient {
    /// Connects to the agent.
    ///
    /// # Errors
    /// Fails like [`Client::connect`], unless an agent has been killed and may be restarted.
    pub async fn connect(socket: &Path) -> Result<JobClient, Failure> {
        let client = match Client::connect(socket).await {
            Err(failure) if failure.code == ExitCode::NoAgent && socket.exists() => None,
            client => Some(client?),
        };
        Ok(JobClient { socket: socket.to_owned(), client })
    }

    /// Sends a request, and repeats it if the agent dies before it replies.
    ///
    /// # Errors
    /// Fails like [`Client::request`].
    pub async fn request(&mut self, request: &JobRequest) -> Result<JobResponse, Failure> {
        let deadline = Instant::now() + AGENT_RESTART_TIMEOUT;
        let mut is_resent = false;
        loop {
            let result = self.request_once(request).await;
            let is_agent_gone = result.as_ref().is_err_and(|failure| failure.code == ExitCode::NoAgent);
            if self.client.is_some() || !is_agent_gone || Instant::now() >= deadline {
                return match (result, request) {
                    // After a `Version` failure the caller may try a simpler job under the same ID.
                    (Err(failure), JobRequest::Submit { submission_id, .. })
                        if is_resent && failure.code != ExitCode::Version =>
                    {
                        self.settle_submission(*submission_id, failure).await
                    }
                    (result, _) => result,
                };
            }
            is_resent = true;
            sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// Returns the `failure` of a resent submission only if it is certain that no earlier copy queues the job.
    async fn settle_submission(
        &mut self,
        submission_id: ProposalId,
        failure: Failure,
    ) -> Result<JobResponse, Failure> {
        match self.request_once(&JobRequest::SettleSubmission { submission_id }).await {
            Ok(JobResponse::Done) => Err(failure),
            Ok(submitted) => Ok(submitted),
            Err(_) => {
                let lost = "the reply to the first request was lost, and the next one has failed".to_owned();
                let why = [lost].into_iter().chain(failure.why).collect();
                let what = "cannot determine whether the job is queued".to_owned();
                let failure = Failure::with_texts(ExitCode::NoAgent, what, why);
                Err(failure
                    .with_advice("the job may be queued: check homing jobs --all before you submit it again"))
            }
        }
    }

    /// Sends a request that must not take effect twice.
    ///
    /// # Errors
    /// Fails like [`Client::request`].
    pub async fn request_once(&mut self, request: &JobRequest) -> Result<JobResponse, Failure> {
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(Client::connect(&self.socket).await?),
        };
        let result = send(client, request.clone()).await;
        self.client.take_if(|client| client.is_disconnected());
        result
    }

    /// Suspends a job, and waits until none of its tasks runs.
    ///
    /// # Errors
    /// `Refused` if a task cannot be saved. Otherwise it fails like [`Client::request`].
    pub async fn suspend(&mut self, job: &str) -> Result<(), Failure> {
        let mut is_repeated = false;
        loop {
            match self.request(&JobRequest::Suspend { job: job.to_owned(), is_repeated }).await {
                Ok(JobResponse::Pending) => is_repeated = true,
                result => return result.map(drop),
            }
        }
    }

    /// Checks the size of a job, and returns the ID with which any number of requests submit it once.
    ///
    /// # Errors
    /// Fails if the job is too long for a message, and like [`Client::request`].
    pub async fn prepare_submission(&mut self, job: &NewJob) -> Result<ProposalId, Failure> {
        // An agent closes the connection on an oversized request, which looks like a killed agent.
        let encoded = wire::check_round_trip(job).and_then(|()| wire::extensible::encode(job));
        encoded.map_err(|error| {
            Failure::from_error(ExitCode::Failed, "cannot submit the job: it is too long", &error)
                .with_advice("put long arguments into a file, or split the job")
        })?;
        self.request(&JobRequest::SubmissionId).await?.content()
    }

    /// Returns the capacity of the nodes.
    ///
    /// # Errors
    /// Fails like [`Client::request`].
    pub async fn capacity(&mut self) -> Result<ClusterCapacity, Failure> {
        self.request(&JobRequest::Capacity).await?.content().map(|capacity: Box<_>| *capacity)
    }

    /// Returns the row of a job or task.
    ///
    /// # Errors
    /// `NotFound` if there is no such job.
    pub async fn find_job(&mut self, job: &str) -> Result<JobRow, Failure> {
        self.request(&JobRequest::Find { job: job.to_owned() }).await?.content().map(|row: Box<_>| *row)
    }

    /// Like [`JobClient::find_job`], but waits while the job is queued and the agent cannot show it yet.
    ///
    /// # Errors
    /// `NotFound` if there is no such job.
    pub async fn find_job_when_shown(&mut self, job: &str) -> Result<JobRow, Failure> {
        loop {
            match self.find_job(job).await {
                Err(failure) if failure.code == ExitCode::UnderWay => self.client = None,
                result => return result,
            }
            sleep(JOB_POLL_INTERVAL_MAX).await;
        }
    }

    /// Looks up a job, passes it to `on_found`, and waits for it to finish.
    ///
    /// # Errors
    /// Fails like [`JobClient::find_job`].
    pub async fn wait_for_job(
        &mut self,
        job: &str,
        on_found: impl FnOnce(&JobRow),
    ) -> Result<JobRow, Failure> {
        let mut pause = JOB_POLL_INTERVAL_MIN;
        let mut row = self.find_job_when_shown(job).await?;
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

/// Sends one request about jobs on an open connection.
///
/// # Errors
/// Fails like [`Client::request`].
pub async fn send(client: &mut Client, request: JobRequest) -> Result<JobResponse, Failure> {
    client.request(&Request::Job(request), |_, _| {}).await?.content()
}

impl JobResponse {
    /// Returns the content of the variant that holds a `T`.
    ///
    /// # Errors
    /// Fails if this is another variant.
    pub fn content<T: TryFrom<Self, Error = TryIntoError<Self>>>(self) -> Result<T, Failure> {
        T::try_from(self).map_err(|error| unexpected_reply(&error.input))
    }
}

/// Returns the failure for a response that does not match its request.
#[must_use]
pub fn unexpected_reply(response: &JobResponse) -> Failure {
    client::unexpected_reply(&Response::Job(response.clone()))
}

/// Initial interval for polling a job. It is short, so that short jobs are noticed quickly.
const JOB_POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const JOB_POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// How long to wait for an agent that has gone away to come back.
const AGENT_RESTART_TIMEOUT: Duration = Duration::from_secs(60);

const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
