//! The verbs `drain`, `undrain`, `block`, `unblock`, `reclaim`, `bring` and `best`.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use machine::exit::{ExitCode, Failure};
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::{MoveRequest, Request, Response, Target};
use protocol::control::Sharing;
use protocol::view::{ClosedReason, NodeState, Process, ProcessState, View};
use serde::Serialize;

use super::args::CommonArgs;
use super::process_name::ProcessName;
use super::progress::{self, DrainProgress, Progress};
use super::remote::connect_to_home;
use super::values::{self, MemorySize};
use super::{
    fetch_view, move_json, print_report, print_status, print_versioned, request_ack, request_agent,
    request_and_print, show,
};

pub(super) async fn drain_node(
    common: &CommonArgs,
    name: &str,
    no_wait: bool,
    json: bool,
) -> Result<(), Failure> {
    print_status(common, &request_drain(common, name, true).await?);
    if no_wait {
        return if json { print_versioned(&drain_json(&fetch_view(common).await?, name)) } else { Ok(()) };
    }
    let shown = RefCell::new(None);
    let view = progress::show_during(common, &shown, wait_until_empty(common, name, &shown)).await?;
    drained_message(&view, name).lines().for_each(|line| print_status(common, line));
    if view.processes.iter().any(|process| process.home == name) {
        print_status(common, &format!("to wait for them before a reboot: homing drain {name} --wait"));
    }
    if json { print_versioned(&drain_json(&view, name)) } else { Ok(()) }
}

/// Drains a node, and waits until it can be rebooted.
pub(super) async fn drain_for_reboot(
    common: &CommonArgs,
    name: &str,
    suspends: bool,
    json: bool,
) -> Result<(), Failure> {
    if suspends {
        request_ack(common, &Request::DrainAndSuspend { node: name.to_owned() }).await?;
    }
    print_status(common, &request_drain(common, name, true).await?);
    let (view, loses_quorum) = super::reboot::wait_until_rebootable(common, name).await?;
    let report = DrainJson { loses_quorum: Some(loses_quorum), ..drain_json(&view, name) };
    if json { print_versioned(&report) } else { Ok(()) }
}

/// Drains or undrains a node, and returns the message for the user.
pub(super) async fn request_drain(common: &CommonArgs, node: &str, drains: bool) -> Result<String, Failure> {
    request_ack(common, &Request::Drain { node: node.to_owned(), drains }).await?;
    let effect = "it accepts no new guest processes, and the current ones are leaving";
    Ok(if drains { format!("{node} is draining: {effect}") } else { format!("{node} is no longer drained") })
}

