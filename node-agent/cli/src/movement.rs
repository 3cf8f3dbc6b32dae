//! The verbs `move`, `pin`, `unpin` and `why`.

use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::outlook::{Outlook, OutlookQuery};
use protocol::api::runs::ForwardedCalls;
use protocol::api::{Gain, MigrationPlan, MoveRequest, RefusalReason, Request, Response, Target, WhyReport};
use protocol::control::{MoveReport, Sharing};
use serde::Serialize;
use transport::escape;

use super::args::{CommonArgs, MoveArgs, WhyArgs};
use super::process_name::ProcessName;
use super::remote::{connect_to_home, request_home};
use super::show::request_view;
use super::table::{format_bytes, format_count, format_duration};
use super::{connect, move_job, outlook, print, print_status, print_versioned, progress, why_shared};

pub(super) async fn migrate(common: &CommonArgs, args: &MoveArgs) -> Result<(), Failure> {
    if args.job {
        let migrate = async |common: &CommonArgs, client: &mut Client, process: &ProcessName| {
            migrate_one(common, client, process, args).await
        };
        return move_job::migrate_job_with(common, args, migrate).await;
    }
    let process = args.what.parse::<ProcessName>().map_err(|error| {
        let failure = Failure::new(ExitCode::Usage, format!("cannot move {}", args.what), error);
        failure.with_advice("find the PID with `homing ps`, or use -j for a submitted job")
    })?;
    migrate_one(common, &mut connect_to_home(common, process.home.as_deref()).await?, &process, args).await
}

/// Migrates one process. `client` must send its requests to the process's home.
async fn migrate_one(
    common: &CommonArgs,
    client: &mut Client,
    process: &ProcessName,
    args: &MoveArgs,
) -> Result<(), Failure> {
    let to = Target::parse(&args.to);
    let request = MoveRequest { pid: process.pid, to, dry_run: args.dry_run, wait: !args.no_wait };
    let sharing = if args.alone { Sharing::Alone } else { Sharing::Together };
    let response = progress::request_move(common, client, request, sharing).await?;
    if let Response::Moved {
        report: MoveReport { processes: Some(count @ 2..), is_alone: false, .. }, ..
    } = &response
        && args.alone
    {
        let note =
            format!("--alone had no effect: a family can only split at home, so all {count} processes moved");
        print_status(common, &note);
    }
    match response {
        response if args.json => super::move_json::print_move(process.pid, &response)?,
        response @ (Response::Moved { .. } | Response::Plan(_)) => {
            print(&describe_move(process, &response)?)?
        }
        response => print_status(common, &describe_move(process, &response)?),
    }
    Ok(())
}

/// Describes the final response to a request to migrate. The text for standard output ends with a newline.
pub(super) fn describe_move(process: &ProcessName, response: &Response) -> Result<String, Failure> {
    match response {
        Response::Moved { from, report } => Ok(format_move_report(process, from, report)),
        Response::AlreadyThere { at } => Ok(format!("{process} is at {at} already")),
        Response::Plan(plan) => Ok(format_plan(process, plan)),
        Response::Started { from, to } => Ok(format!("{process} is moving {from} -> {to}")),
        other => Err(unexpected_reply(other)),
    }
}

/// Pins or unpins a process, and returns the message for the user.
pub(super) async fn change_pin(
    common: &CommonArgs,
    process: &ProcessName,
    pinned: bool,
) -> Result<String, Failure> {
    let response = request_home(common, process, &Request::Pin { pid: process.pid, pinned }).await?;
    let (at, has_others_in_run): (String, bool) = response.content()?;
    Ok(format_pin(process, &at, pinned, has_others_in_run))
}

fn format_pin(process: &ProcessName, at: &str, pinned: bool, has_others_in_run: bool) -> String {
    let (own, run) = match pinned {
        true => (format!("{process} stays at {at}"), ", and the rest of its run stays where it is"),
        false => (
            format!("{process} is at {at} and is load-balanced again"),
            "; so is the rest of its run, except processes that were moved manually",
        ),
    };
    if has_others_in_run { own + run } else { own }
}

