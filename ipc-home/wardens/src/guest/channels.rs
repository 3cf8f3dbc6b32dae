//! The guest's driver for [`ipc_home::channels`]: connections to other guest wardens, and a timer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;

use std::time::{Duration, Instant};

use bytes::Bytes;
use ipc_home::channels::protocol::{ChannelId, ChannelReport, LinkMessage};
use ipc_home::channels::{Channels, Output};
use machine::sys::seccomp::{self, Notification};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep_until;
use transport::KeyHash;
use transport::channel::Channel;
use transport::endpoint::{CODE_DONE, Connection, Options, Peer, Profile, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};
use transport::version::Versions;

use super::{Event, GuestWarden};
use crate::backlog::Backlog;
use crate::common::call_connection_options;
use crate::messages::ToHome;
use crate::streams::{Frame, Outbox, spawn_reader};

pub(super) enum ChannelEvent {
    TimerExpired,
    Connected(KeyHash, Box<PeerConnection>),
    /// A frame from the connection with this number, or `None` when it closes.
    Received(KeyHash, u64, Option<Frame<Vec<LinkMessage>>>),
}

type PeerConnection = (Connection, FrameSender, FrameReceiver);

/// Connections to the guest wardens at the other ends of direct channels.
#[derive(Default)]
pub(super) struct Partners {
    links: HashMap<KeyHash, Link>,
    connections: u64,
    /// When the agent last queried the traffic statistics.
    pub(super) last_query: Option<Instant>,
    /// The endpoint and its accept task. They exist only while there is a link.
    endpoint: Option<(Rc<WardenEndpoint>, JoinSet<()>)>,
    timer: JoinSet<()>,
    /// When the timer expires.
    due: Option<Instant>,
}

enum Link {
    Connecting { _dialling: JoinSet<()> },
    Established { number: u64, connection: Connection, outbox: Outbox<Vec<LinkMessage>> },
}

impl Partners {
    fn disconnect(&mut self, key: KeyHash) {
        if let Some(Link::Established { connection, .. }) = self.links.remove(&key) {
            connection.close(CODE_DONE, "no direct channel uses this connection any more");
        }
        self.endpoint.iter().for_each(|(endpoint, _)| endpoint.disallow(key));
        self.endpoint.take_if(|_| self.links.is_empty());
    }
}

impl GuestWarden {
    /// Handles a trapped call, plus any that follow immediately and are served by direct channels, so that their writes
    /// share one frame.
    pub(super) fn serve_calls(&mut self, first: Notification) {
        if let Some(guest) = self.guest() {
            guest.on_notification(first);
        }
        self.serve_burst();
    }

    fn serve_burst(&mut self) {
        let (Some(guest), began) = (self.guest(), Instant::now()) else { return };
        loop {
            let now = Instant::now();
            guest.poll_channels(now);
            let answered = guest
                .take_last_listener()
                .filter(|_| now - began < BURST_MAX && !guest.channels().is_urgent());
            let Some(next) = answered.and_then(|listener| next_call(&listener)) else { return };
            guest.on_notification(next);
        }
    }

    pub(super) fn on_channel_event(&mut self, event: ChannelEvent) {
        match event {
            ChannelEvent::TimerExpired => self.partners.due = None,
            ChannelEvent::Connected(key, peer_connection) => self.on_peer_connected(key, *peer_connection),
            ChannelEvent::Received(key, connection_number, frame) => {
                let is_current = matches!(self.partners.links.get(&key), Some(Link::Established { number, .. }) if *number == connection_number);
                let Some(guest) = self.guest().filter(|_| is_current) else { return };
                match frame {
                    Some((messages, tail, _charge)) => guest.channels().on_frame(key, &messages, &tail),
                    None => guest.channels().on_disconnected(key),
                }
                self.serve_burst();
            }
        }
    }

    /// Performs all pending actions of the direct channels and rearms their timer.
    pub(super) fn drive_channels(&mut self) {
        let Some(guest) = self.guest() else { return };
        let due = guest.poll_channels(Instant::now());
        guest.take_last_listener();
        for output in guest.channels().take_outputs() {
            match output {
                Output::Report(channel, report) => {
                    self.control.send(ToHome::DirectChannel(channel, report), Bytes::new())
                }
                Output::Listen(channel, key) => self.listen_for(channel, key),
                Output::Dial(key, addr) => self.dial(key, addr),
                Output::Send(key, messages, tail) => {
                    if let Some(Link::Established { outbox, .. }) = self.partners.links.get(&key) {
                        outbox.send(messages, tail.into());
                    }
                }
                Output::HangUp(key) => self.partners.disconnect(key),
            }
        }
        if let Some(due) = due.filter(|due| self.partners.due.is_none_or(|set| *due < set)) {
            self.partners.due = Some(due);
            let events = self.events.clone();
            self.partners.timer = JoinSet::new();
            self.partners.timer.spawn_local(async move {
                sleep_until(due.into()).await;
                drop(events.send(Event::DirectChannel(ChannelEvent::TimerExpired)));
            });
        }
    }

