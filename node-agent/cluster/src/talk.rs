//! Serves the consensus streams that other agents open: Raft messages, proposals and subscriptions to the log.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, oneshot};
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::endpoint::CODE_DONE;
use transport::frame::{FrameError, FrameReceiver, FrameSender};
use transport::wire::{self, LONG_BYTES_MAX};

use super::driver::Input;
use super::handle::{Handle, ProposeError};
use super::lines::Talk;
use super::membership::{self, Role, log_number};
use super::raft::{Agreed, Status};
use super::request::Proposal;
use super::rows::Message;
use super::send::send_pieces;
use super::state::{Command, Refused, State};

/// The handles that a Raft server needs to serve other nodes.
#[derive(Clone, Debug)]
pub(super) struct Desk {
    pub(super) handle: Handle,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) agreed: broadcast::Sender<Arc<Agreed>>,
}

/// Serves one stream opened by node `from`. `server` is `None` if this node is not a Raft server.
pub(super) async fn serve(
    from: NodeId,
    mut sender: FrameSender,
    mut receiver: FrameReceiver,
    desk: Option<Desk>,
) {
    let Ok(Ok(Some((first, _)))) = timeout(FIRST_MAX, receiver.recv::<Talk>()).await else {
        return sender.reset(CODE_DONE);
    };
    let Some(desk) = desk else {
        // The client then tries another node.
        let _ = sender.send(&Talk::NoServer, &[]).await;
        return sender.finish();
    };
    // Errors are ignored: the peer reopens a broken stream if it still needs it.
    let _ = match first {
        Talk::Message(message) => desk.hear(from, *message, sender, receiver).await,
        Talk::Propose(proposal) => {
            let answer = desk.propose(from, *proposal).await;
            let sent = sender.send(&answer, &[]).await;
            sender.finish();
            sent
        }
        Talk::Follow => desk.feed(from, sender).await,
        _ => {
            sender.reset(CODE_DONE);
            Ok(())
        }
    };
}

impl Desk {
    fn state(&self) -> Arc<State> {
        self.handle.state().borrow().clone()
    }

    /// Returns this server's Raft status, or `None` if its Raft driver is not running.
    pub(super) async fn status(&self) -> Option<Status> {
        let (reply, status) = oneshot::channel();
        self.inputs.send(Input::Status(reply)).await.ok()?;
        status.await.ok()
    }

    /// Returns whether this server would learn of new commits: its log is writable and it is in contact with a leader.
    async fn hears(&self) -> bool {
        let status = timeout(STATUS_MAX, self.status()).await;
        status.ok().flatten().is_some_and(|status| status.alive.contains(&status.leader))
    }

    /// Waits until node `id` is no longer in the Raft configuration. Returns false on timeout.
    pub(super) async fn sees_out(&self, id: NodeId, limit: Duration) -> bool {
        let is_out = async {
            while self.status().await.is_none_or(|status| status.conf.names(log_number(id))) {
                sleep(OUT_LOOK).await;
            }
        };
        timeout(limit, is_out).await.is_ok()
    }

    async fn hear(
        &self,
        from: NodeId,
        first: Message,
        mut sender: FrameSender,
        mut receiver: FrameReceiver,
    ) -> Result<(), FrameError> {
        let mut message = first;
        // A retiring server has lost its role but may still be in the Raft configuration. Any other non-server would
        // only use up resources.
        let role = self.state().membership.nodes().get(&from).map(|node| node.role);
        if role == Some(Role::Node)
            && !self.status().await.is_some_and(|status| status.conf.names(log_number(from)))
        {
            sender.reset(CODE_DONE);
            return Ok(());
        }
        loop {
            if message.from != log_number(from) || self.state().membership.gone().contains(&from) {
                sender.reset(CODE_DONE);
                return Ok(());
            }
            let is_snapshot = message.snapshot.is_some();
            if let Some(snapshot) = &mut message.snapshot {
                snapshot.state = receive_pieces(&mut receiver).await?;
            }
            if self.inputs.send(Input::Message(Box::new(message))).await.is_err() {
                sender.reset(CODE_DONE);
                return Ok(());
            }
            if is_snapshot {
                sender.send(&Talk::Taken, &[]).await?;
            }
            match receiver.recv::<Talk>().await? {
                Some((Talk::Message(next), _)) => message = *next,
                _ => {
                    sender.finish();
                    return Ok(());
                }
            }
        }
    }

