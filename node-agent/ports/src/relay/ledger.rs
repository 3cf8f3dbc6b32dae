//! What one end of a line knows: whether every message has arrived, and which way they take. No socket, no clock.

use std::collections::VecDeque;

use transport::NodeId;

use super::protocol::{Frame, Route, Token};
use crate::end::Ending;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    sent: u64,
    /// As the other end counts them.
    received: u64,
    /// Received, and not given to anybody.
    undelivered: u64,
    offered: Option<Token>,
    /// Offers that were taken, and whose makers still send the old way.
    followed: VecDeque<Token>,
}

/// What a frame about the route asks of this end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn {
    /// Our offer was taken: say this, then send and read the new way.
    Taken(Route),
    /// Read the way of the oldest offer that we have followed.
    Arrived,
    Repeated,
    /// It is for whoever is at the end.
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

    /// The last frame of an end that is over; a reset has none.
    pub(super) fn close(&self, ending: Ending) -> Option<Frame> {
        (ending == Ending::Clean && self.undelivered == 0).then_some(Frame::Close { received: self.received })
    }

    /// A message that has crossed the other end's close is lost, and its sender must hear of that.
    pub(super) fn closed(&self, received: u64) -> Ending {
        if received == self.sent { Ending::Clean } else { Ending::Reset }
    }

    /// An offer that was not taken is made again with its token: it may only be slow.
    pub(super) fn offer(&mut self, node: NodeId, fresh: impl FnOnce() -> Token) -> Route {
        Route::Offer { node, token: *self.offered.get_or_insert_with(fresh), sent: self.sent }
    }

    /// Takes the offer that was just read; returns the last frame for the old way.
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

    /// What `other` hears when `one` closes.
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
        let Turn::Taken(answer) = leader.hear(moved) else { panic!("it was not taken") };
        assert_eq!(follower.hear(answer), Turn::Arrived);
        pass(&mut follower, &mut leader);
        assert_eq!(ending(&leader, &follower), Ending::Clean);
    }
}