/// Waits until a draining node has no guest processes, and keeps `shown` up to date. Returns the last view.
async fn wait_until_empty(
    common: &CommonArgs,
    name: &str,
    shown: &RefCell<Option<Progress>>,
) -> Result<View, Failure> {
    let mut drain = DrainProgress::default();
    let mut was_drained = false;
    let mut empty_since = None;
    loop {
        let view = fetch_view(common).await?;
        let Some(node) = view.nodes.iter().find(|one| one.name == name) else {
            let what = format!("cannot determine whether {name} is empty");
            return Err(Failure::new(ExitCode::NotFound, what, "the node has left the cluster"));
        };
        let is_drained = (node.state == NodeState::Ok).then_some(node.closed == Some(ClosedReason::Drained));
        // A node that is not reporting cannot confirm the drain, so rely on the reports of the homes alone.
        let is_confirmed = is_drained.unwrap_or(node.state != NodeState::Suspect);
        was_drained |= is_drained == Some(true);
        if was_drained && is_drained == Some(false) {
            let what = format!("{name} is not empty yet");
            return Err(Failure::new(ExitCode::Failed, what, "the drain was cancelled by `homing undrain`"));
        }
        let guests_left = count_guests(&view, name);
        shown.replace(drain.update(&view, name, guests_left));
        empty_since = (is_confirmed && guests_left == 0).then(|| empty_since.unwrap_or_else(Instant::now));
        if empty_since.is_some_and(|since| since.elapsed() > max_report_age(&view)) {
            return Ok(view);
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

pub(super) async fn undrain_node(common: &CommonArgs, node: &str) -> Result<(), Failure> {
    print_status(common, &request_drain(common, node, false).await?);
    let started = Instant::now();
    // A report shows another reason for being closed only once the node has learned of the undrain.
    while let Ok(view) = fetch_view(common).await {
        let Some(found) = view.nodes.iter().find(|one| one.name == node && one.state == NodeState::Ok) else {
            break;
        };
        let state = match found.closed {
            Some(ClosedReason::Drained) if started.elapsed() > max_report_age(&view) => break,
            Some(ClosedReason::Drained) => {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
                continue;
            }
            Some(ClosedReason::Reclaimed) => {
                "is still reclaimed, until its owner has been inactive for a minute"
            }
            Some(ClosedReason::Blocked) => "is still blocked, until `homing unblock` is run there",
            None => "accepts guest processes again",
        };
        print_status(common, &format!("{node} {state}"));
        break;
    }
    Ok(())
}

pub(super) async fn evict_guests(common: &CommonArgs) -> Result<(), Failure> {
    let message = "evicting the guest processes; they get almost no CPU time until they have left";
    request_and_print(common, &Request::Reclaim, message).await
}

/// Blocks or unblocks this node, and returns the message for the user.
pub(super) async fn request_block(common: &CommonArgs, blocks: bool) -> Result<String, Failure> {
    request_ack(common, &Request::Block { blocks }).await?;
    let accepts =
        if blocks { "no new guest processes; the current ones stay" } else { "guest processes again" };
    Ok(format!("this node accepts {accepts}"))
}

pub(super) async fn print_best_node(
    common: &CommonArgs,
    memory: Option<MemorySize>,
    json: bool,
) -> Result<(), Failure> {
    let memory_bytes = memory.map(|memory| values::bytes_with_warning(common, memory));
    let response = request_agent(common, &Request::BestNodes { memory_bytes }).await?;
    let Response::BestNodes { nodes } = response else { return Err(unexpected_reply(&response)) };
    let Some(node) = nodes.first() else {
        let why = "no node has capacity for the program";
        let failure = Failure::new(ExitCode::Refused, "cannot recommend a node", why);
        return Err(failure.with_advice("homing nodes"));
    };
    print_report(json, &BestJson { node, nodes: &nodes }, format!("{node}\n"))
}

/// Migrates the processes of `home`, or of this node, home one at a time. Reports the first failure only after trying
/// them all.
pub(super) async fn bring_all_home(
    common: &CommonArgs,
    home: Option<&str>,
    json: bool,
) -> Result<(), Failure> {
    let mut client = connect_to_home(common, home).await?;
    let view = show::request_view(&mut client, false).await?;
    let mut result = Ok(());
    for process in view.processes.iter().filter(|one| is_away_or_moving(&view, one)) {
        let process = ProcessName { home: home.map(str::to_owned), pid: process.pid };
        result = result.and(bring_home(common, &mut client, &process, json).await);
    }
    result
}

/// Migrates a process home, after any migration that is in progress. A process that has exited is no failure.
async fn bring_home(
    common: &CommonArgs,
    client: &mut Client,
    process: &ProcessName,
    json: bool,
) -> Result<(), Failure> {
    let pid = process.pid;
    let request = || MoveRequest { pid, to: Target::Home, dry_run: false, wait: true };
    let mut response = progress::request_move(common, client, request(), Sharing::Together).await;
    if response.as_ref().is_err_and(|failure| failure.code == ExitCode::Refused) {
        wait_while_moving(client, pid).await?;
        response = progress::request_move(common, client, request(), Sharing::Together).await;
    }
    match response {
        Ok(response) if json => move_json::print_move(pid, &response)?,
        Ok(Response::Moved { from, .. }) => {
            print_status(common, &format!("{process} is home again from {from}"))
        }
        Ok(Response::AlreadyThere { .. }) | Err(Failure { code: ExitCode::NotFound, .. }) => {}
        Ok(other) => return Err(unexpected_reply(&other)),
        Err(failure) => return Err(failure),
    }
    Ok(())
}

async fn wait_while_moving(client: &mut Client, pid: u32) -> Result<(), Failure> {
    loop {
        let view = show::request_view(client, false).await?;
        let process = view.processes.iter().find(|one| one.home == view.node && one.pid == pid);
        if process.is_none_or(|process| process.state != ProcessState::Moving) {
            return Ok(());
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

fn is_away_or_moving(view: &View, process: &Process) -> bool {
    process.home == view.node && (process.at != view.node || process.state == ProcessState::Moving)
}

/// Counts the guest processes that are on `node` or migrating to it, according to their homes or the node
/// itself. Processes whose home is lost are not counted, since they end with it.
pub(super) fn count_guests(view: &View, node: &str) -> usize {
    let is_lost = |name: &str| view.nodes.iter().any(|one| one.name == name && one.state == NodeState::Lost);
    let reported_by_node =
        view.nodes.iter().find(|one| one.name == node).map_or(0, |one| one.guests as usize);
    let orphans = view.processes.iter().filter(|one| one.at == node && is_lost(&one.home)).count();
    let is_incoming =
        |process: &Process| view.moves.iter().any(|one| one.process == process.id() && one.to == node);
    let foreign = view.processes.iter().filter(|process| process.home != node && !is_lost(&process.home));
    let reported_by_homes = foreign.filter(|process| process.at == node || is_incoming(process)).count();
    reported_by_homes.max(reported_by_node.saturating_sub(orphans))
}

/// Returns the message for a drained node, which lists the programs that would end if it were switched off.
fn drained_message(view: &View, node: &str) -> String {
    let own = view.processes.iter().filter(|process| process.home == node);
    let list: String = own
        .map(|process| format!("\n  {} {}", process.pid, transport::escape::line(&process.command)))
        .collect();
    if list.is_empty() {
        return format!("{node} is empty");
    }
    format!("{node} has no guest processes left; these programs have their home there and end with it:{list}")
}

/// Returns what is left on a draining node: the number of guest processes, and the processes whose home it is.
fn drain_json<'a>(view: &'a View, node: &'a str) -> DrainJson<'a> {
    let own: Vec<&Process> = view.processes.iter().filter(|process| process.home == node).collect();
    DrainJson { node, guests: count_guests(view, node), processes: own, loses_quorum: None }
}

/// Printed by `homing drain`.
#[derive(Serialize)]
struct DrainJson<'a> {
    /// The drained node.
    node: &'a str,
    /// Number of guest processes that are left.
    guests: usize,
    /// The processes whose home it is.
    processes: Vec<&'a Process>,
    /// With `--wait`: whether the Raft servers have no quorum without this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    loses_quorum: Option<bool>,
}

/// Printed by `homing best`.
#[derive(Serialize)]
struct BestJson<'a> {
    /// The best node.
    node: &'a str,
    /// All suitable nodes, best first.
    nodes: &'a [String],
}

pub(super) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns how old a node's status report in the view can be, given that each node sends it to 24 others per second. A
/// restarted agent has also found its wardens within this time.
pub(super) fn max_report_age(view: &View) -> Duration {
    Duration::from_secs(3 + view.nodes.len() as u64 / 24)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_empty_when_no_other_home_has_a_program_there() {
        let process = |pid, home: &str, at: &str| Process {
            pid,
            command: "sim".into(),
            user: "ana".into(),
            home: home.into(),
            at: at.into(),
            state: ProcessState::Away,
            cpu_percent: None,
            threads: 1,
            rss_bytes: None,
            calls_per_s: 0.0,
            call_bytes_per_s: 0.0,
            epoch: 1,
            last_pause_us: None,
            moves: 1,
            lineage: None,
            confinement: None,
            call_wait_percent: None,
            is_in_contact: false,
            guest_silence: None,
            coverage: None,
            cached_calls: 0,
            effects: 0,
        };
        let processes = vec![process(1, "alpha", "bravo"), process(2, "bravo", "alpha")];
        let mut view = View { processes, ..View::default() };
        assert_eq!((count_guests(&view, "bravo"), count_guests(&view, "charlie")), (1, 0));
        assert!(drained_message(&view, "bravo").ends_with("end with it:\n  2 sim"));
        view.processes.clear();
        assert_eq!(drained_message(&view, "bravo"), "bravo is empty");
    }
}