pub(super) async fn explain_placement(common: &CommonArgs, args: &WhyArgs) -> Result<(), Failure> {
    let report = fetch_why_report(common, &args.process, args.node.clone()).await?;
    if !args.json {
        return print(&describe_why_report(common, &report).await);
    }
    print_versioned(&WhyJson { outlook: fetch_outlook(common, &report).await, report })
}

/// Printed by `homing why`.
#[derive(Serialize)]
struct WhyJson {
    #[serde(flatten)]
    report: WhyReport,
    /// What a loss would do to the process's job; `None` outside a job.
    outlook: Option<Outlook>,
}

async fn fetch_outlook(common: &CommonArgs, report: &WhyReport) -> Option<Outlook> {
    outlook::fetch_one(common, &report.home, OutlookQuery::Process(report.pid)).await
}

/// Returns the text of `homing why`.
pub(super) async fn describe_why_report(common: &CommonArgs, report: &WhyReport) -> String {
    let mut text = format_why_report(report, node_without_balancing(common, report).await);
    if let Some(outlook) = fetch_outlook(common, report).await {
        for (event, prospect) in outlook::lines(&outlook) {
            text.push_str(&format!("  job {} after a {event}: {}\n", outlook.id, escape::line(&prospect)));
        }
    }
    text
}

/// Returns the process's home, or else its guest, if load balancing is known to be off there.
async fn node_without_balancing<'a>(common: &CommonArgs, report: &'a WhyReport) -> Option<&'a str> {
    let view = request_view(&mut connect(common).await.ok()?, false).await.ok()?;
    [report.home.as_str(), report.at.as_str()].into_iter().find(|node| view.is_balancing_off_on(node))
}

/// Asks the home of a process whether it can migrate to `node`, or to each node.
pub(super) async fn fetch_why_report(
    common: &CommonArgs,
    process: &ProcessName,
    node: Option<String>,
) -> Result<WhyReport, Failure> {
    request_home(common, process, &Request::Why { pid: process.pid, node })
        .await?
        .content()
        .map(|report: Box<_>| *report)
}

/// Formats the result of `homing why` for people to read. `unbalanced_node` is the process's home or guest, if load
/// balancing is known to be off there.
fn format_why_report(report: &WhyReport, unbalanced_node: Option<&str>) -> String {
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
    if let Some(reason) = report.stays_home.as_ref().filter(|_| !report.pinned) {
        text.push_str(&format!("  stays: {}\n", escape::line(reason)));
    }
    if let Some(memory) = &report.shared_memory {
        text.push_str(&why_shared::describe(memory, report.pinned, unbalanced_node.is_none()));
    }
    if let Some(node) = unbalanced_node {
        text.push_str(&format!("  load balancing is off on {node}; `homing move` does not need it\n"));
    }
    let width = report.nodes.iter().map(|node| node.node.len()).max().unwrap_or(0);
    for node in &report.nodes {
        let is_home = &node.node == home;
        let is_possible = node.reasons.is_empty() && (is_home || report.holds.is_empty());
        let verdict = if is_possible { "can move there" } else { "cannot move there" };
        let home_label = if is_home { " (home)" } else { "" };
        let gain = node.gain.map_or(String::new(), |gain| format_gain(gain, unbalanced_node.is_none()));
        text.push_str(&format!("  {:width$}  {verdict}{home_label}{gain}\n", node.node));
        for reason in &node.reasons {
            text.push_str(&format!("  {:width$}    {}\n", "", reason_line(reason)));
        }
    }
    if let Some(line) = ForwardedCalls::new(report.forwarded_calls, &report.frequent_calls).line() {
        text.push_str(&format!("  {line}\n"));
    }
    if report.cached_calls > 0 {
        let (cached, forwarded) = (format_count(report.cached_calls, "call", "s"), report.forwarded_calls);
        text.push_str(&format!("  file cache: {cached} answered at the guest, {forwarded} forwarded home\n"));
    }
    if let Some(reason) = &report.file_cache_off {
        text.push_str(&format!("  file cache: off, because {}\n", escape::line(reason)));
    }
    if let Some(recovery) = &report.recovery {
        text.push_str(&format!("  recovery: {}\n", escape::line(recovery)));
    }
    if let Some(confinement) = &report.confined {
        text.push_str(&format!("  confined away from home to {}\n", escape::line(confinement)));
    }
    for (call, count) in &report.refused_calls {
        text.push_str(&format!("  refused away from home: {call}, {}\n", format_count(*count, "time", "s")));
    }
    text
}

