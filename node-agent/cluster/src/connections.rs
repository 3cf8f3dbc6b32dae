//! The connections to other agents that consensus uses, and the messages on their streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::endpoint::Connection;
use transport::frame::{FrameError, FrameReceiver, FrameSender};
use transport::wire::{WireError, stored};

use super::format::StorageFormat;
use super::membership::raft_id;
use super::raft_types::Message;
use super::request::Proposal;
use super::state::Outcome;

/// A message on a [`StreamKind::Cluster`](transport::channel::StreamKind) stream. The first frame selects one of three
/// exchanges: Raft messages, a proposal, or following the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

impl ConsensusMessage {
    /// Encodes the message in the oldest storage format that can express it.
    pub(super) fn encode(&self) -> Result<Vec<u8>, WireError> {
        let format = match self {
            ConsensusMessage::Propose(proposal) | ConsensusMessage::Entry(_, Some(proposal)) => {
                proposal.command.required_format()
            }
            ConsensusMessage::Outcome(outcome) => StorageFormat::for_fields_of(outcome),
            _ => StorageFormat::V1,
        };
        stored::encode(self, format)
    }

    /// Sends the message as one frame. [`FrameSender::send`] would drop the added fields of a proposal or an outcome.
    pub(super) async fn send(&self, sender: &mut FrameSender) -> Result<(), FrameError> {
        sender.send_raw(&self.encode().map_err(FrameError::HeaderEncoding)?, &[]).await
    }

    /// Receives a message in any storage format, or `None` at a clean end of stream. Cancel-safe.
    pub(super) async fn recv(receiver: &mut FrameReceiver) -> Result<Option<ConsensusMessage>, FrameError> {
        let Some((header, _)) = receiver.recv_raw().await? else { return Ok(None) };
        stored::decode(&header).map(Some).map_err(FrameError::HeaderEncoding)
    }
}

/// This node's connections to other agents. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub struct PeerConnections(Arc<Mutex<BTreeMap<NodeId, Arc<Connection>>>>);

impl PeerConnections {
    /// Makes consensus use this connection to node `id`, instead of any earlier one.
    pub fn set(&self, id: NodeId, connection: Connection) {
        self.0.lock().insert(id, Arc::new(connection));
    }

    /// Removes the connection to a node.
    pub fn remove(&self, id: NodeId) {
        self.0.lock().remove(&id);
    }

    /// Returns the connection to the node with this Raft ID. The pointer changes when the connection is replaced.
    pub(super) fn by_raft_id(&self, number: u64) -> Option<Arc<Connection>> {
        let connections = self.0.lock();
        connections
            .iter()
            .find(|(id, _)| raft_id(**id) == number)
            .map(|(_, connection)| Arc::clone(connection))
    }

    /// Returns every connected node with its connection.
    pub(super) fn list(&self) -> Vec<(NodeId, Connection)> {
        let connections = self.0.lock();
        connections.iter().map(|(id, connection)| (*id, Connection::clone(connection))).collect()
    }
}

/// Maximum number of snapshot bytes in one frame.
pub(super) const SNAPSHOT_CHUNK_BYTES: usize = 1024 * 1024;
