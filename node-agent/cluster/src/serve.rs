//! Serves the consensus streams that other agents open: Raft messages, proposals and subscriptions to the log.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::endpoint::CLOSE_NORMAL;
use transport::frame::{FrameError, FrameReceiver, FrameSender};
use transport::wire::stored::LARGE_BYTES_MAX;

use super::connections::ConsensusMessage;
use super::driver::RaftInput;
use super::handle::{ClusterHandle, ProposeError};
use super::membership::{self, Role, raft_id};
use super::raft::{CommittedEntry, ServerStatus};
use super::raft_types::Message;
use super::request::Proposal;
use super::send::send_chunks;
use super::state::{Command, Refused, State};

/// A Raft server's channels to its driver, with which it serves the streams of other nodes.
#[derive(Clone, Debug)]
pub(super) struct ServerContext {
    pub(super) handle: ClusterHandle,
    pub(super) driver_inputs: mpsc::Sender<RaftInput>,
    pub(super) committed_entries: broadcast::Sender<Arc<CommittedEntry>>,
}

/// How a Raft server closes a stream that it has served.
enum StreamEnd {
    /// The exchange is over, and the peer receives all frames that were sent.
    Finish,
    /// The server does not accept the peer or its request, and aborts the stream.
    Reset,
}

/// Serves one stream opened by node `from`. `server` is `None` if this node is not a Raft server.
pub(super) async fn serve(
    from: NodeId,
    mut sender: FrameSender,
    mut receiver: FrameReceiver,
    server: Option<ServerContext>,
) {
    let Ok(Ok(Some(first))) = timeout(FIRST_FRAME_TIMEOUT, ConsensusMessage::recv(&mut receiver)).await
    else {
        return sender.reset(CLOSE_NORMAL);
    };
    let Some(server) = server else {
        // The client then tries another node.
        let _ = sender.send(&ConsensusMessage::NotServer, &[]).await;
        return sender.finish();
    };
    let end = match first {
        ConsensusMessage::Message(message) => {
            server.receive_raft_messages(from, *message, &mut sender, &mut receiver).await
        }
        ConsensusMessage::Propose(proposal) => {
            let reply = server.propose(from, *proposal).await;
            reply.send(&mut sender).await.map(|()| StreamEnd::Finish)
        }
        ConsensusMessage::FollowLog => server.stream_commits(from, &mut sender).await,
        _ => Ok(StreamEnd::Reset),
    };
    match end {
        Ok(StreamEnd::Reset) => sender.reset(CLOSE_NORMAL),
        // Errors are ignored: the peer reopens a broken stream if it still needs it.
        Ok(StreamEnd::Finish) | Err(_) => sender.finish(),
    }
}

impl ServerContext {
    fn state(&self) -> Arc<State> {
        self.handle.state().borrow().clone()
    }

    /// Returns this server's Raft status, or `None` if its Raft driver is not running.
    pub(super) async fn status(&self) -> Option<ServerStatus> {
        let (reply, status) = oneshot::channel();
        self.driver_inputs.send(RaftInput::StatusRequest(reply)).await.ok()?;
        status.await.ok()
    }

    /// Returns whether this server would learn of new commits: its log is writable and it is in contact with a leader.
    pub(super) async fn has_leader_contact(&self) -> bool {
        let status = timeout(RAFT_STATUS_TIMEOUT, self.status()).await;
        status.ok().flatten().is_some_and(|status| status.alive.contains(&status.leader))
    }

    /// Waits until node `id` is no longer in the Raft configuration. Returns false on timeout.
    pub(super) async fn wait_until_out_of_config(&self, id: NodeId, limit: Duration) -> bool {
        let deconfigured = async {
            while self.status().await.is_none_or(|status| status.conf.contains(raft_id(id))) {
                sleep(CONFIG_REMOVAL_POLL_INTERVAL).await;
            }
        };
        timeout(limit, deconfigured).await.is_ok()
    }

    /// Passes the Raft messages on a stream to the driver, starting with `message`, while node `from` may send them.
    async fn receive_raft_messages(
        &self,
        from: NodeId,
        mut message: Message,
        sender: &mut FrameSender,
        receiver: &mut FrameReceiver,
    ) -> Result<StreamEnd, FrameError> {
        // A retiring server has lost its role but may still be in the Raft configuration. Any other non-server would
        // only use up resources.
        let role = self.state().membership.nodes().get(&from).map(|node| node.role);
        if role == Some(Role::Node)
            && !self.status().await.is_some_and(|status| status.conf.contains(raft_id(from)))
        {
            return Ok(StreamEnd::Reset);
        }
        loop {
            if message.from != raft_id(from) || self.state().membership.removed().contains(&from) {
                return Ok(StreamEnd::Reset);
            }
            let is_snapshot = message.snapshot.is_some();
            if let Some(snapshot) = &mut message.snapshot {
                snapshot.state = receive_chunks(receiver).await?;
            }
            if self.driver_inputs.send(RaftInput::Message(Box::new(message))).await.is_err() {
                return Ok(StreamEnd::Reset);
            }
            if is_snapshot {
                sender.send(&ConsensusMessage::SnapshotEnd, &[]).await?;
            }
            match receiver.recv::<ConsensusMessage>().await? {
                Some((ConsensusMessage::Message(next), _)) => message = *next,
                _ => return Ok(StreamEnd::Finish),
            }
        }
    }

