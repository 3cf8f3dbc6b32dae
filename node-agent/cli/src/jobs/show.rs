//! `homing show`: prints all that a job has requested and holds.

use std::time::Duration;

use cluster::queue::SignalTarget;
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::details::{DetailsQuery, RequestDetails, TaskDetails};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobResponse, JobRow};
use serde::Serialize;
use transport::escape;

use super::unexpected_reply;
use crate::args::CommonArgs;
use crate::print_report;
use crate::table::{format_bytes, format_duration};

/// Printed by `homing show`.
#[derive(Serialize)]
struct ShownJobJson<'a> {
    /// The job or task, as `homing jobs` lists it.
    job: &'a JobRow,
    /// Its requests and times. For an array, they are those of its unstarted tasks, or else of its first task.
    details: &'a TaskDetails,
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
    let lines = public_lines(&row, details)
        .into_iter()
        .chain(details.request.iter().flat_map(|job| private_lines(job)));
    let lines = lines.filter_map(|(title, value)| Some((title, value.filter(|value| !value.is_empty())?)));
    let text = lines.map(|(title, value)| format!("{title:12}{}\n", escape::line(&value))).join("");
    print_report(is_json, &ShownJobJson { job: &row, details }, text)
}

fn public_lines(row: &JobRow, details: &TaskDetails) -> Vec<Line> {
    let time = |unix_ms: Option<u64>| unix_ms.map(slurm::clock::format);
    let needed = details.resources.iter().map(|(name, count)| format!("{name}={count}")).join(", ");
    let held = details.devices.iter().map(|(name, ids)| format!("{name} {}", ids.join(","))).join("; ");
    vec![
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
        ("partition", details.partition.clone()),
        ("priority", Some(row.priority.to_string())),
        ("cpus", Some(row.cpus.to_string())),
        ("mem", (row.memory_bytes > 0).then(|| format_bytes(row.memory_bytes))),
        ("mem-limit", row.memory_limit_bytes.map(format_bytes)),
        ("resources", Some(needed)),
        ("devices", Some(held).filter(|_| row.array.is_none())),
        ("time-limit", details.time_limit_ms.map(format_ms)),
        ("submitted", time(Some(row.submitted_unix_ms))),
        ("begin", time(details.begin_unix_ms)),
        ("started", time(row.started_unix_ms)),
        ("ended", time(row.ended_unix_ms)),
    ]
}

fn private_lines(job: &RequestDetails) -> Vec<Line> {
    let early_signal = job.early_signal.map(|early| {
        let whom = match early.target {
            SignalTarget::All => "all processes",
            SignalTarget::Shell => "the shell",
            SignalTarget::Children => "the shell's children",
            SignalTarget::Steps => "the programs of srun",
        };
        format!("{} to {whom}, {} before the limit", early.signal, format_ms(early.before_ms))
    });
    let namesakes = job.is_singleton.then(|| "earlier jobs of this name".to_owned());
    vec![
        ("signal", early_signal),
        ("after", Some(job.after.iter().join(","))),
        ("after-any", Some(job.after_any.iter().map(u64::to_string).chain(namesakes).join(","))),
        ("node", Some(job.nodes.join(","))),
        ("not-node", Some(job.not_nodes.join(","))),
        ("retries", (job.retries > 0).then(|| job.retries.to_string())),
        ("restart", job.restarts.then(|| "always".to_owned())),
        ("preemptible", job.is_preemptible.then(|| "yes".to_owned())),
        ("workdir", Some(job.workdir.clone())),
        ("stdin", job.stdin.clone()),
        ("stdout", job.stdout.clone()),
        ("stderr", job.stderr.clone()),
        ("on-end", job.end_hook.clone()),
        ("interactive", job.is_interactive.then(|| "yes".to_owned())),
        ("account", job.account.clone()),
        ("comment", job.comment.clone()),
    ]
}

fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}
