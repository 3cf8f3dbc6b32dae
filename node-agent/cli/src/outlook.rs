//! Says what a lost guest, a reboot and a power cut would do to a job, for `show`, `why` and `drain --dry-run`.

use cluster::queue::TaskId;
use machine::clock::unix_ms;
use machine::exit::Failure;
use protocol::api::Request;
use protocol::api::outlook::{Outlook, OutlookQuery, Prospect};
use protocol::view::Process;
use serde::Serialize;
use transport::escape;

use super::args::CommonArgs;
use super::drain::count_guests;
use super::remote::connect_to_home;
use super::table::format_count;
use super::{fetch_view, print_report};

/// Printed by `homing drain --dry-run`.
#[derive(Serialize)]
struct DryRunJson<'a> {
    /// The node.
    node: &'a str,
    /// Number of guest processes that would leave.
    guests: usize,
    /// The running and suspended tasks whose home it is.
    tasks: &'a [Outlook],
    /// The processes outside jobs whose home it is.
    processes: Vec<&'a Process>,
}

/// Asks a home about one task. There is no answer from one that is unreachable, or of an earlier release.
pub(super) async fn fetch_one(common: &CommonArgs, home: &str, query: OutlookQuery) -> Option<Outlook> {
    fetch(common, home, query).await.ok()?.pop()
}

async fn fetch(common: &CommonArgs, home: &str, query: OutlookQuery) -> Result<Vec<Outlook>, Failure> {
    connect_to_home(common, Some(home)).await?.request(&Request::Outlook(query), |_, _| {}).await?.content()
}

/// Returns the title and the text of each event's line.
pub(super) fn lines(outlook: &Outlook) -> [(&'static str, String); 3] {
    let Outlook { lost_guest, reboot, power_cut, .. } = outlook;
    [("lost guest", lost_guest), ("reboot", reboot), ("power cut", power_cut)]
        .map(|(title, prospect)| (title, describe(prospect, outlook.restarts)))
}

fn describe(Prospect { survives, from_unix_ms, needs_replay, reason }: &Prospect, restarts: bool) -> String {
    let verdict = match from_unix_ms {
        _ if !survives && restarts => "it would start again".to_owned(),
        _ if !survives => "it would be lost".to_owned(),
        Some(from) => {
            format!("it would continue, and repeat {} s", unix_ms().saturating_sub(*from).div_ceil(1000))
        }
        None => "it would continue".to_owned(),
    };
    let condition = if *needs_replay { ", if that gives the same output" } else { "" };
    reason.iter().fold(verdict + condition, |verdict, reason| format!("{verdict}: {reason}"))
}

/// Prints what a drain and a reboot of a node would do to its work.
pub(super) async fn print_dry_run(common: &CommonArgs, node: &str, is_json: bool) -> Result<(), Failure> {
    let mut tasks: Vec<Outlook> = Vec::new();
    loop {
        let last = tasks.last().map(|task| TaskId { job: task.job, index: task.index });
        let page = fetch(common, node, OutlookQuery::After(last)).await?;
        if page.is_empty() {
            break;
        }
        tasks.extend(page);
    }
    let view = fetch_view(common).await?;
    let is_outside_jobs = |process: &Process| process.lineage.as_ref().is_none_or(|it| it.job.is_none());
    let processes = view.processes.iter().filter(|it| it.home == node && is_outside_jobs(it)).collect();
    let report = DryRunJson { node, guests: count_guests(&view, node), tasks: &tasks, processes };
    let guests = format_count(report.guests as u64, "guest process", "es");
    let mut text = format!("{guests} would leave {node}\n");
    for Outlook { id, user, restarts, reboot, .. } in &tasks {
        let line = format!("job {id} of {user}, after a reboot: {}", describe(reboot, *restarts));
        text += &format!("{}\n", escape::line(&line));
    }
    for Process { pid, user, command, .. } in &report.processes {
        let line = format!("process {node}/{pid} of {user} is no job, and a reboot would end it: {command}");
        text += &format!("{}\n", escape::line(&line));
    }
    print_report(is_json, &report, text)
}
