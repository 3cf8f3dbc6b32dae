//! The hands of [`ipc_home::ways`] at a guest: connections to other guest wardens, and a timer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

use std::time::{Duration, Instant};

use bytes::Bytes;
use ipc_home::ways::protocol::{Note, Report, WayId};
use ipc_home::ways::{Output, Ways};
use migration::sys::seccomp::{self, Notification};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep_until;
use transport::KeyHash;
use transport::channel::Channel;
use transport::endpoint::{CODE_DONE, Connection, Options, Peer, Profile, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};

use super::{Event, GuestWarden};
use crate::backlog::Backlog;
use crate::common::for_calls;
use crate::handoff::ToHome;
use crate::streams::{Frame, Outbox, read};

pub(super) enum WayEvent {
    Due,
    Met(KeyHash, Box<Meeting>),
    /// By the connection of this number; `None` at its end.
    Heard(KeyHash, u64, Option<Frame<Vec<Note>>>),
}

type Meeting = (Connection, FrameSender, FrameReceiver);

/// The guest wardens at the other ends.
#[derive(Default)]
pub(super) struct Partners {
    links: HashMap<KeyHash, Link>,
    connections: u64,
    /// By the agent, for the traffic with them.
    pub(super) asked_at: Option<Instant>,
    /// While there is a link, with the task that accepts.
    endpoint: Option<(Rc<WardenEndpoint>, JoinSet<()>)>,
    timer: JoinSet<()>,
    /// When it ends.
    due: Option<Instant>,
}

enum Link {
    Wanted { _dialling: JoinSet<()> },
    Made { number: u64, connection: Connection, outbox: Outbox<Vec<Note>> },
}

impl Partners {
    fn hang_up(&mut self, key: KeyHash) {
        if let Some(Link::Made { connection, .. }) = self.links.remove(&key) {
            connection.close(CODE_DONE, "no way is left");
        }
        self.endpoint.iter().for_each(|(endpoint, _)| endpoint.disallow(key));
        self.endpoint.take_if(|_| self.links.is_empty());
    }
}

impl GuestWarden {
    /// Takes in a call, and those that follow it at once while ways answer them: what they write leaves in one frame.
    pub(super) fn answer_calls(&mut self, first: Notification) {
        if let Some(guest) = self.guest() {
            guest.notified(first);
        }
        self.follow_answers();
    }

    fn follow_answers(&mut self) {
        let (Some(guest), began) = (self.guest(), Instant::now()) else { return };
        loop {
            let now = Instant::now();
            guest.proceed(now);
            let answered =
                guest.take_answered().filter(|_| now - began < BURST_MAX && !guest.ways().is_urgent());
            let Some(next) = answered.and_then(|listener| next_call(&listener)) else { return };
            guest.notified(next);
        }
    }

    pub(super) fn on_way(&mut self, event: WayEvent) {
        match event {
            WayEvent::Due => self.partners.due = None,
            WayEvent::Met(key, meeting) => self.met(key, *meeting),
            WayEvent::Heard(key, by, frame) => {
                let counts =
                    matches!(self.partners.links.get(&key), Some(Link::Made { number, .. }) if *number == by);
                let Some(guest) = self.guest().filter(|_| counts) else { return };
                match frame {
                    Some((notes, tail, _load)) => guest.ways().received(key, &notes, &tail),
                    None => guest.ways().lost(key),
                }
                self.follow_answers();
            }
        }
    }

    /// Does all that the ways have for this warden.
    pub(super) fn tend_ways(&mut self) {
        let Some(guest) = self.guest() else { return };
        let due = guest.proceed(Instant::now());
        guest.take_answered();
        for output in guest.ways().outputs() {
            match output {
                Output::Report(way, report) => self.control.send(ToHome::Way(way, report), Bytes::new()),
                Output::Listen(way, key) => self.listen_for(way, key),
                Output::Dial(key, addr) => self.dial(key, addr),
                Output::Send(key, notes, tail) => {
                    if let Some(Link::Made { outbox, .. }) = self.partners.links.get(&key) {
                        outbox.send(notes, tail.into());
                    }
                }
                Output::HangUp(key) => self.partners.hang_up(key),
            }
        }
        if let Some(due) = due.filter(|due| self.partners.due.is_none_or(|set| *due < set)) {
            self.partners.due = Some(due);
            let events = self.events.clone();
            self.partners.timer = JoinSet::new();
            self.partners.timer.spawn_local(async move {
                sleep_until(due.into()).await;
                drop(events.send(Event::Way(WayEvent::Due)));
            });
        }
    }