    /// Returns the endpoint for direct channels, creating it if needed. Without it no channel opens. It is separate
    /// because the call endpoint treats any new address as home's.
    fn channel_endpoint(&mut self) -> Option<Rc<WardenEndpoint>> {
        if self.partners.endpoint.is_none() {
            let versions = Versions::for_direct_channels();
            let options =
                Options { profile: Profile::Bulk, versions, ..call_connection_options(IDLE_TIMEOUT) };
            // These UDP ports count towards no user's quota, so they are limited to the last fifth of a large range.
            let (all, last) = (&self.settings.ports, *self.settings.ports.end());
            let first = all.clone().nth_back((all.len() / 5).max(UDP_PORTS_MIN) - 1).unwrap_or(*all.start());
            let bound = WardenEndpoint::bind_with(&self.key, self.settings.ip, first..=last, options);
            let endpoint = Rc::new(
                bound
                    .inspect_err(
                        |error| tracing::debug!(%error, "cannot bind a UDP port for direct channels"),
                    )
                    .ok()?,
            );
            let (mut accepting, listener, events) =
                (JoinSet::new(), Rc::clone(&endpoint), self.events.clone());
            accepting.spawn_local(async move {
                while let Some(connection) = listener.accept().await {
                    let events = events.clone();
                    spawn_local(async move {
                        if let Peer::Warden(key) = *connection.peer()
                            && let Ok((sender, receiver)) = connection.open(Channel::Calls).await
                        {
                            drop(events.send(Event::DirectChannel(ChannelEvent::Connected(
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

    fn listen_for(&mut self, channel: ChannelId, key: KeyHash) {
        let Some(endpoint) = self.channel_endpoint() else { return };
        endpoint.allow(key);
        self.partners.links.entry(key).or_insert(Link::Connecting { _dialling: JoinSet::new() });
        self.control.send(
            ToHome::DirectChannel(channel, ChannelReport::Listening(endpoint.local_addr().port())),
            Bytes::new(),
        );
    }

    fn dial(&mut self, key: KeyHash, addr: SocketAddr) {
        let Some(endpoint) = self.channel_endpoint().filter(|_| !self.partners.links.contains_key(&key))
        else {
            return;
        };
        let (mut dialling, events) = (JoinSet::new(), self.events.clone());
        dialling.spawn_local(async move {
            // Wait for the peer to open the stream, since only that proves that it accepted our key.
            if let Ok(connection) = endpoint.connect(addr, key).await
                && let Some((_, sender, receiver)) = connection.accept().await
            {
                drop(events.send(Event::DirectChannel(ChannelEvent::Connected(
                    key,
                    Box::new((connection, sender, receiver)),
                ))));
            }
        });
        self.partners.links.insert(key, Link::Connecting { _dialling: dialling });
    }

    fn on_peer_connected(&mut self, key: KeyHash, (connection, sender, receiver): PeerConnection) {
        let Some(link @ Link::Connecting { .. }) = self.partners.links.get_mut(&key) else {
            return connection.close(CODE_DONE, "no direct channel is waiting for this connection");
        };
        self.partners.connections += 1;
        let (number, events, backlog) =
            (self.partners.connections, self.events.clone(), Backlog::for_connection(&connection));
        backlog.set_limit(Channels::MAX);
        // Use separate backlogs for the two directions, or two peers that write heavily to each other would both stop
        // reading.
        spawn_reader(receiver, backlog.stream(), move |frame| {
            drop(events.send(Event::DirectChannel(ChannelEvent::Received(key, number, frame))))
        });
        *link = Link::Established { number, connection, outbox: Outbox::new(sender, backlog.stream()) };
        self.guest().into_iter().for_each(|guest| guest.channels().on_connected(key));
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

/// Maximum duration of a burst, during which no other event is handled.
const BURST_MAX: Duration = Duration::from_micros(400);

/// Idle timeout of a connection. Its channels fall back long before it expires.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum number of UDP ports that direct channels may use, however small the range.
const UDP_PORTS_MIN: usize = 64;
