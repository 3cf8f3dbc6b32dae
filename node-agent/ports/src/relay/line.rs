//! A relay connection carries one connection of programs between two relays. A shortcut can move it to another QUIC
//! stream.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use homing_port::RIGHTS_MAX;
use rustix::rand::{GetRandomFlags, getrandom};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::ledger::Turn;
use super::link::{Receiving, Stream};
use super::outlet::Outlet;
use super::protocol::{Frame, Opening, Right, Route, Token};
use super::ticket::Ticket;
use crate::end::Ending;

/// One end of a relay connection. Dropping it makes the other relay's next send fail.
pub(super) struct Line {
    pub(super) outlet: Outlet,
    inlet: Receiving,
    /// Receives the stream of the relay that accepts this end's offer, with the time that it may lag behind the
    /// acceptance.
    offered: Option<(oneshot::Receiver<Stream>, Duration)>,
    /// Receiving streams of the offers that this end has accepted.
    followed: VecDeque<Receiving>,
}

pub(super) enum Heard {
    /// A data message with its passed descriptors. Call [`RelayConnection::mark_delivered`] after delivering it.
    Message(Bytes, Vec<(Right, Line)>),
    Word(Frame),
    End(Ending),
}

impl Line {
    pub(super) fn new((sending, inlet): Stream) -> Line {
        Line { outlet: Outlet::new(sending), inlet, offered: None, followed: VecDeque::new() }
    }

    /// Returns the name of the node at the other end.
    pub(super) fn node(&self) -> &str {
        &self.inlet.link.node.name
    }

    /// Receives the next item. Not cancel-safe: a cancelled call leaves the connection unusable.
    pub(super) async fn hear(&mut self) -> Heard {
        self.next().await.unwrap_or(Heard::End(Ending::Reset))
    }

    pub(super) fn delivered(&self) {
        self.outlet.ledger().deliver();
    }

    async fn next(&mut self) -> Option<Heard> {
        while !self.outlet.is_flooded() {
            let route = match self.inlet.frames.recv().await.ok()?? {
                (Frame::Message(named), _) if named.len() > RIGHTS_MAX => return None,
                (Frame::Message(named), bytes) => {
                    self.outlet.ledger().receive();
                    let mut rights = Vec::new();
                    for (number, right) in named {
                        rights.push((right, Line::new(self.inlet.claim(number).await?)));
                    }
                    return Some(Heard::Message(bytes, rights));
                }
                (Frame::Close { received }, _) => {
                    return Some(Heard::End(self.outlet.ledger().closed(received)));
                }
                (Frame::Route(route), _) => route,
                (word, _) => return Some(Heard::Word(word)),
            };
            // Wait for the new stream first: computing the reply's message count and switching streams must be one
            // atomic step.
            let is_ours = self.outlet.ledger().has_offered(route);
            let taker = match self.offered.take_if(|_| is_ours) {
                Some((stream, patience)) => Some(timeout(patience, stream).await.ok()?.ok()?),
                None => None,
            };
            let turn = self.outlet.ledger().hear(route);
            match turn {
                Turn::Taken(last) => {
                    let (sending, inlet) = taker?;
                    self.outlet.switch(last, sending);
                    self.inlet = inlet;
                }
                Turn::Arrived => self.inlet = self.followed.pop_front()?,
                Turn::Repeated => {}
                Turn::Foreign => return Some(Heard::Word(Frame::Route(route))),
            }
        }
        None
    }

    /// Performs this end's part in replacing a detour by a shortcut. The detour stays if the two ends cannot reach each
    /// other.
    pub(super) async fn reroute(&mut self, ticket: &Ticket, route: Route, leads: bool) {
        let relay = &ticket.relay;
        match route {
            Route::Detour if leads => {
                let mut token = Token::default();
                if getrandom(&mut token, GetRandomFlags::empty()).is_err() {
                    return;
                }
                let offer = self.outlet.ledger().offer(relay.settings.node_id, || {
                    let (sender, receiver) = oneshot::channel();
                    relay.offers.borrow_mut().insert(token, sender);
                    self.offered = Some((receiver, relay.settings.lease));
                    token
                });
                self.outlet.say(Frame::Route(offer));
            }
            Route::Offer { node, token, sent } if !leads && self.followed.len() < FOLLOWED_MAX => {
                if let Ok((sending, inlet)) = relay.open(node, ticket.uid(), Opening::Shortcut(token)).await {
                    let last = self.outlet.ledger().follow(token, sent);
                    self.outlet.switch(last, sending);
                    self.followed.push_back(inlet);
                }
            }
            _ => {}
        }
    }
}

const FOLLOWED_MAX: usize = 16;
