//! A relay connection carries one connection of programs between two relays. [Rerouting](Route) can move it to another
//! QUIC stream.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use homing_port::RIGHTS_MAX;
use rustix::rand::{GetRandomFlags, getrandom};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::context::ConnContext;
use super::delivery::RerouteAction;
use super::link::{RecvHalf, Stream};
use super::protocol::{Frame, PassedFd, RerouteMessage, RerouteToken, StreamHeader};
use super::send_queue::SendQueue;
use crate::local_fd::CloseKind;

/// This relay's side of a relay connection. Dropping it makes the other relay's next send fail.
pub(super) struct RelayConnection {
    pub(super) send_queue: SendQueue,
    recv_stream: RecvHalf,
    /// While this side's reroute offer is unanswered: the channel on which the new stream arrives, and how long to wait
    /// for it.
    reroute_offer: Option<(oneshot::Receiver<Stream>, Duration)>,
    /// The new streams of the reroute offers that this side has accepted but does not read yet.
    reroute_streams: VecDeque<RecvHalf>,
}

/// An item received on a relay connection.
pub(super) enum Incoming {
    /// A data message with its passed descriptors. Call [`RelayConnection::mark_delivered`] after delivering it.
    Message(Bytes, Vec<(PassedFd, RelayConnection)>),
    Control(Frame),
    Closed(CloseKind),
}

impl RelayConnection {
    pub(super) fn new((sending, recv_stream): Stream) -> RelayConnection {
        let send_queue = SendQueue::new(sending);
        RelayConnection { send_queue, recv_stream, reroute_offer: None, reroute_streams: VecDeque::new() }
    }

    /// Returns the name of the other relay's node.
    pub(super) fn peer_name(&self) -> &str {
        &self.recv_stream.link.peer.name
    }

    /// Receives the next message, control frame or close from the other relay. Not cancel-safe: a cancelled call leaves
    /// the connection unusable.
    pub(super) async fn recv(&mut self) -> Incoming {
        self.recv_unless_reset().await.unwrap_or(Incoming::Closed(CloseKind::Reset))
    }

    pub(super) fn mark_delivered(&self) {
        self.send_queue.delivery_state().record_delivered();
    }

    async fn recv_unless_reset(&mut self) -> Option<Incoming> {
        while !self.send_queue.is_over_limit() {
            let route = match self.recv_stream.frame_receiver.recv().await.ok()?? {
                (Frame::Message(announced_fds), _) if announced_fds.len() > RIGHTS_MAX => return None,
                (Frame::Message(announced_fds), bytes) => {
                    self.send_queue.delivery_state().record_received();
                    let mut fds = Vec::new();
                    for (number, passed_fd) in announced_fds {
                        let stream = self.recv_stream.take_fd_stream(number).await?;
                        fds.push((passed_fd, RelayConnection::new(stream)));
                    }
                    return Some(Incoming::Message(bytes, fds));
                }
                (Frame::Close { received }, _) => {
                    return Some(Incoming::Closed(self.send_queue.delivery_state().on_peer_close(received)));
                }
                (Frame::Route(route), _) => route,
                (frame, _) => return Some(Incoming::Control(frame)),
            };
            // Wait for the new stream first: computing the reply's message count and switching streams must be one
            // atomic step.
            let is_own_offer = self.send_queue.delivery_state().is_reply_to_own_offer(route);
            let new_stream = match self.reroute_offer.take_if(|_| is_own_offer) {
                Some((stream, max_wait)) => Some(timeout(max_wait, stream).await.ok()?.ok()?),
                None => None,
            };
            let action = self.send_queue.delivery_state().on_reroute_message(route);
            match action {
                RerouteAction::OfferAccepted(last) => {
                    let (sending, recv_stream) = new_stream?;
                    self.send_queue.switch_stream(last, sending);
                    self.recv_stream = recv_stream;
                }
                RerouteAction::ReadNewStream => self.recv_stream = self.reroute_streams.pop_front()?,
                RerouteAction::Ignore => {}
                RerouteAction::PassToReader => return Some(Incoming::Control(Frame::Route(route))),
            }
        }
        None
    }

    /// Makes or accepts an offer to move the connection to a stream that bypasses nodes that only forward it. Nothing
    /// changes if that fails.
    pub(super) async fn reroute(
        &mut self,
        context: &ConnContext,
        route: RerouteMessage,
        offers_reroute: bool,
    ) {
        let relay = &context.relay;
        match route {
            RerouteMessage::Detour if offers_reroute => {
                let mut token = RerouteToken::default();
                if getrandom(&mut token, GetRandomFlags::empty()).is_err() {
                    return;
                }
                let offer = self.send_queue.delivery_state().offer_reroute(relay.settings.node_id, || {
                    let (sender, receiver) = oneshot::channel();
                    relay.reroute_offers.borrow_mut().insert(token, sender);
                    self.reroute_offer = Some((receiver, relay.settings.lease));
                    token
                });
                self.send_queue.send_control(Frame::Route(offer));
            }
            RerouteMessage::Offer { node, token, sent }
                if !offers_reroute && self.reroute_streams.len() < PENDING_REROUTES_MAX =>
            {
                if let Ok((sending, recv_stream)) =
                    relay.open_stream(node, context.client_uid(), StreamHeader::Reroute(token)).await
                {
                    let last = self.send_queue.delivery_state().accept_reroute(token, sent);
                    self.send_queue.switch_stream(last, sending);
                    self.reroute_streams.push_back(recv_stream);
                }
            }
            _ => {}
        }
    }
}

const PENDING_REROUTES_MAX: usize = 16;
