//! The connections to other agents that consensus uses, and the messages on their streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::endpoint::Connection;

use super::membership::raft_id;
use super::raft_types::Message;
use super::request::Proposal;
use super::state::Outcome;

/// A message on a [`StreamKind::Cluster`](transport::channel::StreamKind) stream. The first frame selects one of three
/// exchanges: Raft messages, a proposal, or following the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ConsensusMessage {
    /// A Raft message between servers; more follow on the same stream. A snapshot has its own stream: its state is in
    /// the tails of this frame and the following ones, and the receiver replies `SnapshotEnd` when it has all of it.
    Message(Box<Message>),
    /// A chunk of a Raft snapshot, carried in the raw bytes that follow the frame's header.
    SnapshotChunk,
    /// Marks the end of a snapshot, and also acknowledges it.
    SnapshotEnd,
    /// A proposal from any node to a server. The reply is `Outcome`, `NoQuorum` or `NotServer`.
    Propose(Box<Proposal>),
    /// The reply to `Propose`: the result of applying the command, or why it was refused.
    Outcome(Outcome),
    /// No quorum committed the proposal in time, for this reason.
    NoQuorum(String),
    /// The receiving node is not a Raft server, or no longer participates.
    NotServer,
    /// Subscribes any node to a server's committed log. The reply is `State`, followed by an endless stream of `Entry`.
    FollowLog,
    /// The replicated state up to this index, in the tails of this frame and the following `SnapshotChunk` frames, up
    /// to `SnapshotEnd`.
    State(u64),
    /// The next committed entry, with its index.
    Entry(u64, Option<Box<Proposal>>),
}

/// This node's connections to other agents. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub struct PeerConnections(Arc<Mutex<BTreeMap<NodeId, Connection>>>);

impl PeerConnections {
    /// Makes consensus use this connection to node `id`, instead of any earlier one.
    pub fn set(&self, id: NodeId, connection: Connection) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(id, connection);
    }

    /// Removes the connection to a node.
    pub fn remove(&self, id: NodeId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
    }

    /// Returns the connection to the node with this Raft ID.
    pub(super) fn by_raft_id(&self, number: u64) -> Option<Connection> {
        let connections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        connections.iter().find(|(id, _)| raft_id(**id) == number).map(|(_, connection)| connection.clone())
    }

    /// Returns every connected node with its connection.
    pub(super) fn list(&self) -> Vec<(NodeId, Connection)> {
        let connections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        connections.iter().map(|(id, connection)| (*id, connection.clone())).collect()
    }
}

/// Maximum number of snapshot bytes in one frame.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
