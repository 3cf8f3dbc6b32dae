//! Client requests that need consensus: revoke, drain, leave and Raft status.

use std::time::{Duration, Instant};

use cluster::drain::{self, Drain};
use cluster::membership::{self, Role, log_number};
use cluster::{Command, Handle, Part, ProposeError, Refused, Request};
use machine::exit::{ExitCode, Failure};
use tokio::time::{sleep, timeout};
use transport::NodeId;

use crate::api::{RaftReport, Response};
use crate::members::Member;
use machine::proc::unix_ms;

/// Returns the report for `homing raft status`.
pub(in crate::agent) async fn raft_status(part: &cluster::Part) -> Result<Response, Failure> {
    let what = "cannot get the Raft status";
    let status = part.status().await.map_err(|error| failure(what, &error))?;
    let state = part.handle().state().borrow().clone();
    let names = state.membership.servers().map(|(id, node)| (log_number(id), node.name.clone())).collect();
    Ok(Response::Raft(Box::new(RaftReport { status, applied: state.applied(), servers: names })))
}

/// Permanently removes a node from the cluster.
///
/// `known_id` is used if the name is not in the replicated state, which can happen after the only server was restored
/// from an older backup.
pub(in crate::agent) async fn revoke(
    part: &Part,
    name: &str,
    known: Option<NodeId>,
) -> Result<Response, Failure> {
    let (what, handle) = (format!("cannot revoke {name}"), part.handle());
    let id = named(handle, name, &what).or_else(|failure| known.ok_or(failure))?;
    if handle.state().borrow().membership.nodes().contains_key(&id) {
        retire(handle, id, &what).await?;
    }
    if !part.sees_out(id, HAND_OVER_MAX).await {
        let why = "it has retired as a server, but no other server has replaced it yet";
        return Err(Failure::new(ExitCode::NoAgent, what, why)
            .next("check which servers are reachable, then retry: homing raft status"));
    }
    remove(handle, id, &what).await
}

/// Starts or ends the drain of a node.
pub(in crate::agent) async fn drain(handle: &Handle, name: &str, drains: bool) -> Result<Response, Failure> {
    let what = format!("cannot {} {name}", if drains { "drain" } else { "undrain" });
    let node = named(handle, name, &what)?;
    let since_unix_s = unix_ms() / 1000;
    let command = match drains {
        true => drain::Command::Start { node, drain: Drain { since_unix_s, deadline_unix_s: None } },
        false => drain::Command::Stop { node },
    };
    handle.propose(Command::Drain(command)).await.map_err(|error| failure(&what, &error))?;
    Ok(Response::Agreed)
}

/// Looks up a node's ID by name.
fn named(handle: &Handle, name: &str, what: &str) -> Result<NodeId, Failure> {
    let state = handle.state().borrow().clone();
    let found = state.membership.named(name).map(|(id, _)| id);
    found.ok_or_else(|| {
        let failure = Failure::new(ExitCode::NotFound, what, "no node of the cluster has this name");
        failure.next("homing nodes")
    })
}

/// Removes this node from the cluster. A server first hands over to another server.
pub(in crate::agent) async fn leave(part: &Part, me: &Member) -> Result<Response, Failure> {
    let what = "cannot leave the cluster";
    if !matches!(part.status().await, Ok(Some(_))) {
        return remove(part.handle(), me.id, what).await;
    }
    // The node may have retired before its agent was restarted; the other servers then ignore its Raft messages.
    let role = part.handle().state().borrow().membership.nodes().get(&me.id).map(|node| node.role);
    if role != Some(Role::Node) {
        if timeout(HAND_OVER_MAX, has_heir(part, me)).await.is_err() {
            let why = "it is the Raft leader, and no other reachable server has the complete log";
            return Err(Failure::new(ExitCode::Refused, what, why).next("homing raft status"));
        }
        retire(part.handle(), me.id, what).await?;
    }
    let command = Command::Membership(membership::Command::Remove { id: me.id });
    // With the maximum base index, the proposal is never too old, however stale this node's state is. Retries are
    // deduplicated.
    let request = Request::new(u64::MAX);
    let deadline = Instant::now() + HAND_OVER_MAX;
    loop {
        match part.propose_elsewhere(request, command.clone()).await {
            Ok(_) => return Ok(Response::Revoked),
            Err(ProposeError::NoQuorum { .. }) if Instant::now() < deadline => {}
            Err(error) => return Err(failure(what, &error)),
        }
    }
}

/// Waits until the cluster can continue without this server: if it is the leader, another server must have replicated a
/// new commit.
async fn has_heir(part: &Part, me: &Member) {
    loop {
        let listen = membership::Command::Listen { id: me.id, addr: me.addr };
        let is_agreed = part.handle().propose(Command::Membership(listen)).await.is_ok();
        let state = part.handle().state().borrow().clone();
        let others = || state.membership.servers().filter(|(id, _)| *id != me.id);
        sleep(HEIR_LOOK).await;
        let Ok(Some(status)) = part.status().await else { return };
        let knows = |id| status.matched.get(&log_number(id)).is_some_and(|index| *index >= state.applied());
        // If this is the only server, the removal itself is rejected later.
        if is_agreed
            && (status.leader != status.id || others().next().is_none() || others().any(|(id, _)| knows(id)))
        {
            return;
        }
    }
}

async fn retire(handle: &Handle, id: NodeId, what: &str) -> Result<(), Failure> {
    let command = Command::Membership(membership::Command::Retire { id });
    handle.propose(command).await.map(drop).map_err(|error| failure(what, &error))
}

async fn remove(handle: &Handle, id: NodeId, what: &str) -> Result<Response, Failure> {
    let command = Command::Membership(membership::Command::Remove { id });
    handle.propose(command).await.map_err(|error| failure(what, &error))?;
    Ok(Response::Revoked)
}

/// Converts the error of a failed proposal into a user-facing failure with a hint.
pub(in crate::agent) fn failure(what: &str, error: &ProposeError) -> Failure {
    use membership::Refused as Why;
    let (code, next) = match error {
        ProposeError::Refused(Refused::Membership(Why::UnknownToken)) => {
            (ExitCode::NotFound, "homing token list")
        }
        ProposeError::Refused(Refused::Membership(Why::UnknownNode)) => (ExitCode::NotFound, "homing nodes"),
        ProposeError::Refused(Refused::NotAllowed) => {
            (ExitCode::NotAllowed, "run this on a server; list them with: homing raft status")
        }
        ProposeError::Refused(_) | ProposeError::TooLarge => (ExitCode::Failed, ""),
        ProposeError::NoQuorum { .. } | ProposeError::Stopped(_) => {
            (ExitCode::NoAgent, "check which servers are unreachable: homing nodes, homing raft status")
        }
    };
    let failure = Failure::from_error(code, what, error);
    if next.is_empty() { failure } else { failure.next(next) }
}

/// Timeout for another server to catch up, and for the voter configuration to change.
const HAND_OVER_MAX: Duration = Duration::from_secs(15);

/// Time allowed for a commit to reach another server before checking its progress.
const HEIR_LOOK: Duration = Duration::from_millis(100);

/// Returns the role that a join token grants.
pub(in crate::agent) fn role(server: bool) -> Role {
    if server { Role::Server } else { Role::Node }
}
