//! A line: one connection of programs between two relays, on whichever stream it runs at the moment.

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

/// Dropped, it makes the other relay's next send fail.
pub(super) struct Line {
    pub(super) outlet: Outlet,
    inlet: Receiving,
    /// The stream of whoever takes our offer, and how long it may take behind his word.
    offered: Option<(oneshot::Receiver<Stream>, Duration)>,
    /// Those of the offers that we have taken.
    followed: VecDeque<Receiving>,
}

pub(super) enum Heard {
    /// To be followed by [`Line::delivered`].
    Message(Bytes, Vec<(Right, Line)>),
    Word(Frame),
    End(Ending),
}

impl Line {
    pub(super) fn new((sending, inlet): Stream) -> Line {
        Line { outlet: Outlet::new(sending), inlet, offered: None, followed: VecDeque::new() }
    }

    /// The node that it comes from.
    pub(super) fn node(&self) -> &str {
        &self.inlet.link.node.name
    }

    /// Cancelled, it leaves the line of no use.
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
            // The count that the answer has and the change of the way must be one step.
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

    /// Does the part of an end in taking a detour out. Where the two cannot reach each other, it stays.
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