    /// One of its own: the endpoint for calls takes whatever comes from a new address for home's. Without it the way is never opened.
    fn endpoint_for_ways(&mut self) -> Option<Rc<WardenEndpoint>> {
        if self.partners.endpoint.is_none() {
            let options = Options { profile: Profile::Bulk, ..for_calls(SILENCE_MAX) };
            // These ports count towards no user's share, so they may take only the last fifth of a large range.
            let (all, last) = (&self.settings.ports, *self.settings.ports.end());
            let first = all.clone().nth_back((all.len() / 5).max(UDP_PORTS_MIN) - 1).unwrap_or(*all.start());
            let bound = WardenEndpoint::bind_with(&self.key, self.settings.ip, first..=last, options);
            let endpoint = Rc::new(bound.inspect_err(|error| tracing::debug!(%error, "no direct way")).ok()?);
            let (mut accepting, at, events) = (JoinSet::new(), Rc::clone(&endpoint), self.events.clone());
            accepting.spawn_local(async move {
                while let Some(connection) = at.accept().await {
                    let events = events.clone();
                    spawn_local(async move {
                        if let Peer::Warden(key) = *connection.peer()
                            && let Ok((sender, receiver)) = connection.open(Channel::Calls).await
                        {
                            drop(events.send(Event::Way(WayEvent::Met(
                                key,
                                Box::new((connection, sender, receiver)),
                            ))));
                        }
                    });
                }
            });
            self.partners.endpoint = Some((endpoint, accepting));
        }
        self.partners.endpoint.as_ref().map(|(endpoint, _)| Rc::clone(endpoint))
    }

    fn listen_for(&mut self, way: WayId, key: KeyHash) {
        let Some(endpoint) = self.endpoint_for_ways() else { return };
        endpoint.allow(key);
        self.partners.links.entry(key).or_insert(Link::Wanted { _dialling: JoinSet::new() });
        self.control.send(ToHome::Way(way, Report::Listens(endpoint.local_addr().port())), Bytes::new());
    }

    fn dial(&mut self, key: KeyHash, addr: SocketAddr) {
        let Some(endpoint) = self.endpoint_for_ways().filter(|_| !self.partners.links.contains_key(&key))
        else {
            return;
        };
        let (mut dialling, events) = (JoinSet::new(), self.events.clone());
        dialling.spawn_local(async move {
            // The other side opens the stream: only that tells that it has taken our key.
            if let Ok(connection) = endpoint.connect(addr, key).await
                && let Some((_, sender, receiver)) = connection.accept().await
            {
                drop(events.send(Event::Way(WayEvent::Met(key, Box::new((connection, sender, receiver))))));
            }
        });
        self.partners.links.insert(key, Link::Wanted { _dialling: dialling });
    }

    fn met(&mut self, key: KeyHash, (connection, sender, receiver): Meeting) {
        let Some(link @ Link::Wanted { .. }) = self.partners.links.get_mut(&key) else {
            return connection.close(CODE_DONE, "no way is wanted");
        };
        self.partners.connections += 1;
        let (number, events, backlog) =
            (self.partners.connections, self.events.clone(), Backlog::of(&connection));
        backlog.limit(Ways::MAX);
        // Counted apart: two that write much to each other would both stop reading.
        read(receiver, backlog.stream(), move |frame| {
            drop(events.send(Event::Way(WayEvent::Heard(key, number, frame))))
        });
        *link = Link::Made { number, connection, outbox: Outbox::new(sender, backlog.stream()) };
        self.guest().into_iter().for_each(|guest| guest.ways().met(key));
    }
}

fn next_call(listener: &OwnedFd) -> Option<Notification> {
    let mut polled = [PollFd::new(listener, PollFlags::IN)];
    poll(&mut polled, Some(&NEXT_CALL_WITHIN))
        .ok()
        .filter(|_| polled[0].revents().contains(PollFlags::IN))?;
    seccomp::receive(listener.as_fd()).ok()?
}

const NEXT_CALL_WITHIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000 };

/// For so long nothing else is done.
const BURST_MAX: Duration = Duration::from_micros(400);

/// Of a connection. Its ways are folded long before.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Direct ways may use so many UDP ports of any range.
const UDP_PORTS_MIN: usize = 64;
