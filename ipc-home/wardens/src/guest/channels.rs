//! The guest's driver for [`ipc_home::channels`]: connections to other guest wardens.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::{Duration, Instant};

use ipc_home::channels::protocol::{ChannelId, ChannelReport, LinkMessage};
use ipc_home::channels::{ChannelAction, Channels};
use ipc_home::guest::GuestFamily;
use machine::sys::seccomp;
use tokio::task::{JoinSet, spawn_local};
use transport::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{
    CLOSE_NORMAL, Connection, EndpointError, Options, PacketSize, Peer, TrafficProfile, WardenEndpoint,
};
use transport::frame::{FrameReceiver, FrameSender};
use transport::version::Versions;

use super::home_link::HomeLink;
use super::identity::WardenContext;
use super::{Event, EventSender};
use crate::backlog::Backlog;
use crate::endpoints::{call_connection_options, ports_without_quota};
use crate::messages::ToHome;
use crate::readiness::{InputState, poll_input};
use crate::streams::{Frame, Outbox, spawn_reader};

pub(super) enum ChannelEvent {
    Connected(KeyHash, Box<PeerConnection>),
    /// A frame from another guest warden, with that warden's key hash and the connection's number. `None` means that
    /// the connection has closed.
    Received(KeyHash, u64, Option<Frame<Vec<LinkMessage>>>),
}

type PeerConnection = (Connection, FrameSender, FrameReceiver);

/// Connections to the guest wardens at the other ends of direct channels.
pub(super) struct PeerGuestLinks {
    context: Rc<WardenContext>,
    events: EventSender,
    links: HashMap<KeyHash, Link>,
    /// The sequence number assigned to the latest connection with another guest warden.
    last_connection_number: u64,
    /// When the agent last queried the round trips over direct channels.
    last_stats_query: Option<Instant>,
    /// The QUIC endpoint for direct channels and its accept task. They exist only while there is a link to another
    /// guest warden.
    endpoint: Option<(Rc<WardenEndpoint>, JoinSet<()>)>,
}

/// The state of the connection to one other guest warden.
enum Link {
    Connecting { _dialling: JoinSet<()> },
    Established { number: u64, connection: Connection, outbox: Outbox<Vec<LinkMessage>> },
}

impl PeerGuestLinks {
    pub(super) fn new(context: Rc<WardenContext>, events: EventSender) -> PeerGuestLinks {
        PeerGuestLinks {
            context,
            events,
            links: HashMap::new(),
            last_connection_number: 0,
            last_stats_query: None,
            endpoint: None,
        }
    }

    pub(super) fn on_event(&mut self, event: ChannelEvent, guest: Option<&mut GuestFamily>) {
        match event {
            ChannelEvent::Connected(key, connection) => self.on_peer_connected(key, *connection, guest),
            ChannelEvent::Received(key, connection_number, frame) => {
                let Some(Link::Established { number, .. }) = self.links.get(&key) else { return };
                let Some(guest) = guest.filter(|_| *number == connection_number) else { return };
                guest.bodies.uplink.on_outside_input();
                match frame {
                    Some((messages, tail, _charge)) => {
                        guest.bodies.uplink.channels().on_frame(key, &messages, &tail)
                    }
                    None => guest.bodies.uplink.channels().on_disconnected(key),
                }
                serve_following_calls(guest);
            }
        }
    }

    /// Returns the rate of round trips over direct channels since the last query, by partner node.
    pub(super) fn round_trips_per_s(&mut self, guest: Option<&mut GuestFamily>) -> Vec<(String, f64)> {
        let previous_query = self.last_stats_query.replace(Instant::now());
        let elapsed_s = previous_query.map_or(1.0, |at| at.elapsed().as_secs_f64().max(0.1));
        let mut by_node = BTreeMap::new();
        for (node, round_trips) in
            guest.into_iter().flat_map(|guest| guest.bodies.uplink.channels().take_round_trips())
        {
            *by_node.entry(node).or_default() += round_trips / elapsed_s;
        }
        by_node.into_iter().collect()
    }

    /// Performs all pending actions of the direct channels. Returns when their next timer expires.
    pub(super) fn perform_channel_actions(
        &mut self,
        guest: &mut GuestFamily,
        home: &HomeLink,
    ) -> Option<Instant> {
        let due = guest.poll_channels(Instant::now());
        guest.take_seccomp_listener();
        for output in guest.bodies.uplink.channels().take_actions() {
            match output {
                ChannelAction::Report(channel, report) => home.send(ToHome::DirectChannel(channel, report)),
                ChannelAction::Listen(channel, key) => self.expect_peer(channel, key, home),
                ChannelAction::Dial(key, addr) => self.dial(key, addr),
                ChannelAction::Send(key, messages, tail) => {
                    if let Some(Link::Established { outbox, .. }) = self.links.get(&key) {
                        outbox.send(messages, tail.into());
                    }
                }
                ChannelAction::HangUp(key) => self.disconnect(key),
            }
        }
        due
    }

