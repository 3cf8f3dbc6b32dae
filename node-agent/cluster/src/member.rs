//! This node's role in consensus: either a Raft server or a node that follows the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, watch};
use transport::NodeId;
use transport::frame::{FrameReceiver, FrameSender};

use super::connections::PeerConnections;
use super::driver::RaftDriver;
use super::format::StorageFormat;
use super::handle::{ClusterHandle, ProposeError};
use super::membership::raft_id;
use super::raft::{ELECTION_TICKS, FatalError, RaftCore, ServerStatus, bootstrap_batch};
use super::raft_types::{StoredHardState, WriteBatch};
use super::request::{Proposal, ProposalId};
use super::serve::{self, ServerContext};
use super::state::{Command, Reply, State};
use super::storage::{LogStorage, StorageError};
use super::{follow, send};

/// This node's participation in consensus. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Participant {
    handle: ClusterHandle,
    connections: PeerConnections,
    /// The channels to the Raft driver; `None` unless this node runs a Raft server.
    server: Option<ServerContext>,
    /// The reason why this server has stopped, permanently or until its disk is writable again.
    stop_reason: watch::Receiver<Option<String>>,
}

/// The reason why a server's Raft log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    /// The log file cannot be accessed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The content of the log is unusable.
    #[error(transparent)]
    Unusable(#[from] FatalError),
}

/// Creates the Raft log of a cluster's first server, with the initial state.
///
/// # Errors
/// See [`OpenLogError`].
pub fn bootstrap_log(log: &Path, id: NodeId, state: &State) -> Result<(), OpenLogError> {
    LogStorage::create(log, &bootstrap_batch(raft_id(id), state)?)?;
    Ok(())
}

/// Creates the empty Raft log of a joining server.
///
/// # Errors
/// See [`OpenLogError`].
pub fn create_empty_log(log: &Path) -> Result<(), OpenLogError> {
    let batch = WriteBatch { hard_state: Some(StoredHardState::default()), ..WriteBatch::default() };
    LogStorage::create(log, &batch)?;
    Ok(())
}

impl Participant {
    /// Starts this node's part in Raft consensus. `log` is the path of the Raft log if this node is a server. Must be
    /// called within a tokio runtime.
    ///
    /// A server whose log is unusable does not participate and reports why, but the node keeps running.
    #[must_use]
    pub fn start(id: NodeId, log: Option<&Path>) -> Participant {
        let Some(log) = log else {
            let (handle, channels) = ClusterHandle::new(State::default());
            let connections = PeerConnections::default();
            tokio::spawn(follow::run(channels, connections.clone()));
            return Participant { handle, connections, server: None, stop_reason: watch::channel(None).1 };
        };
        Participant::start_server(id, log).unwrap_or_else(|error| {
            tracing::error!("this Raft server cannot start: {error}");
            let (handle, _) = ClusterHandle::new(State::default());
            let stop_reason = watch::channel(Some(error.to_string())).1;
            Participant { handle, connections: PeerConnections::default(), server: None, stop_reason }
        })
    }

    fn start_server(id: NodeId, log: &Path) -> Result<Participant, OpenLogError> {
        let (raft, storage) = open_log(raft_id(id), log)?;
        let (mut handle, channels) = ClusterHandle::new(raft.state().clone());
        handle.is_server = true;
        handle.node_formats().set(id, StorageFormat::NEWEST);
        let (driver_inputs, inputs) = mpsc::channel(INCOMING_MESSAGES_MAX);
        let (outgoing, message_receiver) = mpsc::channel(OUTGOING_MESSAGES_MAX);
        let (committed, _) = broadcast::channel(SUBSCRIBER_LAG_ENTRIES_MAX);
        let (stop_reason_sender, stop_reason) = watch::channel(None);
        let connections = PeerConnections::default();
        tokio::spawn(send::dispatch_messages(message_receiver, connections.clone(), driver_inputs.clone()));
        let driver = RaftDriver {
            raft,
            storage: Some(storage),
            log_path: log.to_owned(),
            channels,
            inputs,
            outgoing_messages: outgoing,
            committed_entries: committed.clone(),
            stop_reason: stop_reason_sender,
            pending: BTreeMap::new(),
        };
        driver.spawn().map_err(|error| FatalError::Disk(error.to_string()))?;
        let server = ServerContext { handle: handle.clone(), driver_inputs, committed_entries: committed };
        Ok(Participant { handle, connections, server: Some(server), stop_reason })
    }

    /// Returns the handle for proposing commands and reading the state.
    #[must_use]
    pub fn handle(&self) -> &ClusterHandle {
        &self.handle
    }

    /// Returns the connections to other agents, over which Raft messages and proposals are sent.
    #[must_use]
    pub fn connections(&self) -> &PeerConnections {
        &self.connections
    }

    /// Serves a [`StreamKind::Cluster`](transport::channel::StreamKind) stream that node `from` has opened.
    pub async fn serve_stream(self, from: NodeId, sender: FrameSender, receiver: FrameReceiver) {
        serve::serve(from, sender, receiver, self.server).await;
    }

    /// Returns why this Raft server takes no part in consensus, such as an unwritable log, or `None` if it does.
    #[must_use]
    pub fn stop_reason(&self) -> Option<String> {
        self.stop_reason.borrow().clone()
    }

    /// Returns the Raft status, or `None` on a node that is not a server.
    ///
    /// # Errors
    /// Returns [`ProposeError::RaftStopped`] if this server no longer participates.
    pub async fn status(&self) -> Result<Option<ServerStatus>, ProposeError> {
        if let Some(reason) = self.stop_reason() {
            return Err(ProposeError::RaftStopped(reason));
        }
        let Some(server) = &self.server else { return Ok(None) };
        let stopped = || ProposeError::RaftStopped("see the agent's log".into());
        server.status().await.map(Some).ok_or_else(stopped)
    }

    /// Waits until a retiring server has left the Raft configuration. Returns false on timeout. A node that is not a
    /// server cannot observe this and returns true.
    pub async fn wait_until_removed(&self, id: NodeId, limit: Duration) -> bool {
        let Some(server) = &self.server else { return true };
        server.wait_until_out_of_config(id, limit).await
    }

    /// Proposes a command through other servers, because this one may have left the Raft configuration.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_via_other_servers(
        &self,
        request: ProposalId,
        command: Command,
    ) -> Result<Reply, ProposeError> {
        let proposal = Proposal { request, command };
        Ok(follow::forward_proposal(&proposal, &self.connections, &self.handle.state()).await??)
    }
}

/// Opens the Raft log at `path` and resumes the server with this Raft ID from it.
pub(super) fn open_log(raft_id: u64, path: &Path) -> Result<(RaftCore, LogStorage), OpenLogError> {
    let (storage, saved) = LogStorage::open(path)?;
    Ok((RaftCore::open(raft_id, &saved, ELECTION_TICKS)?, storage))
}

/// Capacity of the queue of incoming Raft messages.
const INCOMING_MESSAGES_MAX: usize = 1024;

/// Capacity of the queue of outgoing Raft messages, before they are distributed to peers.
const OUTGOING_MESSAGES_MAX: usize = 1024;

/// Number of log entries by which a node that subscribes to this Raft server's log may lag before it needs a snapshot.
const SUBSCRIBER_LAG_ENTRIES_MAX: usize = 1024;
