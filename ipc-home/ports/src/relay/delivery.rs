//! Bookkeeping for one side of a relay connection: whether every message was delivered, and which QUIC stream is in use
//! while the connection is rerouted. A pure state machine.

use std::collections::VecDeque;

use transport::NodeId;

use super::protocol::{Frame, RerouteMessage, RerouteToken};
use crate::local_fd::CloseKind;

#[derive(Debug, Default)]
pub(super) struct DeliveryState {
    sent_messages: u64,
    /// Number of messages received from the other relay. A reroute sets it to the number that the new peer has sent.
    received_messages: u64,
    /// Number of messages received from the other relay but not yet written to the program.
    undelivered_messages: u64,
    /// Token of this side's unanswered offer to reroute the connection.
    offered_reroute: Option<RerouteToken>,
    /// Tokens of the reroute offers that this side has accepted, and whose senders still use the old stream.
    accepted_reroutes: VecDeque<RerouteToken>,
}

/// What a relay must do after it has received a [`RerouteMessage`] message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RerouteAction {
    /// The other relay has accepted this side's reroute offer: send this message, then switch both directions to the
    /// new stream.
    OfferAccepted(RerouteMessage),
    /// The other relay has stopped sending on the old stream: continue reading on the new stream of the oldest reroute
    /// offer that this side has accepted.
    ReadNewStream,
    /// The message repeats a reroute offer that was already accepted: ignore it.
    Ignore,
    /// The message does not complete a reroute: return it to the caller that reads the connection.
    PassToReader,
}

impl DeliveryState {
    pub(super) fn record_sent(&mut self) {
        self.sent_messages += 1;
    }

    pub(super) fn record_received(&mut self) {
        self.received_messages = self.received_messages.wrapping_add(1);
        self.undelivered_messages += 1;
    }

    pub(super) fn record_delivered(&mut self) {
        self.undelivered_messages -= 1;
    }

    pub(super) fn has_one_undelivered(&self) -> bool {
        self.undelivered_messages == 1
    }

    /// Returns the `Close` frame to send after the program has closed its socket, or `None` if the connection must be
    /// reset.
    pub(super) fn close_frame(&self, close_kind: CloseKind) -> Option<Frame> {
        (close_kind == CloseKind::Clean && self.undelivered_messages == 0)
            .then_some(Frame::Close { received: self.received_messages })
    }

    /// Decides whether the other relay's close is clean or a reset, given that it delivered `received` messages to its
    /// program. It is a reset if a message was still in flight, so that the sender learns of the loss.
    pub(super) fn on_peer_close(&self, received: u64) -> CloseKind {
        if received == self.sent_messages { CloseKind::Clean } else { CloseKind::Reset }
    }

    /// Returns an offer to reroute the connection straight to `node`, which is this node. An unanswered offer is
    /// repeated with the same token, because the other relay may just be slow.
    pub(super) fn offer_reroute(
        &mut self,
        node: NodeId,
        new_token: impl FnOnce() -> RerouteToken,
    ) -> RerouteMessage {
        let token = *self.offered_reroute.get_or_insert_with(new_token);
        RerouteMessage::Offer { node, token, sent: self.sent_messages }
    }

    /// Accepts the reroute offer that was just received. Returns the last message for the old stream.
    pub(super) fn accept_reroute(&mut self, token: RerouteToken, sent: u64) -> RerouteMessage {
        self.received_messages = sent;
        self.accepted_reroutes.push_back(token);
        RerouteMessage::Switched { token, sent: self.sent_messages }
    }

    pub(super) fn is_reply_to_own_offer(&self, route: RerouteMessage) -> bool {
        matches!(route, RerouteMessage::Switched { token, .. } if self.offered_reroute == Some(token))
    }

    pub(super) fn on_reroute_message(&mut self, route: RerouteMessage) -> RerouteAction {
        match route {
            RerouteMessage::Switched { token, sent } if self.is_reply_to_own_offer(route) => {
                (self.offered_reroute, self.received_messages) = (None, sent);
                RerouteAction::OfferAccepted(RerouteMessage::Switched { token, sent: self.sent_messages })
            }
            RerouteMessage::Switched { token, .. } if self.accepted_reroutes.front() == Some(&token) => {
                self.accepted_reroutes.pop_front();
                RerouteAction::ReadNewStream
            }
            RerouteMessage::Offer { token, .. } if self.accepted_reroutes.contains(&token) => {
                RerouteAction::Ignore
            }
            _ => RerouteAction::PassToReader,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transfer_one(from: &mut DeliveryState, to: &mut DeliveryState) {
        from.record_sent();
        to.record_received();
        to.record_delivered();
    }

    /// Returns the kind of close that `other` sees when `one` closes.
    fn close_kind(one: &DeliveryState, other: &DeliveryState) -> CloseKind {
        match one.close_frame(CloseKind::Clean) {
            Some(Frame::Close { received }) => other.on_peer_close(received),
            _ => CloseKind::Reset,
        }
    }

    #[test]
    fn a_close_is_clean_only_when_every_message_was_delivered() {
        let (mut client, mut server) = (DeliveryState::default(), DeliveryState::default());
        client.record_sent();
        assert_eq!(close_kind(&server, &client), CloseKind::Reset);
        server.record_received();
        assert_eq!(close_kind(&server, &client), CloseKind::Reset);
        server.record_delivered();
        assert_eq!(close_kind(&server, &client), CloseKind::Clean);
    }

    #[test]
    fn message_counts_are_resynchronized_by_a_reroute() {
        let (mut leader, mut follower, mut former_peer) =
            (DeliveryState::default(), DeliveryState::default(), DeliveryState::default());
        transfer_one(&mut leader, &mut former_peer);
        transfer_one(&mut former_peer, &mut leader);
        let offer = leader.offer_reroute(NodeId([1; 32]), || [1; 16]);
        let repeated_offer = leader.offer_reroute(NodeId([1; 32]), || [2; 16]);
        assert_eq!(former_peer.on_reroute_message(offer), RerouteAction::PassToReader);
        let RerouteMessage::Offer { token, sent, .. } = offer else { panic!("{offer:?}") };
        let moved = follower.accept_reroute(token, sent);
        assert_eq!(follower.on_reroute_message(repeated_offer), RerouteAction::Ignore);
        transfer_one(&mut leader, &mut follower);
        assert_eq!(close_kind(&follower, &leader), CloseKind::Clean);
        let RerouteAction::OfferAccepted(reply) = leader.on_reroute_message(moved) else {
            panic!("the offer was not accepted")
        };
        assert_eq!(follower.on_reroute_message(reply), RerouteAction::ReadNewStream);
        transfer_one(&mut follower, &mut leader);
        assert_eq!(close_kind(&leader, &follower), CloseKind::Clean);
    }
}
