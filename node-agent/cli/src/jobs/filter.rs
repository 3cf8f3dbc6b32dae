//! Selects jobs by user, state and time, for `homing jobs` and `homing cancel`.

use std::time::Duration;

use clap::Args;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobFilter, JobRequest, JobRow};

use super::args::JobsArgs;
use super::describe_job;
use crate::args::CommonArgs;
use crate::output::{print_and_replace_failure, print_status};
use crate::values::{self, PointInTime};

/// The flags that select jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct FilterArgs {
    /// Only the jobs of this user
    #[arg(short, long, value_name = "USER", value_parser = values::parse_user)]
    pub user: Option<u32>,
    /// Only the jobs in these states
    #[arg(long, value_name = "STATE", value_delimiter = ',', value_parser = STATES)]
    pub state: Vec<String>,
    /// Only the jobs that were submitted since this time: a time ago such as 2d, a date in UTC such as 2026-03-01, or
    /// 2026-03-01T14:00+09:00
    #[arg(long, value_name = "WHEN")]
    pub since: Option<PointInTime>,
    /// Only the jobs that were submitted before this time, in the same forms
    #[arg(long, value_name = "WHEN")]
    pub before: Option<PointInTime>,
}

impl FilterArgs {
    pub(super) fn is_empty(&self) -> bool {
        *self == FilterArgs::default()
    }

    fn to_filter(&self) -> JobFilter {
        let mut states = self.state.clone();
        if states.iter().any(|state| state == "running") {
            states.push("starting".into());
        }
        JobFilter {
            uid: self.user,
            states,
            submitted_since_unix_ms: self.since.map(|point| point.unix_ms),
            submitted_before_unix_ms: self.before.map(|point| point.unix_ms),
            ..JobFilter::default()
        }
    }
}

/// Returns the request for `homing jobs`. Without a filter it is one that agents of every release understand.
pub(super) fn list_request(args: &JobsArgs, job: Option<String>) -> JobRequest {
    if args.filter.is_empty() {
        return JobRequest::List { job, all: args.all || args.usage };
    }
    let FilterArgs { state, since, before, .. } = &args.filter;
    let only_active =
        !(args.all || args.usage) && job.is_none() && state.is_empty() && since.or(*before).is_none();
    JobRequest::Select(JobFilter { job, only_active, ..args.filter.to_filter() })
}

/// Cancels the unfinished jobs that match. They are the caller's own unless the filter names a user.
pub(super) async fn cancel_matching(common: &CommonArgs, args: &FilterArgs) -> Result<(), Failure> {
    PointInTime::warn_of_zone(common, [args.since, args.before]);
    let caller = rustix::process::geteuid().as_raw();
    let uid = args.user.unwrap_or(caller);
    if caller != 0 && uid != caller {
        let failure = Failure::new(ExitCode::NotAllowed, "cannot cancel these jobs", "they are not yours");
        return Err(failure.with_advice("ask their owner or root"));
    }
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let mut pages = Pages::new(JobFilter { uid: Some(uid), only_active: true, ..args.to_filter() });
    // Select all jobs first, so that those submitted during the cancellations are not affected.
    let mut rows = Vec::new();
    while let Some(page) = pages.fetch(&mut agent).await? {
        rows.extend(page.into_iter().filter(|row| row.code.is_none()));
    }
    if rows.is_empty() {
        print_status(common, "no unfinished job matches");
    }
    let mut result = Ok(());
    // Newest first: the end of a job can start a later one that waits for it, or for its cores.
    for row in rows.iter().rev() {
        match agent.request(&JobRequest::Cancel { job: row.id.clone() }).await {
            Ok(_) => print_status(common, &format!("cancelled {}", describe_job(row))),
            Err(failure) if failure.code == ExitCode::NoAgent => return Err(failure),
            Err(failure) => {
                let has_finished = agent.find_job(&row.id).await.is_ok_and(|now| now.code.is_some());
                if !has_finished {
                    print_and_replace_failure(common, &mut result, failure);
                }
            }
        }
    }
    result
}

/// Fetches all rows that match a filter, one reply at a time.
pub(super) struct Pages {
    /// The request for the next page, or `None` after the last one.
    next: Option<JobFilter>,
}

impl Pages {
    pub(super) fn new(filter: JobFilter) -> Pages {
        Pages { next: Some(JobFilter { start: Some(0), ..filter }) }
    }

    /// Returns the next rows, or `None` after the last ones.
    pub(super) async fn fetch(&mut self, agent: &mut JobClient) -> Result<Option<Vec<JobRow>>, Failure> {
        let Some(filter) = self.next.take() else { return Ok(None) };
        let (rows, more): (Vec<JobRow>, u32) =
            agent.request(&JobRequest::Select(filter.clone())).await?.content()?;
        self.next = next_page(filter, &rows, more);
        Ok(Some(rows))
    }
}

/// Returns the filter for the rows that follow a reply to `filter`, or `None` if no `more` rows match.
pub(crate) fn next_page(filter: JobFilter, rows: &[JobRow], more: u32) -> Option<JobFilter> {
    // An ID ends with the job's number or the task's index.
    let last = rows.last().and_then(|row| row.id.rsplit('_').next()?.parse::<u64>().ok());
    last.filter(|_| more > 0).map(|last| JobFilter { start: Some(last + 1), ..filter })
}

/// Returns the time that lies `age` in the past.
pub(crate) fn unix_ms_ago(age: Duration) -> u64 {
    unix_ms().saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}

const STATES: [&str; 8] = ["waiting", "held", "running", "suspended", "done", "failed", "cancelled", "lost"];
