//! Client requests that need consensus: revoke, drain, leave and Raft status.

use std::time::{Duration, Instant};

use cluster::drain::{self, Drain};
use cluster::membership::{self, Role, raft_id};
use cluster::{ClusterHandle, Command, Participant, ProposalId, ProposeError, Refused, State};
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use protocol::api::{NodeWork, RaftReport, Response};
use protocol::peer::Member;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use crate::peers::Peers;

/// Returns the report for `homing raft status`.
pub(crate) async fn raft_status(participant: &cluster::Participant) -> Result<Response, Failure> {
    let summary = "cannot get the Raft status";
    let status = participant.status().await.map_err(|error| proposal_failure(summary, &error))?;
    let state = participant.handle().state().borrow().clone();
    let names = state.membership.servers().map(|(id, node)| (raft_id(id), node.name.clone())).collect();
    let storage_format = Some(state.format().number());
    Ok(Response::RaftStatus(Box::new(RaftReport {
        status,
        applied: state.applied(),
        servers: names,
        storage_format,
    })))
}

/// Permanently removes a node from the cluster.
///
/// `known_id` is used if the name is not in the replicated state, which can happen after the only server was restored
/// from an older backup.
pub(crate) async fn revoke(
    participant: &Participant,
    name: &str,
    known_id: Option<NodeId>,
) -> Result<Response, Failure> {
    let (summary, handle) = (format!("cannot revoke {name}"), participant.handle());
    let id = node_id_by_name(&handle.state().borrow(), name, &summary)
        .or_else(|failure| known_id.ok_or(failure))?;
    if handle.state().borrow().membership.nodes().contains_key(&id) {
        commit_membership(handle, membership::Command::Retire { id }, &summary).await?;
    }
    if !participant.wait_until_removed(id, RAFT_HANDOVER_TIMEOUT).await {
        let reason = "it has retired as a server, but no other server has replaced it yet";
        return Err(Failure::new(ExitCode::NoAgent, summary, reason)
            .with_advice("check which Raft servers are reachable, then retry: homing raft status"));
    }
    remove_node(handle, id, &summary).await
}

/// Starts or ends the drain of a node. A node that suspends its tasks keeps doing so until the drain ends.
pub(crate) async fn drain(
    handle: &ClusterHandle,
    name: &str,
    draining: bool,
    suspends: bool,
) -> Result<Response, Failure> {
    let summary = format!("cannot {} {name}", if draining { "drain" } else { "undrain" });
    let node = node_id_by_name(&handle.state().borrow(), name, &summary)?;
    let since_unix_s = unix_ms() / 1000;
    let suspends_jobs =
        suspends || handle.state().borrow().drains.get(node).is_some_and(|drain| drain.suspends_jobs);
    let command = match draining {
        true => drain::Command::Start {
            node,
            drain: Drain { since_unix_s, deadline_unix_s: None, suspends_jobs },
        },
        false => drain::Command::Stop { node },
    };
    handle.propose(Command::Drain(command)).await.map_err(|error| proposal_failure(&summary, &error))?;
    Ok(Response::Ack)
}

/// Returns whether a node is drained, and the tasks that a reboot of it would end.
pub(crate) fn node_work(handle: &ClusterHandle, peers: &Peers, name: &str) -> Result<Response, Failure> {
    let node =
        node_id_by_name(&handle.state().borrow(), name, &format!("cannot determine whether {name} is idle"))?;
    let state = handle.state().borrow().clone();
    let running = || state.queue.running_tasks().filter(|(_, _, task)| task.state.node() == Some(node));
    let unsaved =
        || state.queue.suspended_tasks().filter(|(.., it)| it.node == node && !it.survives_reboot());
    let tasks = running().map(|(id, job, task)| {
        job.task_label(id.index)
            + task.suspend_refusal().map_or("", |_| " (cannot be suspended; see homing jobs)")
    });
    let frozen = unsaved().map(|(id, job, _)| job.task_label(id.index) + " (suspended, but not saved)");
    let tasks = tasks.chain(frozen).take(LISTED_TASKS_MAX).collect();
    let (is_drained, task_count) = (state.drains.get(node).is_some(), running().count() + unsaved().count());
    let reported_processes = peers.report(node).map_or(0, |report| report.processes.len());
    Ok(Response::NodeWork(NodeWork { is_drained, task_count, tasks, reported_processes }))
}

/// Maximum number of tasks that a [`NodeWork`] names.
const LISTED_TASKS_MAX: usize = 20;

pub(super) fn node_id_by_name(state: &State, name: &str, summary: &str) -> Result<NodeId, Failure> {
    let found = state.membership.by_name(name).map(|(id, _)| id);
    let reason = "no node of the cluster has this name";
    found.ok_or_else(|| Failure::new(ExitCode::NotFound, summary, reason).with_advice("homing nodes"))
}

