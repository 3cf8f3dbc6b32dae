//! `homing drain --wait`: waits until rebooting a drained node would end no job or program.

use std::time::{Duration, Instant};

use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::{NodeWork, RaftReport, Request};
use protocol::view::{ClosedReason, NodeState, View};

use super::args::CommonArgs;
use super::drain::{DRAIN_POLL_INTERVAL, count_guests, max_report_age};
use super::table::format_count;
use super::{fetch_view, print_status, request_agent};

/// Waits until a drained node can be rebooted, and prints what it waits for. Returns the last view, and whether Raft
/// would lose its quorum without the node.
pub(super) async fn wait_until_rebootable(common: &CommonArgs, node: &str) -> Result<(View, bool), Failure> {
    let view = wait_until_idle(common, node).await?;
    let raft: Box<RaftReport> = request_agent(common, &Request::RaftStatus).await?.content()?;
    let loses_quorum = is_needed_for_quorum(&voter_names(&raft), &view, node);
    print_status(common, &format!("{node} can be rebooted; afterwards run: homing undrain {node}"));
    if loses_quorum {
        print_status(
            common,
            &format!("while {node} is down, Raft has no quorum: no job can be submitted or started"),
        );
    }
    Ok((view, loses_quorum))
}

async fn wait_until_idle(common: &CommonArgs, node: &str) -> Result<View, Failure> {
    let (mut was_drained, mut idle_since) = (false, None);
    let mut printed: Option<(Instant, String)> = None;
    loop {
        let work: NodeWork =
            request_agent(common, &Request::NodeWork { node: node.into() }).await?.content()?;
        if was_drained && !work.is_drained {
            let what = format!("{node} cannot be rebooted yet");
            return Err(Failure::new(ExitCode::Failed, what, "the drain was cancelled by `homing undrain`"));
        }
        was_drained |= work.is_drained;
        let view = fetch_view(common).await?;
        let remaining = remaining_work(&view, &work, node).join("; ");
        let is_closed =
            view.nodes.iter().any(|one| one.name == node && one.closed == Some(ClosedReason::Drained));
        let is_idle = work.is_drained && is_closed && remaining.is_empty();
        idle_since = is_idle.then(|| idle_since.unwrap_or_else(Instant::now));
        if idle_since.is_some_and(|since| since.elapsed() > max_report_age(&view)) {
            return Ok(view);
        }
        let is_due =
            printed.as_ref().is_none_or(|(at, text)| *text != remaining && at.elapsed() > MESSAGE_INTERVAL);
        if is_due && !remaining.is_empty() {
            print_status(common, &format!("waiting for {remaining}"));
            printed = Some((Instant::now(), remaining));
        }
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// Describes everything that a reboot of `node` would end.
fn remaining_work(view: &View, work: &NodeWork, node: &str) -> Vec<String> {
    let mut remaining = Vec::new();
    // Only the node itself knows the programs whose home it is.
    if !view.nodes.iter().any(|one| one.name == node && one.state == NodeState::Ok) {
        remaining.push(format!("the agent of {node} to respond"));
    }
    let guests = count_guests(view, node);
    if guests > 0 {
        remaining.push(format!("{} to leave", format_count(guests as u64, "guest process", "es")));
    }
    if work.task_count > 0 {
        remaining.push(format!(
            "{} to end: {}",
            format_count(work.task_count as u64, "task", "s"),
            abbreviate(&work.tasks, work.task_count)
        ));
    }
    let own = view.processes.iter().filter(|process| process.home == node);
    let own = own.map(|process| format!("{node}/{} of {}", process.pid, process.user)).collect_vec();
    let count = own.len().max(work.reported_processes);
    if count > 0 {
        remaining.push(format!(
            "{} to exit: {}",
            format_count(count as u64, "process", "es"),
            abbreviate(&own, count)
        ));
    }
    remaining
}

/// Lists the first of `count` items.
fn abbreviate(items: &[String], count: usize) -> String {
    let more = (count > items.len().min(LISTED_ITEMS_MAX)).then_some("...");
    items.iter().take(LISTED_ITEMS_MAX).map(String::as_str).chain(more).join(", ")
}

/// Returns the Raft voters. A node that is no server does not know which servers vote, and assumes that all do.
fn voter_names(raft: &RaftReport) -> Vec<&str> {
    let votes = |id: &u64| raft.status.as_ref().is_none_or(|status| status.conf.voters.contains(id));
    raft.servers.iter().filter(|(id, _)| votes(id)).map(|(_, name)| name.as_str()).collect()
}

fn is_needed_for_quorum(voters: &[&str], view: &View, node: &str) -> bool {
    let others = view.nodes.iter().filter(|one| one.name != node && one.state == NodeState::Ok);
    voters.contains(&node)
        && others.filter(|one| voters.contains(&one.name.as_str())).count() <= voters.len() / 2
}

const LISTED_ITEMS_MAX: usize = 5;

/// Minimum time between two messages, since the processes of a job may change constantly.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use protocol::view::{Node, Process};

    use super::*;

    fn view(states: &[(&str, NodeState)]) -> View {
        let node = |(name, state): &(&str, NodeState)| {
            let fields = serde_json::json!({
                "name": name, "state": state, "cpus": 2, "guests": 0, "away": 0, "load_history": [],
            });
            serde_json::from_value::<Node>(fields).unwrap()
        };
        View { nodes: states.iter().map(node).collect(), ..View::default() }
    }

    #[test]
    fn a_reboot_waits_for_guests_tasks_and_the_nodes_own_programs() {
        let process = |pid, home: &str, at: &str| Process {
            pid,
            user: "ana".into(),
            home: home.into(),
            at: at.into(),
            ..Process::default()
        };
        let mut view = view(&[("a", NodeState::Ok), ("b", NodeState::Ok), ("c", NodeState::Lost)]);
        assert!(remaining_work(&view, &NodeWork::default(), "b").is_empty());
        assert_eq!(remaining_work(&view, &NodeWork::default(), "c"), ["the agent of c to respond"]);
        let unlisted = NodeWork { reported_processes: 2, ..NodeWork::default() };
        assert_eq!(remaining_work(&view, &unlisted, "b"), ["2 processes to exit: ..."]);
        view.processes = vec![process(1, "a", "b"), process(2, "b", "a")];
        let work =
            NodeWork { is_drained: true, task_count: 1, tasks: vec!["7_1".into()], reported_processes: 1 };
        let expected = ["1 guest process to leave", "1 task to end: 7_1", "1 process to exit: b/2 of ana"];
        assert_eq!(remaining_work(&view, &work, "b"), expected);
    }

    #[test]
    fn a_voter_is_needed_if_the_healthy_others_are_no_majority() {
        let view =
            view(&[("a", NodeState::Ok), ("b", NodeState::Ok), ("c", NodeState::Ok), ("d", NodeState::Lost)]);
        assert!(is_needed_for_quorum(&["a"], &view, "a") && !is_needed_for_quorum(&["a"], &view, "b"));
        assert!(!is_needed_for_quorum(&["a", "b", "c"], &view, "a"));
        assert!(is_needed_for_quorum(&["a", "b", "d"], &view, "a"));
    }
}
