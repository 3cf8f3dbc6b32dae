//! Bookkeeping for one end of a relay connection: whether every message was delivered, and which stream is in use. A
//! pure state machine.

use std::collections::VecDeque;

use transport::NodeId;

use super::protocol::{Frame, Route, Token};
use crate::end::Ending;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    sent: u64,
    /// Number of messages received, in the other end's numbering.
    received: u64,
    /// Number of messages received but not yet delivered.
    undelivered: u64,
    offered: Option<Token>,
    /// Tokens of accepted shortcut offers whose senders still use the old stream.
    followed: VecDeque<Token>,
}

/// The action that a routing frame requires from this end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// The peer accepted this end's offer: send this frame, then switch both directions to the new stream.
    Taken(Route),
    /// Switch reading to the stream of the oldest accepted offer.
    Arrived,
    Repeated,
    /// The frame is not handled here: pass it to the owner of the connection.
    Foreign,
}

impl Ledger {
    pub(super) fn send(&mut self) {
        self.sent += 1;
    }

    pub(super) fn receive(&mut self) {
        self.received = self.received.wrapping_add(1);
        self.undelivered += 1;
    }

    pub(super) fn deliver(&mut self) {
        self.undelivered -= 1;
    }

    pub(super) fn is_first_loss(&self) -> bool {
        self.undelivered == 1
    }

    /// Returns the final frame for a closed end. A reset has none.
    pub(super) fn close(&self, ending: Ending) -> Option<Frame> {
        (ending == Ending::Clean && self.undelivered == 0).then_some(Frame::Close { received: self.received })
    }

    /// Returns how the peer's close ends the connection: with a reset if a message crossed the close and was lost, so
    /// that its sender finds out.
    pub(super) fn closed(&self, received: u64) -> Ending {
        if received == self.sent { Ending::Clean } else { Ending::Reset }
    }

    /// Returns a shortcut offer. An unanswered offer is repeated with the same token, because the peer may just be
    /// slow.
    pub(super) fn offer(&mut self, node: NodeId, fresh: impl FnOnce() -> Token) -> Route {
        Route::Offer { node, token: *self.offered.get_or_insert_with(fresh), sent: self.sent }
    }

    /// Accepts the offer that was just received. Returns the last frame for the old stream.
    pub(super) fn follow(&mut self, token: Token, sent: u64) -> Route {
        self.received = sent;
        self.followed.push_back(token);
        Route::Moved { token, sent: self.sent }
    }

    pub(super) fn has_offered(&self, route: Route) -> bool {
        matches!(route, Route::Moved { token, .. } if self.offered == Some(token))
    }

    pub(super) fn hear(&mut self, route: Route) -> Turn {
        match route {
            Route::Moved { token, sent } if self.has_offered(route) => {
                (self.offered, self.received) = (None, sent);
                Turn::Taken(Route::Moved { token, sent: self.sent })
            }
            Route::Moved { token, .. } if self.followed.front() == Some(&token) => {
                self.followed.pop_front();
                Turn::Arrived
            }
            Route::Offer { token, .. } if self.followed.contains(&token) => Turn::Repeated,
            _ => Turn::Foreign,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(from: &mut Ledger, to: &mut Ledger) {
        from.send();
        to.receive();
        to.deliver();
    }

    /// Returns the kind of close that `other` sees when `one` closes.
    fn ending(one: &Ledger, other: &Ledger) -> Ending {
        match one.close(Ending::Clean) {
            Some(Frame::Close { received }) => other.closed(received),
            _ => Ending::Reset,
        }
    }

    #[test]
    fn a_close_is_clean_only_when_every_message_was_delivered() {
        let (mut client, mut server) = (Ledger::default(), Ledger::default());
        client.send();
        assert_eq!(ending(&server, &client), Ending::Reset);
        server.receive();
        assert_eq!(ending(&server, &client), Ending::Reset);
        server.deliver();
        assert_eq!(ending(&server, &client), Ending::Clean);
    }

    #[test]
    fn ends_that_have_counted_with_others_agree_after_a_shortcut() {
        let (mut leader, mut follower, mut former) =
            (Ledger::default(), Ledger::default(), Ledger::default());
        pass(&mut leader, &mut former);
        pass(&mut former, &mut leader);
        let offer = leader.offer(NodeId([1; 32]), || [1; 16]);
        let again = leader.offer(NodeId([1; 32]), || [2; 16]);
        assert_eq!(former.hear(offer), Turn::Foreign);
        let Route::Offer { token, sent, .. } = offer else { panic!("{offer:?}") };
        let moved = follower.follow(token, sent);
        assert_eq!(follower.hear(again), Turn::Repeated);
        pass(&mut leader, &mut follower);
        assert_eq!(ending(&follower, &leader), Ending::Clean);
        let Turn::Taken(answer) = leader.hear(moved) else { panic!("the offer was not accepted") };
        assert_eq!(follower.hear(answer), Turn::Arrived);
        pass(&mut follower, &mut leader);
        assert_eq!(ending(&leader, &follower), Ending::Clean);
    }
}
