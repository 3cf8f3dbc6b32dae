//! Points users to failures that they could otherwise miss. These notes are omitted if the agent cannot provide them,
//! for instance because it is of an earlier release.

use std::time::Duration;

use itertools::Itertools;
use protocol::api::client::Client;
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobFilter, JobRequest, JobResponse};

use super::filter::unix_ms_ago;
use super::send_job_request;
use crate::args::CommonArgs;
use crate::print_status;

/// Names the caller's jobs that have failed recently, which `homing jobs` no longer lists.
pub(super) async fn mention_recent(common: &CommonArgs, client: &mut Client) {
    let filter = JobFilter {
        uid: Some(rustix::process::geteuid().as_raw()),
        states: ["failed", "lost"].map(String::from).to_vec(),
        finished_since_unix_ms: Some(unix_ms_ago(Duration::from_secs(3600))),
        rows_max: Some(FAILURES_SHOWN_MAX),
        ..JobFilter::default()
    };
    if let Ok(JobResponse::Rows { rows, more }) = send_job_request(client, JobRequest::Select(filter)).await
        && !rows.is_empty()
    {
        let jobs = rows.iter().map(|row| &row.id).join(", ");
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let advice = "see homing jobs --state failed,lost";
        print_status(common, &format!("your jobs that failed in the last hour: {jobs}{more}; {advice}"));
    }
}

/// Names the tasks of a finished array that did not succeed.
pub(super) async fn name_failed_tasks(common: &CommonArgs, agent: &mut JobClient, job: &str) {
    let filter = JobFilter {
        job: Some(job.to_owned()),
        states: ["failed", "lost", "cancelled"].map(String::from).to_vec(),
        rows_max: Some(FAILURES_SHOWN_MAX),
        ..JobFilter::default()
    };
    let response = agent.request(&JobRequest::Select(filter)).await;
    let Ok(JobResponse::Rows { rows, more }) = response else { return };
    for row in rows {
        print_status(common, &format!("{} {}: {}", row.id, row.state, row.note));
    }
    if more > 0 {
        print_status(common, &format!("and {more} more: homing jobs {job} --state failed,lost,cancelled"));
    }
    print_status(common, &format!("to run these tasks again: homing rerun {job} --failed"));
}

const FAILURES_SHOWN_MAX: usize = 10;