    /// Proposes a command for node `from`, if that node is allowed to, and returns the reply for it.
    async fn propose(&self, from: NodeId, Proposal { request, command }: Proposal) -> ConsensusMessage {
        if !self.state().may_propose(from, &command) {
            return ConsensusMessage::Outcome(Err(Refused::NotAllowed));
        }
        if let Command::Membership(membership::Command::Remove { id }) = &command
            && !self.wait_until_out_of_config(*id, CONFIG_REMOVAL_TIMEOUT).await
        {
            return ConsensusMessage::NoQuorum("the node to remove is still a Raft voter or learner".into());
        }
        let demoted = match &command {
            Command::Membership(membership::Command::ConfirmDemotion { id }) => Some(*id),
            _ => None,
        };
        let result = self.handle.propose_with_id(request, command).await;
        // Only after the commit is this server's configuration known to be current.
        if let (Some(id), Ok(_)) = (demoted, &result)
            && !self.wait_until_out_of_config(id, CONFIG_REMOVAL_TIMEOUT).await
        {
            return ConsensusMessage::NoQuorum("the demoted node is still a Raft voter or learner".into());
        }
        match result {
            Ok(reply) => ConsensusMessage::Outcome(Ok(reply)),
            Err(ProposeError::Refused(refused)) => ConsensusMessage::Outcome(Err(refused)),
            Err(ProposeError::NoQuorum(reason)) => ConsensusMessage::NoQuorum(reason),
            Err(ProposeError::TooLarge | ProposeError::NotApplied(_) | ProposeError::RaftStopped(_)) => {
                ConsensusMessage::NotServer
            }
        }
    }

    /// Sends the whole replicated state to a subscriber, and then each newly committed entry.
    async fn stream_commits(&self, from: NodeId, sender: &mut FrameSender) -> Result<StreamEnd, FrameError> {
        'resend_state: loop {
            let mut committed = self.committed_entries.subscribe();
            let state = self.state();
            if state.membership.removed().contains(&from) {
                return Ok(StreamEnd::Reset);
            }
            let bytes = state.encode().map_err(FrameError::HeaderEncoding)?;
            let mut sent_index = state.applied();
            sender.send(&ConsensusMessage::State(sent_index), &[]).await?;
            send_chunks(sender, &bytes).await?;
            loop {
                let Ok(next) = timeout(LEADER_CONTACT_CHECK_INTERVAL, committed.recv()).await else {
                    if !self.has_leader_contact().await {
                        // Close the stream, so that the subscriber tries another server, which may be more up to date.
                        return Ok(StreamEnd::Finish);
                    }
                    if self.state().applied() > sent_index {
                        continue 'resend_state;
                    }
                    continue;
                };
                match next {
                    Ok(next) if next.index <= sent_index => {}
                    Ok(next) if next.index == sent_index + 1 => {
                        sent_index = next.index;
                        let proposal = next.proposal.clone().map(Box::new);
                        ConsensusMessage::Entry(sent_index, proposal).send(sender).await?;
                    }
                    // The subscriber is too slow, or this server has installed a snapshot: send the whole state again.
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue 'resend_state,
                    Err(broadcast::error::RecvError::Closed) => return Ok(StreamEnd::Finish),
                }
            }
        }
    }
}

/// Receives a value sent by [`send_chunks`].
pub(super) async fn receive_chunks(receiver: &mut FrameReceiver) -> Result<Vec<u8>, FrameError> {
    let mut all = Vec::new();
    loop {
        match receiver.recv::<ConsensusMessage>().await? {
            Some((ConsensusMessage::SnapshotChunk, tail)) if all.len() + tail.len() <= LARGE_BYTES_MAX => {
                all.extend_from_slice(&tail)
            }
            Some((ConsensusMessage::SnapshotEnd, _)) => return Ok(all),
            _ => return Err(FrameError::EarlierFrameIncomplete),
        }
    }
}

/// Time to wait for a Raft server to leave the voter configuration before its node is removed. After that the requester
/// retries the removal.
const CONFIG_REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a server checks whether a retiring server has left the Raft configuration.
const CONFIG_REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time without a new commit after which a server checks that it is still in contact with a leader.
const LEADER_CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for a status request to the Raft driver; a healthy driver replies sooner.
const RAFT_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for the first frame on a new stream, which states the stream's purpose.
const FIRST_FRAME_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests;