/// Removes this node from the cluster. If it is a Raft server, it first waits until another one can take over, and
/// gives up that role.
pub(crate) async fn leave(participant: &Participant, me: &Member) -> Result<Response, Failure> {
    let summary = "cannot leave the cluster";
    if !matches!(participant.status().await, Ok(Some(_))) {
        return remove_node(participant.handle(), me.id, summary).await;
    }
    // The node may have retired before its agent was restarted; the other servers then ignore its Raft messages.
    let role = participant.handle().state().borrow().membership.nodes().get(&me.id).map(|node| node.role);
    if role != Some(Role::Node) {
        if timeout(RAFT_HANDOVER_TIMEOUT, wait_for_raft_successor(participant, me)).await.is_err() {
            let reason = "it is the Raft leader, and no other reachable server has the complete log";
            return Err(Failure::new(ExitCode::Refused, summary, reason).with_advice("homing raft status"));
        }
        commit_membership(participant.handle(), membership::Command::Retire { id: me.id }, summary).await?;
    }
    let command = Command::Membership(membership::Command::Remove { id: me.id });
    // With the maximum base index, the proposal is never too old, however stale this node's state is. Retries are
    // deduplicated.
    let request = ProposalId::new(u64::MAX);
    let deadline = Instant::now() + RAFT_HANDOVER_TIMEOUT;
    loop {
        match participant.propose_via_other_servers(request, command.clone()).await {
            Ok(_) => return Ok(Response::Revoked),
            Err(ProposeError::NoQuorum { .. }) if Instant::now() < deadline => {}
            Err(error) => return Err(proposal_failure(summary, &error)),
        }
    }
}

/// Waits until the cluster can continue without this Raft server: if it is the leader, another one must have replicated
/// a newly committed entry.
async fn wait_for_raft_successor(participant: &Participant, me: &Member) {
    loop {
        let is_committed = participant.handle().propose(super::set_address_command(me)).await.is_ok();
        let state = participant.handle().state().borrow().clone();
        let others = || state.membership.servers().filter(|(id, _)| *id != me.id);
        sleep(REPLICATION_POLL_INTERVAL).await;
        let Ok(Some(status)) = participant.status().await else { return };
        let is_caught_up =
            |id| status.matched.get(&raft_id(id)).is_some_and(|index| *index >= state.applied());
        // If this is the only server, the removal itself is rejected later.
        let has_successor = others().next().is_none() || others().any(|(id, _)| is_caught_up(id));
        if is_committed && (status.leader != status.id || has_successor) {
            return;
        }
    }
}

/// Proposes a membership command and waits for its commit. `summary` is the first line of the error.
pub(crate) async fn commit_membership(
    handle: &ClusterHandle,
    command: membership::Command,
    summary: &str,
) -> Result<(), Failure> {
    let committed = handle.propose(Command::Membership(command)).await;
    committed.map(drop).map_err(|error| proposal_failure(summary, &error))
}

async fn remove_node(handle: &ClusterHandle, id: NodeId, summary: &str) -> Result<Response, Failure> {
    commit_membership(handle, membership::Command::Remove { id }, summary).await.map(|()| Response::Revoked)
}

/// Converts the error of a failed proposal into a user-facing failure with a hint.
fn proposal_failure(summary: &str, error: &ProposeError) -> Failure {
    use membership::Refused as Why;
    let (code, hint) = match error {
        ProposeError::Refused(Refused::Membership(Why::UnknownToken)) => {
            (ExitCode::NotFound, "homing token list")
        }
        ProposeError::Refused(Refused::Membership(Why::UnknownNode)) => (ExitCode::NotFound, "homing nodes"),
        ProposeError::Refused(Refused::NotAllowed) => {
            (ExitCode::NotAllowed, "run this on a Raft server; list them with: homing raft status")
        }
        ProposeError::Refused(Refused::OutdatedNodes { .. }) => {
            (ExitCode::Version, super::OUTDATED_NODES_HINT)
        }
        ProposeError::Refused(_) | ProposeError::TooLarge => (ExitCode::Failed, ""),
        ProposeError::NoQuorum { .. } | ProposeError::NotApplied(_) | ProposeError::RaftStopped(_) => {
            (ExitCode::NoAgent, "check which Raft servers are unreachable: homing nodes, homing raft status")
        }
    };
    let failure = Failure::from_error(code, summary, error);
    if hint.is_empty() { failure } else { failure.with_advice(hint) }
}

/// Timeout for each step of removing a Raft server: for another one to catch up with the log, and for the set of voters
/// to change.
pub(super) const RAFT_HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Time allowed for a committed entry to reach another Raft server before its replication progress is checked.
const REPLICATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
