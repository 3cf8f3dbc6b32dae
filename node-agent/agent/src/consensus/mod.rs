//! The agent's interface to Raft and the replicated state.

use std::sync::Arc;

use cluster::membership::{self, node_number};
use cluster::{ClusterHandle, Command, Participant, ProposeError, State};
use machine::exit::{ExitCode, Failure};
use policy::balance::NodeNumber;
use protocol::api::Response;
use protocol::peer::Member;
use protocol::view::EventLevel;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::access::Caller;
use crate::event::{Event, ReplySender, reply_later, send_response};
use crate::log::Notice;
use crate::node::LocalNode;
use crate::peers::Peers;
use quorum::QuorumProbe;
use role::RoleChange;

mod export;
mod leave;
mod propose;
mod quorum;
mod removal;
mod role;

pub(super) use leave::LeaveCheck;
pub(super) use propose::{commit_membership, drain, node_work, raft_status, revoke};
pub(super) use removal::apply_recorded_removal;
pub(super) use role::{follow_role, was_server};

/// Sends the agent an event whenever the replicated state changes.
pub(super) async fn watch_state(mut state: watch::Receiver<Arc<State>>, events: mpsc::Sender<Event>) {
    // Also report the state that was committed before this agent started.
    state.mark_changed();
    while state.changed().await.is_ok() && events.send(Event::ClusterStateChanged).await.is_ok() {}
}

/// This node's participation in consensus.
#[derive(Debug)]
pub(super) struct Consensus {
    pub(super) participant: Participant,
    /// The Raft failure that was last reported in the event log, if any.
    raft_failure: Option<String>,
    /// Task that is currently publishing this node's address to the cluster.
    publish_address_task: Option<JoinHandle<()>>,
    quorum_probe: QuorumProbe,
}

impl Consensus {
    pub(super) fn new(participant: Participant) -> Consensus {
        Consensus {
            participant,
            raft_failure: None,
            publish_address_task: None,
            quorum_probe: QuorumProbe::default(),
        }
    }

    /// Returns this node's copy of the replicated state.
    pub(super) fn state(&self) -> Arc<State> {
        self.participant.handle().state().borrow().clone()
    }

    /// Publishes this node's address if the replicated state has a different one.
    pub(super) fn publish_address(&mut self, me: &Member, events: &mpsc::Sender<Event>) {
        let state = self.state();
        let own = state.membership.nodes().get(&me.id);
        let is_outdated = own.is_some_and(|node| node.addr != Some(me.addr));
        if is_outdated && self.publish_address_task.as_ref().is_none_or(JoinHandle::is_finished) {
            let handle = self.participant.handle().clone();
            self.publish_address_task =
                Some(tokio::spawn(publish_address(handle, me.clone(), events.clone())));
        }
    }

    /// Returns false if this node's last attempt to commit a harmless command has failed, and repeats that attempt every
    /// few seconds while it is called.
    pub(super) fn probe_quorum(&mut self, me: &Member) -> bool {
        let (handle, command) = (self.participant.handle().clone(), set_address_command(me));
        self.quorum_probe.poll(async move { handle.propose(command).await.is_ok() })
    }

    /// Returns a message for the event log if this Raft server, named `name`, has dropped out of consensus or rejoined
    /// since the last call.
    pub(super) fn poll_raft_health(&mut self, name: &str) -> Option<Notice> {
        let raft_failure = self.participant.stop_reason();
        if raft_failure == self.raft_failure {
            return None;
        }
        self.raft_failure = raft_failure;
        Some(match &self.raft_failure {
            Some(why) => (EventLevel::Error, format!("{name} has dropped out of Raft consensus: {why}")),
            None => (EventLevel::Info, format!("{name} takes part in Raft consensus again")),
        })
    }

    /// Promotes or demotes a node.
    pub(crate) fn set_role(
        &self,
        caller: Caller,
        name: &str,
        server: bool,
        reply: ReplySender,
        peers: &Peers,
    ) -> Result<(), Failure> {
        caller.require_root("cannot promote or demote a node")?;
        let (me, participant) = (peers.me, self.participant.clone());
        let is_reachable = |id| id == me || peers.connection(id).is_ok();
        match RoleChange::check(&self.state(), name, server, is_reachable)? {
            Some(change) => reply_later(reply, change.commit(participant, me)),
            None => reply_later(reply, async { Ok(Response::Ack) }),
        }
    }

    /// Removes this node from the cluster, deletes its state and stops the agent.
    pub(crate) fn leave_cluster(&self, reply: ReplySender, node: &LocalNode, events: &mpsc::Sender<Event>) {
        let (participant, events) = (self.participant.clone(), events.clone());
        let (me, dirs) = (node.me.clone(), node.dirs.clone());
        tokio::spawn(async move {
            let mut result = propose::leave(&participant, &me).await;
            let has_left = result.is_ok();
            // Delete this agent's own state, whichever directory the client was configured with.
            if has_left && let Err(error) = dirs.remove_node_files() {
                let summary = "the node has left the cluster, but its local state could not be deleted";
                result = Err(Failure::from_error(ExitCode::Failed, summary, &error));
            }
            send_response(&reply, result.unwrap_or_else(Response::Failed));
            // Let the client receive the reply before the agent exits.
            reply.closed().await;
            if has_left {
                Event::Shutdown.send_to(&events).await;
            }
        });
    }
}

/// Proposes this node's address, and retries until there is a quorum.
async fn publish_address(handle: ClusterHandle, me: Member, events: mpsc::Sender<Event>) {
    while !events.is_closed() {
        match handle.propose(set_address_command(&me)).await {
            Ok(_) => return,
            Err(ProposeError::NoQuorum { .. }) => {}
            Err(error) => {
                return tracing::warn!("cannot publish this node's address to the cluster: {error}");
            }
        }
    }
}

/// Returns the Raft command that publishes this node's address. It is harmless to repeat, so it also serves as a read
/// barrier.
pub(super) fn set_address_command(me: &Member) -> Command {
    Command::Membership(membership::Command::SetAddress { id: me.id, addr: me.addr })
}

/// Advice for a command that is refused because some nodes do not support the storage format that it needs.
pub(super) const OUTDATED_NODES_HINT: &str =
    "upgrade homing on those nodes and start their agents, or remove them: homing node revoke NAME";

/// Returns the name of a current or former member, or else the node's number.
pub(crate) fn node_name(state: &State, number: NodeNumber) -> String {
    let member = state.membership.nodes().iter().find(|(id, _)| node_number(**id) == number);
    let name = member.map(|(_, node)| node.name.as_str()).or(state.queue.ledger().former_node_name(number));
    name.map_or_else(|| number.to_string(), str::to_owned)
}
