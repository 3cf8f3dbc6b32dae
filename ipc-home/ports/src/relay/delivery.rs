//! Bookkeeping for one end of a relay connection: whether every message was delivered, and which stream is in use. A
//! pure state machine.

use std::collections::VecDeque;

use transport::NodeId;

use super::protocol::{Frame, Route, ShortcutToken};
use crate::end::CloseKind;

#[derive(Debug, Default)]
pub(super) struct DeliveryState {
    sent: u64,
    /// Number of messages received, in the other end's numbering.
    received: u64,
    /// Number of messages received but not yet delivered.
    undelivered: u64,
    offered_token: Option<ShortcutToken>,
    /// Tokens of accepted shortcut offers whose senders still use the old stream.
    accepted_tokens: VecDeque<ShortcutToken>,
}

/// The action that a routing frame requires from this end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RouteAction {
    /// The peer accepted this end's offer: send this frame, then switch both directions to the new stream.
    OfferAccepted(Route),
    /// Switch reading to the stream of the oldest accepted offer.
    SwitchReceiver,
    Duplicate,
    /// The frame is not handled here: pass it to the owner of the connection.
    PassThrough,
}

impl DeliveryState {
    pub(super) fn record_sent(&mut self) {
        self.sent += 1;
    }

    pub(super) fn record_received(&mut self) {
        self.received = self.received.wrapping_add(1);
        self.undelivered += 1;
    }

    pub(super) fn record_delivered(&mut self) {
        self.undelivered -= 1;
    }

    pub(super) fn is_first_undelivered(&self) -> bool {
        self.undelivered == 1
    }

    /// Returns the final frame for a closed end. A reset has none.
    pub(super) fn close_frame(&self, ending: CloseKind) -> Option<Frame> {
        (ending == CloseKind::Clean && self.undelivered == 0)
            .then_some(Frame::Close { received: self.received })
    }

    /// Returns how the peer's close ends the connection: with a reset if a message crossed the close and was lost, so
    /// that its sender finds out.
    pub(super) fn on_peer_close(&self, received: u64) -> CloseKind {
        if received == self.sent { CloseKind::Clean } else { CloseKind::Reset }
    }

    /// Returns a shortcut offer. An unanswered offer is repeated with the same token, because the peer may just be
    /// slow.
    pub(super) fn offer(&mut self, node: NodeId, new_token: impl FnOnce() -> ShortcutToken) -> Route {
        Route::Offer { node, token: *self.offered_token.get_or_insert_with(new_token), sent: self.sent }
    }

    /// Accepts the offer that was just received. Returns the last frame for the old stream.
    pub(super) fn accept_offer(&mut self, token: ShortcutToken, sent: u64) -> Route {
        self.received = sent;
        self.accepted_tokens.push_back(token);
        Route::Moved { token, sent: self.sent }
    }

    pub(super) fn is_reply_to_own_offer(&self, route: Route) -> bool {
        matches!(route, Route::Moved { token, .. } if self.offered_token == Some(token))
    }

    pub(super) fn on_route(&mut self, route: Route) -> RouteAction {
        match route {
            Route::Moved { token, sent } if self.is_reply_to_own_offer(route) => {
                (self.offered_token, self.received) = (None, sent);
                RouteAction::OfferAccepted(Route::Moved { token, sent: self.sent })
            }
            Route::Moved { token, .. } if self.accepted_tokens.front() == Some(&token) => {
                self.accepted_tokens.pop_front();
                RouteAction::SwitchReceiver
            }
            Route::Offer { token, .. } if self.accepted_tokens.contains(&token) => RouteAction::Duplicate,
            _ => RouteAction::PassThrough,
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
    fn message_counts_are_resynchronized_by_a_shortcut() {
        let (mut leader, mut follower, mut former_peer) =
            (DeliveryState::default(), DeliveryState::default(), DeliveryState::default());
        transfer_one(&mut leader, &mut former_peer);
        transfer_one(&mut former_peer, &mut leader);
        let offer = leader.offer(NodeId([1; 32]), || [1; 16]);
        let repeated_offer = leader.offer(NodeId([1; 32]), || [2; 16]);
        assert_eq!(former_peer.on_route(offer), RouteAction::PassThrough);
        let Route::Offer { token, sent, .. } = offer else { panic!("{offer:?}") };
        let moved = follower.accept_offer(token, sent);
        assert_eq!(follower.on_route(repeated_offer), RouteAction::Duplicate);
        transfer_one(&mut leader, &mut follower);
        assert_eq!(close_kind(&follower, &leader), CloseKind::Clean);
        let RouteAction::OfferAccepted(reply) = leader.on_route(moved) else {
            panic!("the offer was not accepted")
        };
        assert_eq!(follower.on_route(reply), RouteAction::SwitchReceiver);
        transfer_one(&mut follower, &mut leader);
        assert_eq!(close_kind(&leader, &follower), CloseKind::Clean);
    }
}
