//! The verbs `move`, `pin`, `unpin` and `why`.

use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::{Gain, MigrationPlan, MoveRequest, RefusalReason, Request, Response, Target, WhyReport};
use protocol::control::MoveReport;
use tui::escape;

use super::args::{CommonArgs, MoveArgs, WhyArgs};
use super::process_name::ProcessName;
use super::remote::{connect_to_home, request_home};
use super::table::{format_bytes, format_count, format_duration};
use super::{OrFail, move_job, print, print_json, print_status, progress};

pub(super) async fn migrate(common: &CommonArgs, args: &MoveArgs) -> Result<(), Failure> {
    if args.job {
        return move_job::migrate_job(common, args).await;
    }
    let process = args.what.parse::<ProcessName>().map_err(|error| {
        let failure = Failure::new(ExitCode::Usage, format!("cannot move {}", args.what), error);
        failure.with_advice("find the PID with `homing ps`, or use -j for a submitted job")
    })?;
    migrate_one(common, &mut connect_to_home(common, process.home.as_deref()).await?, &process, args).await
}

/// Migrates one process. `client` must send its requests to the process's home.
pub(super) async fn migrate_one(
    common: &CommonArgs,
    client: &mut Client,
    process: &ProcessName,
    args: &MoveArgs,
) -> Result<(), Failure> {
    let to = Target::parse(&args.to);
    let request = MoveRequest { pid: process.pid, to, dry_run: args.dry_run, wait: !args.no_wait };
    match progress::request_move(common, client, request).await? {
        response if args.json => super::move_json::print_move(process.pid, &response)?,
        Response::Moved { from, report } => print(&format_move_report(process, &from, &report))?,
        Response::AlreadyThere { at } => print_status(common, &format!("{process} is at {at} already")),
        Response::Plan(plan) => print(&format_plan(process, &plan))?,
        Response::Started { from, to } => {
            print_status(common, &format!("{process} is moving {from} -> {to}"))
        }
        other => return Err(unexpected_reply(&other)),
    }
    Ok(())
}

pub(super) async fn set_pinned(
    common: &CommonArgs,
    process: &ProcessName,
    pinned: bool,
) -> Result<(), Failure> {
    let response = request_home(common, process, &Request::Pin { pid: process.pid, pinned }).await?;
    let Response::Pinned { at } = response else { return Err(unexpected_reply(&response)) };
    match pinned {
        true => print_status(common, &format!("{process} stays at {at}")),
        false => print_status(common, &format!("{process} is at {at} and is load-balanced again")),
    }
    Ok(())
}

pub(super) async fn explain_placement(common: &CommonArgs, args: &WhyArgs) -> Result<(), Failure> {
    let request = Request::Why { pid: args.process.pid, node: args.node.clone() };
    match request_home(common, &args.process, &request).await? {
        Response::Why(report) if args.json => {
            let mut json = serde_json::to_value(report).or_fail("cannot print JSON")?;
            json["v"] = 1.into();
            print_json(&json)
        }
        Response::Why(report) => print(&format_why_report(&report)),
        other => Err(unexpected_reply(&other)),
    }
}

/// Formats the result of `homing why` for people to read.
pub(super) fn format_why_report(report: &WhyReport) -> String {
    let WhyReport { pid, command, home, at, .. } = report;
    let location = if at == home { format!("is at home, {home}") } else { format!("of {home} is at {at}") };
    let mut text = format!("{pid} {} {location}\n", escape::line(command));
    for reason in &report.holds {
        text.push_str(&format!("  held: {}\n", reason_line(reason)));
    }
    if report.pinned {
        text.push_str(&format!(
            "  stays: it is pinned, or was moved by hand; fix: homing unpin {home}/{pid}\n"
        ));
    }
    let width = report.nodes.iter().map(|node| node.node.len()).max().unwrap_or(0);
    for node in &report.nodes {
        let is_home = &node.node == home;
        let can = if node.reasons.is_empty() && (is_home || report.holds.is_empty()) { "yes" } else { "no" };
        let home_label = if is_home { "  (home)" } else { "" };
        let gain = node.gain.map_or(String::new(), |Gain { saves_s, needed_s }| {
            let direction = if saves_s < 0.0 { "lose" } else { "save" };
            format!("  migrating would {direction} {:.1} s; the load balancer requires a saving of {needed_s:.1} s", saves_s.abs())
        });
        text.push_str(&format!("  {:width$}  can: {can}{home_label}{gain}\n", node.node));
        for reason in &node.reasons {
            text.push_str(&format!("  {:width$}    {}\n", "", reason_line(reason)));
        }
    }
    if let Some(confinement) = &report.confined {
        text.push_str(&format!("  confined away from home to {}\n", escape::line(confinement)));
    }
    for (call, count) in &report.refused_calls {
        text.push_str(&format!("  refused away from home: {call}, {}\n", format_count(*count, "time", "s")));
    }
    text
}

