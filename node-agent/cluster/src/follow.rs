//! The driver of a node that is not a Raft server: it follows the log of one server and proposes through any of them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use transport::NodeId;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::FrameError;

use super::connections::{ConsensusMessage, PeerConnections};
use super::handle::{DriverChannels, PROPOSE_TIMEOUT, ProposalRequest, ProposeError, publish_state};
use super::membership::Role;
use super::raft::decode_state;
use super::request::Proposal;
use super::serve::receive_chunks;
use super::state::{Outcome, State};

/// Follows the replicated state and forwards proposals to the servers, until all handles are dropped.
pub(super) async fn run(channels: DriverChannels, connections: PeerConnections) {
    let DriverChannels { mut proposals, state } = channels;
    let state_receiver = state.subscribe();
    let following = tokio::spawn(follow_any_server(state, connections.clone()));
    while let Some(ProposalRequest { proposal, mut reply }) = proposals.recv().await {
        let (connections, state_receiver) = (connections.clone(), state_receiver.clone());
        tokio::spawn(async move {
            tokio::select! {
                result = forward_proposal(&proposal, &connections, &state_receiver) => drop(reply.send(result)),
                () = reply.closed() => {}
            }
        });
    }
    following.abort();
}

/// Returns the connected Raft servers, or all peers while the membership is unknown. `turn` rotates the order.
fn connected_servers(connections: &PeerConnections, state: &State, turn: usize) -> Vec<(NodeId, Connection)> {
    let role = |id: &NodeId| state.membership.nodes().get(id).map(|node| node.role);
    let unknown = state.membership.nodes().is_empty();
    let mut all = connections.list();
    all.retain(|(id, _)| unknown || role(id) == Some(Role::Server));
    let first = turn % all.len().max(1);
    all.rotate_left(first);
    all
}

/// Keeps this node's copy of the replicated state current, and switches to the next Raft server when a stream ends.
async fn follow_any_server(state_sender: watch::Sender<Arc<State>>, connections: PeerConnections) {
    for turn in 0.. {
        let current = state_sender.borrow().clone();
        for (id, connection) in connected_servers(&connections, &current, turn).into_iter().take(1) {
            if let Err(error) = follow_server(id, &connection, &state_sender).await {
                tracing::debug!("lost the subscription to a Raft server's log: {error}");
            }
        }
        sleep(SERVER_RETRY_DELAY).await;
    }
}

/// Subscribes to one Raft server's log, and applies its snapshot and entries until the stream ends or has a gap.
async fn follow_server(
    server: NodeId,
    connection: &Connection,
    state_sender: &watch::Sender<Arc<State>>,
) -> Result<(), FrameError> {
    let (mut sender, mut receiver) = connection.open(StreamKind::Cluster).await?;
    sender.send(&ConsensusMessage::FollowLog, &[]).await?;
    let mut state = State::default();
    while let Some(message) = ConsensusMessage::recv(&mut receiver).await? {
        match message {
            ConsensusMessage::State(index) => {
                let bytes = receive_chunks(&mut receiver).await?;
                let Ok(snapshot) = decode_state(index, &bytes) else { return Ok(()) };
                state = snapshot;
            }
            ConsensusMessage::Entry(index, proposal) if index == state.applied() + 1 => match proposal {
                // The outcome matters only to the proposer.
                Some(proposal) => drop(state.apply(index, *proposal)),
                None => state.set_applied_index(index),
            },
            _ => return Ok(()),
        }
        publish_state(state_sender, &state);
        if state.membership.demoted().contains(&server) {
            break;
        }
    }
    Ok(())
}

/// Fetches the replicated state once from each connected Raft server, and publishes it if it is newer.
pub(super) async fn fetch_state(state_sender: &watch::Sender<Arc<State>>, connections: &PeerConnections) {
    let current = state_sender.borrow().clone();
    for (_, connection) in connected_servers(connections, &current, 0) {
        let fetched = async {
            let (mut sender, mut receiver) = connection.open(StreamKind::Cluster).await.ok()?;
            sender.send(&ConsensusMessage::FollowLog, &[]).await.ok()?;
            let first = ConsensusMessage::recv(&mut receiver).await.ok()??;
            let ConsensusMessage::State(index) = first else { return None };
            if index <= current.applied() {
                return None;
            }
            decode_state(index, &receive_chunks(&mut receiver).await.ok()?).ok()
        };
        if let Ok(Some(state)) = timeout(STATE_FETCH_TIMEOUT, fetched).await {
            return publish_state(state_sender, &state);
        }
    }
}

/// Timeout for fetching the whole state from one server.
const STATE_FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a proposal to one server after another, until one returns its outcome.
pub(super) async fn forward_proposal(
    proposal: &Proposal,
    connections: &PeerConnections,
    state_receiver: &watch::Receiver<Arc<State>>,
) -> Result<Outcome, ProposeError> {
    let deadline = Instant::now() + PROPOSE_TIMEOUT;
    let mut reason = "no Raft server is connected".to_owned();
    for turn in 0.. {
        let state = state_receiver.borrow().clone();
        for (id, connection) in connected_servers(connections, &state, turn) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let exchange = async {
                let (mut sender, mut receiver) = connection.open(StreamKind::Cluster).await?;
                ConsensusMessage::Propose(Box::new(proposal.clone())).send(&mut sender).await?;
                sender.finish();
                ConsensusMessage::recv(&mut receiver).await
            };
            match timeout(remaining.min(PROPOSAL_REPLY_TIMEOUT), exchange).await {
                Ok(Ok(Some(ConsensusMessage::Outcome(outcome)))) => return Ok(outcome),
                Ok(Ok(Some(ConsensusMessage::NoQuorum(why)))) => reason = why,
                Ok(Ok(_)) => {}
                Ok(Err(error)) => reason = format!("server {id}: {error}"),
                Err(_) => reason = format!("server {id} did not reply"),
            }
        }
        if Instant::now() + SERVER_RETRY_DELAY > deadline {
            break;
        }
        sleep(SERVER_RETRY_DELAY).await;
    }
    Err(ProposeError::NoQuorum(reason))
}

/// Delay before a node that is not a Raft server retries a failed log subscription or proposal.
const SERVER_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Time to wait for one server before sending the proposal to another.
const PROPOSAL_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
