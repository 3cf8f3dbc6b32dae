//! This node's role in consensus: either a Raft server or a node that follows the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, watch};
use transport::NodeId;
use transport::frame::{FrameReceiver, FrameSender};

use super::connections::PeerConnections;
use super::driver::RaftDriver;
use super::format::StorageFormat;
use super::handle::{ClusterHandle, DriverChannels, ProposeError};
use super::membership::{self, raft_id};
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
    id: NodeId,
    handle: ClusterHandle,
    /// Where each driver publishes the replicated state; `None` if this server could not open its log at startup.
    state_sender: Option<watch::Sender<Arc<State>>>,
    connections: PeerConnections,
    /// The channels to the Raft driver; `None` unless this node runs a Raft server.
    server: Arc<Mutex<Option<ServerContext>>>,
    /// The reason why this server has stopped, permanently or until its disk is writable again.
    stop_reason: watch::Sender<Option<String>>,
    /// The name of the server that has reported this one's removal from the cluster.
    reporter_of_removal: watch::Sender<Option<String>>,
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
        let (handle, DriverChannels { state, .. }) = ClusterHandle::new(State::default());
        let mut participant = Participant {
            id,
            handle,
            state_sender: Some(state),
            connections: PeerConnections::default(),
            server: Arc::default(),
            stop_reason: watch::channel(None).0,
            reporter_of_removal: watch::channel(None).0,
        };
        match log.map(|log| participant.become_server(log)) {
            None => participant.become_follower(),
            Some(Ok(())) => {}
            Some(Err(error)) => {
                tracing::error!("this Raft server cannot start: {error}");
                participant.stop_reason.send_replace(Some(error.to_string()));
                // This makes proposals fail at once, instead of waiting for a state.
                participant.state_sender = None;
            }
        }
        participant
    }

    /// Starts this node's Raft server from the log at `log`, in place of the driver that follows another server. It
    /// blocks while it reads the log.
    ///
    /// # Errors
    /// See [`OpenLogError`].
    pub fn become_server(&self, log: &Path) -> Result<(), OpenLogError> {
        let Some(state) = self.state_sender.clone() else { return Ok(()) };
        let (raft, storage) = open_log(raft_id(self.id), log)?;
        super::handle::publish_state(&state, raft.state());
        self.handle.node_formats().set(self.id, StorageFormat::NEWEST);
        let (driver_inputs, inputs) = mpsc::channel(INCOMING_MESSAGES_MAX);
        let (outgoing, messages) = mpsc::channel(OUTGOING_MESSAGES_MAX);
        let (committed_entries, _) = broadcast::channel(SUBSCRIBER_LAG_ENTRIES_MAX);
        tokio::spawn(send::dispatch_messages(messages, self.connections.clone(), driver_inputs.clone()));
        let driver = RaftDriver {
            raft,
            storage: Some(storage),
            log_path: log.to_owned(),
            channels: DriverChannels { proposals: self.handle.replace_driver(true), state },
            inputs,
            outgoing_messages: outgoing,
            committed_entries: committed_entries.clone(),
            stop_reason: self.stop_reason.clone(),
            pending: BTreeMap::new(),
        };
        driver.spawn().map_err(|error| FatalError::Disk(error.to_string()))?;
        self.set_server(Some(ServerContext {
            handle: self.handle.clone(),
            driver_inputs,
            committed_entries,
        }));
        Ok(())
    }

    /// Stops this node's Raft server, if it runs one, and follows the log of another.
    pub fn become_follower(&self) {
        let Some(state) = self.state_sender.clone() else { return };
        self.set_server(None);
        self.stop_reason.send_replace(None);
        let channels = DriverChannels { proposals: self.handle.replace_driver(false), state };
        tokio::spawn(follow::run(channels, self.connections.clone()));
    }

    /// Returns whether this node runs a Raft server.
    #[must_use]
    pub fn is_server(&self) -> bool {
        self.server().is_some()
    }

    fn server(&self) -> Option<ServerContext> {
        self.server.lock().clone()
    }

    fn set_server(&self, server: Option<ServerContext>) {
        *self.server.lock() = server;
    }

    /// Fetches the replicated state from the other servers if this one has no contact with a leader. Raft does not
    /// inform a server that it was demoted while it was down, nor that the leader is a node that was promoted then.
    pub async fn catch_up_if_cut_off(&self) {
        if let (Some(server), Some(state)) = (self.server(), &self.state_sender)
            && !server.has_leader_contact().await
        {
            follow::fetch_state(state, &self.connections).await;
        }
    }

    /// Asks the Raft servers whether this demoted node has left their configuration, so that its vote is not needed.
    pub async fn confirm_demotion(&self) -> bool {
        let command = Command::Membership(membership::Command::ConfirmDemotion { id: self.id });
        // With the maximum base index, the proposal is never too old, however stale this node's state is.
        self.propose_via_other_servers(ProposalId::new(u64::MAX), command).await.is_ok()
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
        let mut reporter = self.reporter_of_removal.subscribe();
        tokio::select! {
            biased;
            _ = reporter.wait_for(Option::is_some) => {}
            () = serve::serve(from, sender, receiver, self.server()) => {}
        }
    }

    /// Ends all streams that this server serves, and accepts no more, because `reporter` knows it as removed.
    ///
    /// After a restore, the former servers could otherwise keep a quorum, and give the old queue to other nodes. The log
    /// stays readable, because it can be later than the backup.
    pub fn withdraw(&self, reporter: String) {
        self.reporter_of_removal.send_replace(Some(reporter));
    }

    /// Returns the argument of [`Participant::withdraw`], once that has been called.
    #[must_use]
    pub fn reporter_of_removal(&self) -> Option<String> {
        self.reporter_of_removal.borrow().clone()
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
        let Some(server) = self.server() else { return Ok(None) };
        let stopped = || ProposeError::RaftStopped("see the agent's log".into());
        server.status().await.map(Some).ok_or_else(stopped)
    }

    /// Waits until a retiring server has left the Raft configuration. Returns false on timeout. A node that is not a
    /// server cannot observe this and returns true.
    pub async fn wait_until_removed(&self, id: NodeId, limit: Duration) -> bool {
        let Some(server) = self.server() else { return true };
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
