//! `homing show`: prints all that a job has requested and holds.

use cluster::queue::TaskId;
use itertools::Itertools;
use job_options::slurm::clock;
use job_options::{OPTIONS, ShownJob, Units};
use machine::exit::{ExitCode, Failure};
use protocol::api::details::{DetailsQuery, TaskDetails};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobResponse, JobRow};
use protocol::api::outlook::{Outlook, OutlookQuery};
use serde::Serialize;
use transport::escape;

use super::unexpected_reply;
use crate::args::CommonArgs;
use crate::table::{format_bytes, format_ms};
use crate::{outlook, print_report};

/// Printed by `homing show`.
#[derive(Serialize)]
struct ShownJobJson<'a> {
    /// The job or task, as `homing jobs` lists it.
    job: &'a JobRow,
    /// Its requests and times. For an array, they are those of its unstarted tasks, or else of its first task.
    details: &'a TaskDetails,
    /// What a loss would do to a running or suspended task; `None` otherwise, or if its home does not say.
    outlook: Option<Outlook>,
}

/// A line's title and its value, if it has one.
type Line = (&'static str, Option<String>);

pub(crate) async fn show_job(common: &CommonArgs, job: &str, is_json: bool) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let row = agent.find_job(job).await?;
    let (number, index) =
        row.id.split_once('_').map_or((&*row.id, None), |(job, index)| (job, index.parse().ok()));
    let jobs = vec![(number.parse().unwrap_or(0), index)];
    let query =
        DetailsQuery { jobs, finished_since_unix_ms: Some(0), wants_request: true, ..Default::default() };
    let response = agent.request(&JobRequest::Details(query)).await?;
    let JobResponse::Details { rows, .. } = response else { return Err(unexpected_reply(&response)) };
    let gone =
        || Failure::new(ExitCode::NotFound, format!("cannot show job {job}"), "its record has been removed");
    let details = rows.first().ok_or_else(gone)?;
    let task = OutlookQuery::Task(TaskId { job: details.job, index: details.index.unwrap_or(0) });
    let outlook =
        match details.home.as_ref().filter(|_| row.array.is_none() && details.ended_unix_ms.is_none()) {
            Some(home) => outlook::fetch_one(common, home, task).await,
            None => None,
        };
    let prospects = outlook.iter().flat_map(outlook::lines).map(|(title, text)| (title, Some(text)));
    let lines = lines(&row, details).into_iter().chain(prospects);
    let lines = lines.filter_map(|(title, value)| Some((title, value.filter(|value| !value.is_empty())?)));
    let text = lines.map(|(title, value)| format!("{title:11} {}\n", escape::line(&value))).join("");
    print_report(is_json, &ShownJobJson { job: &row, details, outlook }, text)
}

fn lines(row: &JobRow, details: &TaskDetails) -> Vec<Line> {
    let time = |unix_ms: Option<u64>| unix_ms.map(clock::format);
    let held = details.devices.iter().map(|(name, ids)| format!("{name} {}", ids.join(","))).join("; ");
    let units = Units { bytes: format_bytes, ms: format_ms };
    let job = ShownJob { row, details, request: details.request.as_deref(), units };
    let mut lines = vec![
        ("job", Some(row.id.clone())),
        ("name", row.name.clone()),
        ("user", Some(row.user.clone())),
        ("command", Some(row.command.clone())),
        ("array", row.array.clone()),
        ("state", Some(row.state.clone())),
        ("note", Some(row.note.clone())),
        ("status", row.code.map(|code| code.to_string())),
        ("attempt", (row.attempt > 0).then(|| row.attempt.to_string())),
        ("home", row.home.clone()),
        ("at", Some(row.nodes.join(","))),
        ("devices", Some(held).filter(|_| row.array.is_none())),
        ("submitted", time(Some(row.submitted_unix_ms))),
        ("started", time(row.started_unix_ms)),
        ("ended", time(row.ended_unix_ms)),
        ("interactive", job.request.filter(|request| request.is_interactive).map(|_| "yes".to_owned())),
    ];
    lines.extend(OPTIONS.iter().filter_map(|option| Some((option.title, option.shown?(job)))));
    lines
}

#[cfg(test)]
mod tests {
    use cluster::queue::{EarlySignal, SignalTarget};
    use protocol::api::details::RequestDetails;

    use super::*;

    #[test]
    fn each_reported_option_has_its_line() {
        let text = |text: &str| Some(text.to_owned());
        let request = RequestDetails {
            workdir: "/w".into(),
            stdin: text("i"),
            stdout: text("o"),
            stderr: text("e"),
            comment: text("c"),
            account: text("a"),
            after: vec![1],
            after_any: vec![2],
            nodes: vec!["n1".into()],
            not_nodes: vec!["n2".into()],
            retries: 3,
            restarts: true,
            early_signal: Some(EarlySignal { signal: 10, before_ms: 5000, target: SignalTarget::Shell }),
            end_hook: text("h"),
            is_preemptible: true,
            checkpoint_interval_ms: Some(8000),
            failures_max: Some(9),
            ..RequestDetails::default()
        };
        let details = TaskDetails {
            partition: text("p"),
            resources: [("gpu".to_owned(), 2)].into(),
            time_limit_ms: Some(9000),
            request: Some(Box::new(request)),
            ..TaskDetails::default()
        };
        let row = JobRow {
            cpus: 4,
            priority: 7,
            memory_bytes: 5,
            memory_limit_bytes: Some(6),
            ..JobRow::default()
        };
        let shown = |details: &TaskDetails| {
            let lines = lines(&row, details).into_iter().skip_while(|(title, _)| *title != "interactive");
            lines.filter_map(|(title, value)| Some(format!("{title} {}", value?))).join("; ")
        };
        assert_eq!(
            shown(&details),
            "account a; comment c; cpus 4; resources gpu=2; mem 5 B; mem-limit 6 B; time-limit 9.0 s; priority 7; \
             preemptible yes; after 1; after-any 2; node n1; not-node n2; partition p; \
             signal 10 to the shell, 5.0 s before the limit; retries 3; max-fails 9; checkpoint-every 8.0 s; restart always; on-end h; workdir /w; \
             stdin i; stdout o; stderr e"
        );
        assert_eq!(
            shown(&TaskDetails { request: None, ..details }),
            "cpus 4; resources gpu=2; mem 5 B; mem-limit 6 B; time-limit 9.0 s; priority 7; partition p"
        );
    }
}
