//! Measures what queued and running jobs cost the agent of their home.

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use cluster::queue::{Home, JobOwner, JobSpec};
use cluster_tests::support::cpu_time;
use protocol::api::client::Client;
use protocol::api::jobs::{JobRequest, JobResponse, NewJob};
use protocol::api::{Request, Response};

use crate::fixture::{AGENT_SOCKET, Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Measures the agent with many jobs running and many more queued.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let (running, waiting) = (bench.pick(40, 200), bench.pick(200, 1000));
    let mut user = User::new(bench)?;
    let cores = thread::available_parallelism()?.get() * bench.lab.nodes().len();
    // The first jobs reserve all cores and the others none, so all of these run and no later job can start.
    for number in 0..running {
        user.submit(u32::from(number < cores))?;
    }
    let started = Instant::now();
    while user.running()? < running {
        if started.elapsed() > WAIT_TIMEOUT {
            return Err("the jobs did not start in time".into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    let (mut submits, mut holds, mut lists) = (Sample::default(), Sample::default(), Sample::default());
    for _ in 0..waiting {
        let started = Instant::now();
        let job = user.submit(1)?;
        submits.push(millis(started));
        let started = Instant::now();
        user.request_job(JobRequest::Hold { job: job.to_string() })?;
        holds.push(millis(started));
        user.request_job(JobRequest::Resume { job: job.to_string() })?;
    }
    for _ in 0..bench.pick(10, 50) {
        let started = Instant::now();
        user.request_job(JobRequest::List { job: None, all: false })?;
        lists.push(millis(started));
    }
    let pid = bench.lab.node(1).agent_pid().ok_or("n1 has no running agent")?;
    let mut percents = Sample::default();
    for _ in 0..bench.pick(3, 10) {
        let used = || cpu_time(pid).unwrap_or_default();
        let (started, before) = (Instant::now(), used());
        thread::sleep(IDLE);
        percents.push(used().saturating_sub(before).div_duration_f64(started.elapsed()) * 100.0);
    }
    let memory = [resident_kib(pid) as f64 / 1024.0].into_iter().collect();
    let what = format!("{waiting} queued, {running} running");
    Ok(Section {
        name: "Jobs",
        rows: vec![
            Row::new(format!("{what}: agent CPU"), Unit::Percent, percents).goal(Goal::AtMost(1.0)),
            Row::new("  agent memory", Unit::Megabytes, memory).goal(Goal::AtMost(150.0)),
            Row::new("  listing all jobs", Unit::Millis, lists).goal(Goal::AtMost(50.0)),
            Row::new("  submitting a job", Unit::Millis, submits).against("Raft commit", &holds),
        ],
    })
}

/// A client of the first node's agent.
struct User {
    client: Client,
    runtime: tokio::runtime::Runtime,
}

impl User {
    fn new(bench: &Bench) -> Result<User> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let socket = PathBuf::from(format!("/proc/{}/root{AGENT_SOCKET}", bench.lab.node(1).init_pid()));
        let client = runtime.block_on(Client::connect(&socket))?;
        Ok(User { client, runtime })
    }

    fn request_job(&mut self, request: JobRequest) -> Result<JobResponse> {
        match self.runtime.block_on(self.client.request(&Request::Job(request), |_, _| {}))? {
            Response::Job(response) => Ok(response),
            other => Err(format!("unexpected response from the agent: {other:?}").into()),
        }
    }

    fn submit(&mut self, cpus: u32) -> Result<u64> {
        let JobResponse::SubmissionId(submission_id) = self.request_job(JobRequest::SubmissionId)? else {
            return Err("the agent returned no request ID".into());
        };
        let command = vec![b"/bin/sleep".to_vec(), b"100000".to_vec()];
        let spec = JobSpec { cpus, ..JobSpec::new(command, b"/".to_vec(), Home::Any) };
        let owner = JobOwner { uid: 0, gid: 0, groups: vec![], name: None };
        let job = Box::new(NewJob {
            owner,
            spec,
            uses_default_home: true,
            memory_limit_bytes: None,
            after: vec![],
            after_any: vec![],
        });
        match self.request_job(JobRequest::Submit { submission_id, job })? {
            JobResponse::Submitted { job, .. } => Ok(job),
            other => Err(format!("unexpected response from the agent: {other:?}").into()),
        }
    }

    fn running(&mut self) -> Result<usize> {
        match self.request_job(JobRequest::List { job: None, all: false })? {
            JobResponse::Rows { rows, .. } => Ok(rows.iter().filter(|row| row.pid.is_some()).count()),
            other => Err(format!("unexpected response from the agent: {other:?}").into()),
        }
    }
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

const IDLE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