fn format_gain(Gain { saves_s, needed_s }: Gain, shows_threshold: bool) -> String {
    let effect = match saves_s {
        saved if saved.abs() < 0.05 => "make no difference".to_owned(),
        saved if saved < 0.0 => format!("cost {:.1} s", -saved),
        saved => format!("save {saved:.1} s"),
    };
    match shows_threshold {
        true => format!("; that would {effect} (load balancing needs a saving of {needed_s:.1} s)"),
        false => format!("; that would {effect}"),
    }
}

fn reason_line(reason: &RefusalReason) -> String {
    let text = escape::line(&reason.text);
    reason.fix.as_ref().map(|fix| format!("{text}; fix: {}", escape::line(fix))).unwrap_or(text)
}

fn format_move_report(process: &ProcessName, from: &str, report: &MoveReport) -> String {
    let at = &report.at;
    let sent = format_bytes(report.bytes_sent);
    let [total, pause] =
        [report.total_us, report.pause_us].map(|us| format_duration(Duration::from_micros(us)));
    let family = describe_family(report).map(|family| format!("  {family}")).unwrap_or_default();
    format!("moved {process} {from} -> {at}  sent {sent} in {total}  pause {pause}{family}\n")
}

/// Describes which processes have migrated, unless it was a single one without sharers.
pub(super) fn describe_family(report: &MoveReport) -> Option<String> {
    match (report.processes?, report.is_alone) {
        (0 | 1, false) => None,
        (0 | 1, true) => Some("alone".to_owned()),
        (count, false) => Some(format!("{count} processes together")),
        (count, true) => Some(format!("{count} processes, without their sharers")),
    }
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
        assert_eq!(line, "moved 71 alpha -> bravo  sent 212 MiB in 1.9 s  pause 12 ms\n");
        for (count, is_alone, end) in [
            (1, false, "12 ms\n"),
            (1, true, "12 ms  alone\n"),
            (4, false, "12 ms  4 processes together\n"),
            (2, true, "12 ms  2 processes, without their sharers\n"),
        ] {
            let report = MoveReport { processes: Some(count), is_alone, ..report.clone() };
            let line = format_move_report(&ProcessName { home: None, pid: 71 }, "alpha", &report);
            assert!(line.ends_with(end), "{line}");
        }
    }

    #[test]
    fn a_pin_names_the_run_only_if_it_has_other_processes() {
        let text =
            |pinned, has_others| format_pin(&ProcessName { home: None, pid: 71 }, "n1", pinned, has_others);
        assert_eq!(text(true, false), "71 stays at n1");
        assert_eq!(text(false, false), "71 is at n1 and is load-balanced again");
        assert!(
            text(true, true).contains("rest of its run") && text(false, true).contains("rest of its run")
        );
    }

    #[test]
    fn why_names_node_reason_and_fix() {
        let reason = |text: &str, fix: &str| {
            RefusalReason::new(machine::reason::ReasonCode::Other.because(text), Some(fix))
        };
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
            memory_bytes: None,
            shared_memory: None,
            forwarded_calls: 0,
            cached_calls: 0,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
            stays_home: None,
            stay_code: None,
        };
        assert_eq!(
            format_why_report(&report, None),
            "71 sim is at home, alpha\n\x20 stays: it is pinned, or was moved by hand; fix: homing \
             unpin alpha/71\n\x20 bravo    can move there; that would cost 1.2 s (load balancing \
             needs a saving of 0.6 s)\n\x20 charlie  cannot move there\n\x20            too little memory; \
             fix: free some\n\x20 confined away from home to compute: what it has open\n\x20 refused away \
             from home: io_uring_setup, 2 times\n"
        );
        let unbalanced = format_why_report(&report, Some("alpha"));
        assert!(unbalanced.contains("load balancing is off on alpha"), "{unbalanced}");
        assert!(unbalanced.contains("can move there; that would cost 1.2 s\n"), "{unbalanced}");
        report.holds = vec![reason("a shared map", "none")];
        assert!(format_why_report(&report, None).contains("bravo    cannot move there"));
    }
}