    async fn propose(&self, from: NodeId, Proposal { request, command }: Proposal) -> Talk {
        if !self.state().may_propose(from, &command) {
            return Talk::Done(Err(Refused::NotAllowed));
        }
        if let Command::Membership(membership::Command::Remove { id }) = &command
            && !self.sees_out(*id, OUT_MAX).await
        {
            return Talk::NoQuorum("no other server has replaced it yet".into());
        }
        match self.handle.propose_as(request, command).await {
            Ok(reply) => Talk::Done(Ok(reply)),
            Err(ProposeError::Refused(refused)) => Talk::Done(Err(refused)),
            Err(ProposeError::NoQuorum { reason, .. }) => Talk::NoQuorum(reason),
            Err(ProposeError::TooLarge | ProposeError::Stopped(_)) => Talk::NoServer,
        }
    }

    /// Sends the whole replicated state to a subscriber, and then each newly committed entry.
    async fn feed(&self, from: NodeId, mut sender: FrameSender) -> Result<(), FrameError> {
        let known_gone = |state: &State| state.membership.gone().contains(&from);
        'anew: loop {
            let mut agreed = self.agreed.subscribe();
            let state = self.state();
            if known_gone(&state) {
                sender.reset(CODE_DONE);
                return Ok(());
            }
            let mut bytes = Vec::new();
            wire::encode_long(&*state, &mut bytes).map_err(FrameError::Message)?;
            let mut told = state.applied();
            sender.send(&Talk::State(told), &[]).await?;
            send_pieces(&mut sender, &bytes).await?;
            loop {
                let Ok(next) = timeout(SILENCE_MAX, agreed.recv()).await else {
                    if !self.hears().await {
                        // Close the stream, so that the subscriber tries another server, which may be more up to date.
                        sender.finish();
                        return Ok(());
                    }
                    if self.state().applied() > told {
                        continue 'anew;
                    }
                    continue;
                };
                match next {
                    Ok(next) if next.index <= told => {}
                    Ok(next) if next.index == told + 1 => {
                        told = next.index;
                        let proposal = next.proposal.clone().map(Box::new);
                        sender.send(&Talk::Entry(told, proposal), &[]).await?;
                    }
                    // The subscriber is too slow, or this server has installed a snapshot: send the whole state again.
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue 'anew,
                    Err(broadcast::error::RecvError::Closed) => return Ok(()),
                }
            }
        }
    }
}

/// Receives a value sent by [`send_chunks`].
pub(super) async fn receive_pieces(receiver: &mut FrameReceiver) -> Result<Vec<u8>, FrameError> {
    let mut all = Vec::new();
    loop {
        match receiver.recv::<Talk>().await? {
            Some((Talk::Piece, tail)) if all.len() + tail.len() <= LONG_BYTES_MAX => {
                all.extend_from_slice(&tail)
            }
            Some((Talk::Taken, _)) => return Ok(all),
            _ => return Err(FrameError::Torn),
        }
    }
}

/// Time to wait for a retiring server to be replaced. After that the requester retries the removal.
const OUT_MAX: Duration = Duration::from_secs(2);

const OUT_LOOK: Duration = Duration::from_millis(50);

/// Time without a new commit after which a server checks that it is still in contact with a leader.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Timeout for a status request to the Raft driver; a healthy driver replies sooner.
const STATUS_MAX: Duration = Duration::from_secs(2);

/// Timeout for the first frame on a new stream, which states the stream's purpose.
const FIRST_MAX: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests;