fn reason_line(reason: &RefusalReason) -> String {
    let text = escape::line(&reason.text);
    reason.fix.as_ref().map(|fix| format!("{text}; fix: {}", escape::line(fix))).unwrap_or(text)
}

fn format_move_report(process: &ProcessName, from: &str, report: &MoveReport) -> String {
    let MoveReport { at, epoch, .. } = report;
    let sent = format_bytes(report.bytes_sent);
    let [total, pause] =
        [report.total_us, report.pause_us].map(|us| format_duration(Duration::from_micros(us)));
    format!("moved {process} {from} -> {at}  epoch {epoch}  sent {sent} in {total}  pause {pause}\n")
}

fn format_plan(process: &ProcessName, plan: &MigrationPlan) -> String {
    let mut text = format!("would move {process} {} -> {}", plan.from, plan.to);
    if let (Some(memory), Some(processes), Some(threads)) = (plan.memory_bytes, plan.processes, plan.threads)
    {
        let (processes, threads) =
            (format_count(processes, "process", "es"), format_count(threads, "thread", "s"));
        text.push_str(&format!("  {} of memory, {processes}, {threads}", format_bytes(memory)));
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use transport::Epoch;

    use super::*;
    use protocol::api::NodeEligibility;

    #[test]
    fn move_report_is_one_line() {
        let report = MoveReport {
            epoch: Epoch(1),
            at: "bravo".into(),
            bytes_sent: 212 << 20,
            total_us: 1_900_000,
            pause_us: 12_000,
            ..MoveReport::default()
        };
        let line = format_move_report(&ProcessName { home: None, pid: 71 }, "alpha", &report);
        assert_eq!(line, "moved 71 alpha -> bravo  epoch 1  sent 212 MiB in 1.9 s  pause 12 ms\n");
    }

    #[test]
    fn why_names_node_reason_and_fix() {
        let reason = |text: &str, fix: &str| RefusalReason { text: text.into(), fix: Some(fix.into()) };
        let gain = Gain { saves_s: -1.25, needed_s: 0.55 };
        let mut report = WhyReport {
            pid: 71,
            command: "sim".into(),
            home: "alpha".into(),
            at: "alpha".into(),
            holds: vec![],
            pinned: true,
            nodes: vec![
                NodeEligibility { node: "bravo".into(), reasons: vec![], gain: Some(gain) },
                NodeEligibility {
                    node: "charlie".into(),
                    reasons: vec![reason("too little memory", "free some")],
                    gain: None,
                },
            ],
            confined: Some("compute: what it has open".into()),
            refused_calls: vec![("io_uring_setup".into(), 2)],
        };
        assert_eq!(
            format_why_report(&report),
            "71 sim is at home, alpha\n\x20 stays: it is pinned, or was moved by hand; fix: homing \
             unpin alpha/71\n\x20 bravo    can: yes  migrating would lose 1.2 s; the load balancer requires \
             a saving of 0.6 s\n\x20 charlie  can: no\n\x20            too little memory; fix: free \
             some\n\x20 confined away from home to compute: what it has open\n\x20 refused away from \
             home: io_uring_setup, 2 times\n"
        );
        report.holds = vec![reason("a shared map", "none")];
        assert!(format_why_report(&report).contains("bravo    can: no"));
    }
}