    /// Returns the endpoint for direct channels, creating it if needed. Without it no channel opens. It is separate
    /// because the call endpoint treats any new address as home's.
    fn channel_endpoint(&mut self) -> Option<Rc<WardenEndpoint>> {
        if self.endpoint.is_none() {
            let WardenContext { settings, key, .. } = &*self.context;
            let versions = Versions::for_direct_channels();
            // The peer may be a warden of an earlier version, which cannot reassemble large packets.
            let packet_size = PacketSize::PathMtu;
            let options = Options {
                profile: TrafficProfile::Bulk,
                versions,
                packet_size,
                ..call_connection_options(IDLE_TIMEOUT)
            };
            let bound =
                WardenEndpoint::bind(key, settings.ip, ports_without_quota(&settings.udp_ports), options);
            let log =
                |error: &EndpointError| tracing::debug!(%error, "cannot bind a UDP port for direct channels");
            let (endpoint, mut accepting) = (Rc::new(bound.inspect_err(log).ok()?), JoinSet::new());
            accepting.spawn_local(accept_peers(Rc::clone(&endpoint), self.events.clone()));
            self.endpoint = Some((endpoint, accepting));
        }
        self.endpoint.as_ref().map(|(endpoint, _)| Rc::clone(endpoint))
    }

    fn expect_peer(&mut self, channel: ChannelId, key: KeyHash, home: &HomeLink) {
        let Some(endpoint) = self.channel_endpoint() else { return };
        endpoint.allow_peer(key);
        self.links.entry(key).or_insert(Link::Connecting { _dialling: JoinSet::new() });
        home.send(ToHome::DirectChannel(channel, ChannelReport::Listening(endpoint.local_addr().port())));
    }

    fn dial(&mut self, key: KeyHash, addr: SocketAddr) {
        let Some(endpoint) = self.channel_endpoint().filter(|_| !self.links.contains_key(&key)) else {
            return;
        };
        let (mut dialling, events) = (JoinSet::new(), self.events.clone());
        dialling.spawn_local(async move {
            // Wait for the peer to open the stream, since only that proves that it accepted our key.
            if let Ok(connection) = endpoint.connect(addr, key).await
                && let Some((_, sender, receiver)) = connection.accept().await
            {
                report_connected(&events, key, (connection, sender, receiver));
            }
        });
        self.links.insert(key, Link::Connecting { _dialling: dialling });
    }

    fn disconnect(&mut self, key: KeyHash) {
        if let Some(Link::Established { connection, .. }) = self.links.remove(&key) {
            connection.close(CLOSE_NORMAL, "no direct channel uses this connection any more");
        }
        self.endpoint.iter().for_each(|(endpoint, _)| endpoint.disallow_peer(key));
        self.endpoint.take_if(|_| self.links.is_empty());
    }

    fn on_peer_connected(
        &mut self,
        key: KeyHash,
        (connection, sender, receiver): PeerConnection,
        guest: Option<&mut GuestFamily>,
    ) {
        let Some(link @ Link::Connecting { .. }) = self.links.get_mut(&key) else {
            return connection.close(CLOSE_NORMAL, "no direct channel is waiting for this connection");
        };
        self.last_connection_number += 1;
        let (number, events, backlog) =
            (self.last_connection_number, self.events.clone(), Backlog::for_connection(&connection));
        backlog.set_limit_for_threads(Channels::CHANNELS_MAX);
        // Use separate backlogs for the two directions, or two peers that write heavily to each other would both stop
        // reading.
        spawn_reader(receiver, backlog.add_stream(), move |frame| {
            drop(events.send(Event::DirectChannel(ChannelEvent::Received(key, number, frame))))
        });
        *link = Link::Established { number, connection, outbox: Outbox::new(sender, backlog.add_stream()) };
        guest.into_iter().for_each(|guest| guest.bodies.uplink.channels().on_connected(key));
    }
}

/// Accepts connections from other guest wardens, and opens the stream for direct channels on each.
async fn accept_peers(endpoint: Rc<WardenEndpoint>, events: EventSender) {
    while let Some(connection) = endpoint.accept().await {
        let events = events.clone();
        spawn_local(async move {
            if let Peer::Warden(key) = *connection.peer()
                && let Ok((sender, receiver)) = connection.open(StreamKind::Calls).await
            {
                report_connected(&events, key, (connection, sender, receiver));
            }
        });
    }
}

fn report_connected(events: &EventSender, key: KeyHash, connection: PeerConnection) {
    drop(events.send(Event::DirectChannel(ChannelEvent::Connected(key, Box::new(connection)))));
}

/// After a direct channel has served a system call, handles the calls that follow immediately, so that their writes
/// share one network frame.
pub(super) fn serve_following_calls(guest: &mut GuestFamily) {
    if guest.bodies.uplink.channels().is_empty() {
        return;
    }
    let began = Instant::now();
    loop {
        let now = Instant::now();
        guest.poll_channels(now);
        let answered = guest
            .take_seccomp_listener()
            .filter(|_| now - began < CALL_BURST_TIME_MAX && !guest.bodies.uplink.channels().needs_flush());
        let has_call =
            |listener: &Rc<OwnedFd>| poll_input(listener.as_fd(), NEXT_CALL_WAIT_NS) == InputState::Readable;
        let Some(listener) = answered.filter(has_call) else { return };
        let Ok(Some(call)) = seccomp::receive(listener.as_fd()) else { return };
        guest.on_seccomp_notification(call);
    }
}

/// How long to wait for a program's next system call after a direct channel has served one.
const NEXT_CALL_WAIT_NS: i64 = 10_000;

/// How long consecutive calls on direct channels may be served without handling any other event.
const CALL_BURST_TIME_MAX: Duration = Duration::from_micros(400);

/// Idle timeout of a connection to another guest warden. Its direct channels fall back long before it expires.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
