//! Feeds the dashboard with jobs, and with the tasks of one array.
//!
//! A reply has at most [`JOB_ROWS_MAX`](protocol::api::jobs::JOB_ROWS_MAX) rows. If a list is longer, further requests
//! add the rows that users look for: those that have failed, those that run, and their own.

use std::collections::HashSet;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobFilter, JobRequest, JobRow};
use protocol::view::RECENT_JOBS_MS;
use tui::{Event, JobList};

use super::{Feed, refresh_interval};
use crate::connect;
use crate::jobs::filter::{next_page, unix_ms_ago};
use crate::jobs::request_rows;

/// Sends the dashboard the tasks of the array `job`, or without one the jobs that are active or have ended recently.
pub(super) async fn follow(feed: &Feed, job: Option<String>) {
    loop {
        let fetched = fetch(feed, job.as_deref()).await;
        let list = fetched
            .unwrap_or_else(|failure| JobList { error: Some(failure.to_string()), ..JobList::default() });
        let interval = refresh_interval(JOBS_INTERVAL, list.rows.len());
        feed.send(match job.clone() {
            Some(job) => Event::Tasks { job, tasks: list },
            None => Event::Jobs(list),
        });
        feed.pause(interval).await;
    }
}

async fn fetch(feed: &Feed, job: Option<&str>) -> Result<JobList, Failure> {
    let mut client = connect(&feed.common).await?;
    let mut request = async |request: JobRequest| request_rows(&mut client, request).await;
    let since = unix_ms_ago(Duration::from_millis(RECENT_JOBS_MS));
    let selected = match job {
        Some(job) => select_tasks(job, &mut request).await,
        None => select_jobs(rustix::process::geteuid().as_raw(), since, &mut request).await,
    };
    match selected {
        // An older agent cannot select.
        Err(failure) if failure.code == ExitCode::Version => {
            let (mut rows, more) =
                request(JobRequest::List { job: job.map(str::to_owned), all: true }).await?;
            rows.retain(|row| job.is_some() || row.ended_unix_ms.is_none_or(|ended| ended >= since));
            Ok(JobList { rows, more, error: None })
        }
        selected => selected,
    }
}

/// The rows of one reply, and the number of further ones that match.
type Rows = (Vec<JobRow>, u32);

async fn select_jobs(
    uid: u32,
    since_unix_ms: u64,
    request: &mut impl AsyncFnMut(JobRequest) -> Result<Rows, Failure>,
) -> Result<JobList, Failure> {
    let active = JobFilter { only_active: true, ..JobFilter::default() };
    let ended = JobFilter { finished_since_unix_ms: Some(since_unix_ms), ..JobFilter::default() };
    let mut list = Selection::default();
    for (filter, urgent_states) in [(active, RUNNING), (ended, FAILED)] {
        let (rows, more) = request(JobRequest::Select(filter.clone())).await?;
        list.add_first_reply(rows, more);
        if more > 0 {
            for narrower in [in_states(&filter, urgent_states), JobFilter { uid: Some(uid), ..filter }] {
                list.add_omitted(request(JobRequest::Select(narrower)).await?.0);
            }
        }
    }
    Ok(list.list)
}

async fn select_tasks(
    job: &str,
    request: &mut impl AsyncFnMut(JobRequest) -> Result<Rows, Failure>,
) -> Result<JobList, Failure> {
    let all = JobFilter { job: Some(job.to_owned()), ..JobFilter::default() };
    let mut list = Selection::default();
    let (rows, more) = request(JobRequest::Select(all.clone())).await?;
    list.add_first_reply(rows, more);
    if more > 0 {
        list.add_omitted(request(JobRequest::Select(in_states(&all, RUNNING))).await?.0);
        let (mut next, mut failed) = (Some(in_states(&all, FAILED)), 0);
        while let Some(filter) = next.take().filter(|_| failed < FAILED_TASKS_MAX) {
            let (rows, more) = request(JobRequest::Select(filter.clone())).await?;
            failed += rows.len();
            next = next_page(filter, &rows, more);
            list.add_omitted(rows);
        }
    }
    Ok(list.list)
}

fn in_states(filter: &JobFilter, states: [&str; 2]) -> JobFilter {
    JobFilter { states: states.map(String::from).to_vec(), ..filter.clone() }
}

/// The union of several replies.
#[derive(Default)]
struct Selection {
    list: JobList,
    ids: HashSet<String>,
}

impl Selection {
    fn add_first_reply(&mut self, rows: Vec<JobRow>, more: u32) {
        self.add(rows);
        self.list.more = self.list.more.saturating_add(more);
    }

    /// Adds rows that an earlier reply has either contained or counted as omitted.
    fn add_omitted(&mut self, rows: Vec<JobRow>) {
        let added = self.add(rows);
        self.list.more = self.list.more.saturating_sub(added);
    }

    /// Adds the rows that are new, and returns their number.
    fn add(&mut self, mut rows: Vec<JobRow>) -> u32 {
        rows.retain(|row| self.ids.insert(row.id.clone()));
        let added = u32::try_from(rows.len()).unwrap_or(u32::MAX);
        self.list.rows.append(&mut rows);
        added
    }
}

const RUNNING: [&str; 2] = ["starting", "running"];

const FAILED: [&str; 2] = ["failed", "lost"];

const JOBS_INTERVAL: Duration = Duration::from_secs(1);

/// Number of failed tasks of one array at which no more are fetched.
const FAILED_TASKS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use protocol::api::jobs::JOB_ROWS_MAX;

    use super::*;

    #[tokio::test]
    async fn every_failed_and_running_task_of_a_large_array_is_listed_once() {
        let state = |index: u64| match index {
            9990.. => "running",
            _ if index.is_multiple_of(10) => "failed",
            _ => "done",
        };
        let mut agent = async |request: JobRequest| -> Result<Rows, Failure> {
            let JobRequest::Select(filter) = request else { panic!("{request:?}") };
            let is_wanted =
                |index: &u64| filter.states.is_empty() || filter.states.contains(&state(*index).to_owned());
            let matching: Vec<u64> = (filter.start.unwrap_or(0)..10_000).filter(is_wanted).collect();
            let row = |index: &u64| JobRow {
                id: format!("7_{index}"),
                state: state(*index).into(),
                ..JobRow::default()
            };
            let more = u32::try_from(matching.len().saturating_sub(JOB_ROWS_MAX)).unwrap();
            Ok((matching.iter().take(JOB_ROWS_MAX).map(row).collect(), more))
        };
        let list = select_tasks("7", &mut agent).await.unwrap();
        let count = |wanted: &str| list.rows.iter().filter(|row| row.state == wanted).count();
        assert_eq!([count("failed"), count("running"), count("done")], [999, 10, 630]);
        assert_eq!(list.rows.len() + list.more as usize, 10_000);
    }
}
