//! A forwarder copies data in both directions between a program's socket or pipe and a relay connection.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;

use rustix::net::Shutdown;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_local;

use super::bypass::Bypass;
use super::line::{Heard, Line};
use super::outlet::Outlet;
use super::protocol::Frame;
use super::ticket::Ticket;
use super::{export, import, splice};
use crate::end::{End, Ending, Read};

pub(super) struct Junction {
    pub(super) end: Rc<End>,
    pub(super) outlet: Outlet,
    pub(super) ticket: Ticket,
    pub(super) role: Role,
    pub(super) state: watch::Sender<State>,
    /// The connection to which incoming data goes after the program has passed its end to another node. Locked while a
    /// message is delivered.
    pub(super) onward: Mutex<Option<Outlet>>,
    /// Whether the connection was spliced to another one. If so, a close by the program no longer closes the relay
    /// connection.
    pub(super) is_spliced: Cell<bool>,
    pub(super) bypass: Bypass,
}

#[derive(Clone, Copy)]
pub(super) struct Role {
    /// Whether this side offers shortcuts. Exactly one end of a relay connection does.
    pub(super) leads: bool,
    /// Hop count of the passed descriptor that this forwarder was created for.
    pub(super) hops: u8,
    /// Whether a program passed this end to the relay and may have kept a copy. Otherwise the relay created it.
    pub(super) is_borrowed: bool,
}

impl Role {
    pub(super) const CLIENT: Role = Role { leads: true, hops: 0, is_borrowed: false };
    pub(super) const SERVER: Role = Role { leads: false, ..Role::CLIENT };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// The program has closed its end, and all its data is queued on the relay connection.
    Closed,
    Over,
}

impl Junction {
    pub(super) fn start(end: Rc<End>, line: Line, ticket: Ticket, role: Role) {
        let (outlet, state) = (line.outlet.clone(), watch::Sender::new(State::Open));
        let junction = Rc::new(Junction {
            end,
            outlet,
            ticket,
            role,
            state,
            onward: Mutex::new(None),
            is_spliced: Cell::new(false),
            bypass: Bypass::default(),
        });
        junction.ticket.relay.ends.borrow_mut().insert(junction.end.id, Rc::downgrade(&junction));
        spawn_local(async move {
            let up = async {
                junction.up().await?;
                std::future::pending().await
            };
            let ended = tokio::select! {
                failed = up => failed,
                ended = junction.down(line) => ended,
            };
            junction.state.send_replace(State::Over);
            if let Err(error) = ended {
                junction.ticket.complain(&error);
                junction.outlet.end(Ending::Reset);
                junction.onward.lock().await.iter().for_each(|onward| onward.end(Ending::Reset));
            }
        });
    }

    async fn up(&self) -> io::Result<()> {
        let mut is_whole = false;
        while !is_whole && self.outlet.room().await {
            let read = self.end.read().await?;
            self.bypass.before_sending().await;
            is_whole = !self.send(read, &self.outlet, self.role.is_borrowed)?;
        }
        if !is_whole {
            self.end.shut(Shutdown::Read);
        } else if !self.end.is_closed() {
            self.outlet.say(Frame::HalfClose);
        }
        let ending = self.end.closed().await?;
        if is_whole {
            // Release the held data, because a program that has only shut down both directions may still be reading.
            self.end.release()?;
        }
        if !self.is_spliced.get() {
            self.outlet.end(ending);
        }
        self.state.send_replace(State::Closed);
        Ok(())
    }

    /// Forwards one message; returns false at EOF. `may_loop` means that a relay may have written the message, so its
    /// descriptors' hops are counted.
    pub(super) fn send(&self, read: Read, to: &Outlet, may_circle: bool) -> io::Result<bool> {
        let Read::Message(bytes, rights) = read else { return Ok(false) };
        self.ticket.count(bytes.len());
        to.send(bytes, export::all(rights, &self.ticket, may_circle)?);
        Ok(true)
    }

    async fn down(self: &Rc<Junction>, mut line: Line) -> io::Result<()> {
        loop {
            let Some(heard) = self.sort_out_way(line.hear().await).await else { continue };
            let onward = self.onward.lock().await;
            let is_bare = *self.state.borrow() == State::Closed;
            let flow = match &*onward {
                Some(onward) => splice::pass_on(heard, &line, onward, &self.ticket, is_bare).await,
                None => self.deliver(heard, &mut line).await?,
            };
            match flow {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(Some(ending)) => {
                    onward.iter().for_each(|onward| onward.end(ending));
                    return if ending == Ending::Clean { self.end.release() } else { Ok(()) };
                }
                ControlFlow::Break(None) => break,
            }
        }
        // Drop the receiving side now, so that the sender fails immediately and not after all remaining outbound data.
        drop(line);
        // This cannot fail, because the forwarder owns the sender.
        let _ = self.state.subscribe().wait_for(|state| *state != State::Open).await;
        Ok(())
    }

    /// Delivers one received item to the program. Breaks with the way the connection closed, or with `None` if the
    /// program has closed its end.
    async fn deliver(&self, heard: Heard, line: &mut Line) -> io::Result<ControlFlow<Option<Ending>>> {
        match heard {
            Heard::Message(bytes, rights) => {
                let rights = import::all(rights, &self.ticket).await?;
                if self.end.write(&bytes, rights, Some(self.ticket.worker.credentials)).await? {
                    line.delivered();
                    self.ticket.count(bytes.len());
                } else if self.end.is_closed() {
                    return Ok(ControlFlow::Break(None));
                } else if self.outlet.ledger().is_first_loss() {
                    self.outlet.say(Frame::StopReading);
                }
            }
            Heard::Word(Frame::Route(route)) => line.reroute(&self.ticket, route, self.role.leads).await,
            Heard::Word(Frame::HalfClose) => self.end.shut(Shutdown::Write),
            Heard::Word(_) => self.end.shut(Shutdown::Read),
            Heard::End(ending) => return Ok(ControlFlow::Break(Some(ending))),
        }
        Ok(ControlFlow::Continue(()))
    }
}
