//! Promotion and demotion: the requests, and the task that starts or stops this node's Raft server to match.
//!
//! The committed role is the only record of what remains to be done, so a node continues after a crash at any step:
//!
//! | change | steps |
//! |---|---|
//! | promotion | create the log if there is none, record the role, start the server |
//! | demotion | keep voting until the other servers confirm that they need no vote, record the role, stop the server |
//!
//! A demoted node keeps its log. Its Raft ID stays the same, so after another promotion it must remember its votes.

use std::time::Duration;
use std::{fs, io};

use cluster::member::{self, OpenLogError};
use cluster::membership::{Command, Membership};
use cluster::raft::voter_count;
use cluster::{Participant, State};
use machine::config::{ConfigError, NodeDirs, NodeFile, read_json, write_json};
use machine::exit::{ExitCode, Failure, error_chain};
use protocol::api::Response;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use super::propose::{RAFT_HANDOVER_TIMEOUT, commit_membership, node_id_by_name};

#[derive(Serialize, Deserialize)]
struct RoleFile {
    server: bool,
}

#[derive(Debug, thiserror::Error)]
enum RoleError {
    #[error(transparent)]
    File(#[from] ConfigError),
    #[error(transparent)]
    Log(#[from] OpenLogError),
    #[error("cannot create the Raft log")]
    CreateLog(#[from] io::Error),
}

/// Returns whether this node was a Raft server when its agent last ran.
pub(crate) fn was_server(dirs: &NodeDirs, node: &NodeFile) -> Result<bool, ConfigError> {
    let recorded: Option<RoleFile> = read_json(&dirs.role_file())?;
    Ok(recorded.map_or(node.server, |role| role.server))
}

/// Starts and stops this node's Raft server as its role in the replicated state changes.
pub(crate) async fn follow_role(participant: Participant, me: NodeId, dirs: NodeDirs) {
    loop {
        sleep(ROLE_POLL_INTERVAL).await;
        participant.catch_up_if_cut_off().await;
        let state = participant.handle().state().borrow().clone();
        let change: fn(&Participant, &NodeDirs) -> Result<(), RoleError> = match participant.is_server() {
            false if state.membership.is_server(me) => start_server,
            true if state.membership.demoted().contains(&me) => stop_server,
            _ => continue,
        };
        drop(state);
        if participant.is_server() && !participant.confirm_demotion().await {
            continue;
        }
        let (participant, dirs) = (participant.clone(), dirs.clone());
        if let Ok(Err(error)) = spawn_blocking(move || change(&participant, &dirs)).await {
            tracing::error!("cannot change this node's Raft role, will retry: {}", error_chain(&error));
            sleep(ROLE_RETRY_DELAY).await;
        }
    }
}

fn start_server(participant: &Participant, dirs: &NodeDirs) -> Result<(), RoleError> {
    let log = dirs.raft_log_file();
    if !log.exists() {
        // A log that a crash has left incomplete must not have the final name.
        let draft = log.with_extension("redb.new");
        if draft.exists() {
            fs::remove_file(&draft)?;
        }
        member::create_empty_log(&draft)?;
        fs::rename(&draft, &log)?;
        fs::File::open(&dirs.state_dir)?.sync_all()?;
    }
    write_json(&dirs.role_file(), &RoleFile { server: true })?;
    participant.become_server(&log)?;
    tracing::info!("this node is now a Raft server");
    Ok(())
}

fn stop_server(participant: &Participant, dirs: &NodeDirs) -> Result<(), RoleError> {
    write_json(&dirs.role_file(), &RoleFile { server: false })?;
    participant.become_follower();
    tracing::info!("this node is no longer a Raft server");
    Ok(())
}

/// A checked request to promote or demote a node.
#[derive(Debug)]
pub(crate) struct RoleChange {
    id: NodeId,
    to_server: bool,
    /// First line of an error.
    summary: String,
}

impl RoleChange {
    /// Checks that the node named `name` can get the role. Returns `None` if it has it already.
    pub(crate) fn check(
        state: &State,
        name: &str,
        to_server: bool,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Result<Option<RoleChange>, Failure> {
        let membership = &state.membership;
        let summary = format!("cannot {} {name}", if to_server { "promote" } else { "demote" });
        let id = node_id_by_name(state, name, &summary)?;
        // Repeating a demotion waits again for its completion.
        if membership.is_server(id) == to_server && !membership.demoted().contains(&id) {
            return Ok(None);
        }
        let obstacle = match to_server {
            true => (!is_reachable(id)).then_some(("it is not reachable", "start its agent: homing nodes")),
            false if membership.is_server(id) => demotion_obstacle(membership, id, is_reachable),
            false => None,
        };
        match obstacle {
            Some((reason, hint)) => Err(Failure::new(ExitCode::Refused, summary, reason).with_advice(hint)),
            None => Ok(Some(RoleChange { id, to_server, summary })),
        }
    }

    /// Commits the change. For a demotion, also waits until the node has left the Raft configuration.
    pub(crate) async fn commit(self, participant: Participant, me: NodeId) -> Result<Response, Failure> {
        let RoleChange { id, to_server, summary } = self;
        let command = if to_server { Command::Promote { id } } else { Command::Demote { id } };
        commit_membership(participant.handle(), command, &summary).await?;
        let is_complete = if to_server {
            true
        } else if id == me {
            // Raft does not inform a server of its own removal.
            let stopped = async {
                while participant.is_server() {
                    sleep(ROLE_POLL_INTERVAL / 10).await;
                }
            };
            timeout(RAFT_HANDOVER_TIMEOUT, stopped).await.is_ok()
        } else {
            participant.wait_until_removed(id, RAFT_HANDOVER_TIMEOUT).await
        };
        if is_complete {
            return Ok(Response::Ack);
        }
        let reason = "the demotion is committed, but no other server has taken over its vote yet";
        let hint = "keep its agent running until this no longer lists it: homing raft status";
        Err(Failure::new(ExitCode::NoAgent, summary, reason).with_advice(hint))
    }
}

/// Returns why server `id` cannot be demoted, and advice.
fn demotion_obstacle(
    membership: &Membership,
    id: NodeId,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Option<(&'static str, &'static str)> {
    let others: Vec<NodeId> =
        membership.servers().map(|(other, _)| other).filter(|other| *other != id).collect();
    let reachable = others.iter().filter(|other| is_reachable(**other)).count();
    if others.is_empty() {
        Some(("it is the only Raft server", "promote another node first: homing node promote NAME"))
    } else if reachable <= voter_count(others.len()) / 2 {
        let hint = "start the agents of the other servers, or demote those first: homing nodes";
        Some(("too few of the other Raft servers are reachable to form a quorum", hint))
    } else if membership.is_ca_rotating() {
        Some(("a CA rotation is in progress", "wait until the rotation has finished: homing ca show"))
    } else {
        None
    }
}

const ROLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after a failed change of role, which is usually a disk error.
const ROLE_RETRY_DELAY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use cluster::membership::{Node, Role};

    use super::*;

    /// Checks a change in a cluster of n1 to n6, whose first `servers` nodes are Raft servers.
    fn check(servers: u8, name: &str, to_server: bool, down: &[u8]) -> Result<bool, ExitCode> {
        let nodes = (1..=6).map(|number| {
            let role = if number <= servers { Role::Server } else { Role::Node };
            (NodeId([number; 32]), Node { name: format!("n{number}"), addr: None, role })
        });
        let state = State::bootstrap(nodes.collect(), Vec::new());
        let change = RoleChange::check(&state, name, to_server, |id| !down.contains(&id.0[0]));
        change.map(|change| change.is_some()).map_err(|failure| failure.code)
    }

    #[test]
    fn a_demotion_must_leave_a_reachable_quorum() {
        assert_eq!(check(1, "n1", false, &[]), Err(ExitCode::Refused));
        assert_eq!(check(2, "n1", false, &[]), Ok(true));
        assert_eq!(check(2, "n1", false, &[2]), Err(ExitCode::Refused));
        assert_eq!(check(3, "n3", false, &[3]), Ok(true));
        assert_eq!(check(4, "n1", false, &[4]), Ok(true));
        assert_eq!(check(4, "n1", false, &[3, 4]), Err(ExitCode::Refused));
        assert_eq!(check(3, "n4", false, &[]), Ok(false));
    }

    #[test]
    fn only_a_reachable_member_is_promoted() {
        assert_eq!(check(1, "n2", true, &[]), Ok(true));
        assert_eq!(check(1, "n1", true, &[]), Ok(false));
        assert_eq!(check(1, "n2", true, &[2]), Err(ExitCode::Refused));
        assert_eq!(check(1, "n7", true, &[]), Err(ExitCode::NotFound));
    }
}
