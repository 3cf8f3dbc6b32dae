//! The guest's table of a family's direct channels and the links that carry them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use transport::KeyHash;

use super::channel::{DirectChannel, Phase};
use super::link::{HomeVectorClock, LinkState, WardenLink};
use super::protocol::{
    ChannelCommand, ChannelId, ChannelReport, EndConfig, EpollWatch, LinkMessage, OtherEnd, ProcessFd,
};
use super::queue::{Capacity, encode_packet};
use crate::traffic::{Counter, Reading};

mod links;

/// An action that the guest warden must perform for the channel table.
#[derive(Debug)]
pub enum ChannelAction {
    /// Send a report to home.
    Report(ChannelId, ChannelReport),
    /// Accept a connection from this guest warden, and [report](ChannelReport::Listening) the UDP port. The warden with
    /// the higher key listens.
    Listen(ChannelId, KeyHash),
    /// Connect to a guest warden, unless a connection attempt is in progress.
    Dial(KeyHash, SocketAddr),
    /// Send a frame to a guest warden.
    Send(KeyHash, Vec<LinkMessage>, Vec<u8>),
    /// Close the connection to a guest warden.
    HangUp(KeyHash),
}

/// All direct channels of a family at its guest; see [the module documentation](super).
#[derive(Debug)]
pub struct Channels {
    /// This warden's own key. Channels within the family use a link from the warden to itself.
    own_warden_key: KeyHash,
    channels: BTreeMap<ChannelId, DirectChannel>,
    by_descriptor: BTreeMap<ProcessFd, ChannelId>,
    links: BTreeMap<KeyHash, WardenLink>,
    last_ping_number: u64,
    /// Bytes read or written on all channels since the warden last took the pending actions.
    bytes_since_flush: usize,
    home_clock: HomeVectorClock,
    actions: VecDeque<ChannelAction>,
    /// Whether a system call that is blocked on a channel may have become ready.
    readiness_changed: bool,
    /// The bytes written to channels, by the node of the reader.
    written: BTreeMap<String, Counter>,
}

impl Channels {
    /// Creates an empty table for the guest warden with this key.
    #[must_use]
    pub fn new(key: KeyHash) -> Channels {
        Channels {
            own_warden_key: key,
            channels: BTreeMap::new(),
            by_descriptor: BTreeMap::new(),
            links: BTreeMap::new(),
            last_ping_number: 0,
            bytes_since_flush: 0,
            home_clock: HomeVectorClock::default(),
            actions: VecDeque::new(),
            readiness_changed: false,
            written: BTreeMap::new(),
        }
    }

    /// Handles a command from home.
    pub fn on_command(&mut self, id: ChannelId, command: ChannelCommand) {
        self.readiness_changed = true;
        match command {
            ChannelCommand::PauseCalls(end, partner) => self.add_channel(id, end, partner),
            ChannelCommand::Open(content) => {
                let Some(channel) = self.channel_in_phase(id, Phase::AwaitingBufferedData) else { return };
                channel.load_content(content);
                let OtherEnd { key, channel: partner_id, .. } = channel.other_end;
                self.links.entry(key).and_modify(|link| link.send(LinkMessage::EndOpened(partner_id)));
            }
            ChannelCommand::Dial(port) => {
                let Some(channel) = self.channel_in_phase(id, Phase::Connecting) else { return };
                let OtherEnd { key, ip, .. } = channel.other_end;
                self.actions.push_back(ChannelAction::Dial(key, (ip, port).into()));
            }
            ChannelCommand::EpollWatchesAck => {
                self.channels.get_mut(&id).into_iter().for_each(|channel| channel.awaits_epoll_sync = false)
            }
            ChannelCommand::FallBack => self.fall_back(id),
            ChannelCommand::FallbackDone => {
                self.channels.remove(&id);
                self.by_descriptor.retain(|_, channel| *channel != id);
            }
        }
    }

    fn channel_in_phase(&mut self, id: ChannelId, phase: Phase) -> Option<&mut DirectChannel> {
        self.channels.get_mut(&id).filter(|channel| channel.phase == phase)
    }

    /// Adds a channel end that home wants to offload, or declines it with an empty report.
    fn add_channel(&mut self, id: ChannelId, end: EndConfig, partner: OtherEnd) {
        let is_taken = end.holders.iter().any(|(descriptor, _)| self.by_descriptor.contains_key(descriptor));
        let is_supported = end.inbound.is_supported() && end.outbound.is_supported();
        if is_taken || self.channels.len() >= Channels::CHANNELS_MAX || !is_supported {
            let declined = ChannelReport::FallbackContent { content: None, calls: 0 };
            return self.actions.push_back(ChannelAction::Report(id, declined));
        }
        if self.written.len() < COUNTED_NODES_MAX {
            self.written.entry(partner.node.to_string()).or_default();
        }
        let key = partner.key;
        let link = self.links.entry(key).or_insert_with(|| WardenLink::new(self.last_ping_number));
        let link_state = if key == self.own_warden_key { LinkState::Connected } else { link.state };
        self.by_descriptor.extend(end.holders.iter().map(|(descriptor, _)| (*descriptor, id)));
        self.channels.insert(id, DirectChannel::new(end, partner));
        match link_state {
            LinkState::Connecting => {
                self.actions.extend((key < self.own_warden_key).then_some(ChannelAction::Listen(id, key)))
            }
            LinkState::Connected => self.on_connected(key),
            LinkState::Lost => self.fall_back(id),
        }
    }

    /// Notes that no call on this channel is pending at home any more, and reports `CallsPaused`.
    pub(crate) fn on_calls_interrupted(&mut self, id: ChannelId) {
        if let Some(channel) = self.channel_in_phase(id, Phase::InterruptingCalls) {
            channel.phase = Phase::AwaitingBufferedData;
            self.actions.push_back(ChannelAction::Report(id, ChannelReport::CallsPaused));
        }
    }

    pub(crate) fn fall_back(&mut self, id: ChannelId) {
        if let Some(remainder) = self.channels.get_mut(&id).and_then(DirectChannel::fall_back) {
            self.actions.push_back(ChannelAction::Report(id, remainder));
        }
    }

    /// Writes bytes to a channel. The caller has checked that the queue accepts them.
    pub(crate) fn write(&mut self, id: ChannelId, bytes: Vec<u8>) {
        let Some(channel) = self.channels.get_mut(&id) else { return };
        if let Some(counter) = self.written.get_mut::<str>(&channel.other_end.node) {
            counter.add(bytes.len() as u64);
        }
        let bytes =
            if let Capacity::Packets(_) = channel.end.outbound { encode_packet(&bytes) } else { bytes };
        channel.record_write(&bytes);
        self.bytes_since_flush += bytes.len();
        let Some(link) = self.links.get_mut(&channel.other_end.key) else { return };
        link.write(channel.other_end.channel, &bytes, &self.home_clock);
    }

    /// Removes the `bytes` that a read returned.
    pub(crate) fn consume(&mut self, id: ChannelId, bytes: usize) {
        self.channels.entry(id).and_modify(|channel| channel.consume(bytes));
        self.bytes_since_flush += bytes;
    }

    /// Handles timeouts. Call it a few times per second unless the table [is idle](Channels::is_idle).
    pub(crate) fn tick(&mut self, now: Instant) {
        self.readiness_changed = true;
        for (id, channel) in &mut self.channels {
            if channel.has_timed_out(now) {
                match channel.fall_back() {
                    Some(remainder) => self.actions.push_back(ChannelAction::Report(*id, remainder)),
                    None => channel.phase = Phase::FallbackStalled,
                }
            }
        }
        self.maintain_links(now);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.links.is_empty()
    }

    /// Returns whether no channel is open or being opened.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty()
    }

    /// Iterates over the channels whose calls are no longer forwarded to home.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ChannelId, &DirectChannel)> {
        let linked = self.channels.iter().filter(|(_, channel)| channel.phase != Phase::Connecting);
        linked.map(|(id, channel)| (*id, channel))
    }

    /// Returns the channel for this descriptor, if its calls are no longer forwarded to home.
    pub(crate) fn find(&self, descriptor: ProcessFd) -> Option<(ChannelId, &DirectChannel)> {
        let id = *self.by_descriptor.get(&descriptor)?;
        self.get(id).filter(|channel| channel.phase != Phase::Connecting).map(|channel| (id, channel))
    }

    pub(crate) fn get(&self, id: ChannelId) -> Option<&DirectChannel> {
        self.channels.get(&id)
    }

    /// Replaces the epoll watches of an open or stalled channel.
    pub(crate) fn set_epoll_watches(&mut self, id: ChannelId, watches: Vec<EpollWatch>) {
        let Some(channel) = self.channels.get_mut(&id) else { return };
        channel.awaits_epoll_sync = channel.phase == Phase::FallbackStalled;
        if channel.awaits_epoll_sync {
            self.actions.push_back(ChannelAction::Report(id, ChannelReport::Watches(watches.clone())));
        }
        (channel.epoll_watches, self.readiness_changed) = (watches, true);
    }

    /// Counts a message from home in the vector clock, because the family may have learned of a change at home from it.
    pub(crate) fn count_home_message(&mut self) {
        self.readiness_changed = true;
        self.home_clock.update(self.own_warden_key, self.home_clock.version + 1);
    }

    /// Returns a number that stays the same as long as the family cannot know of any change at home.
    pub(crate) fn home_clock_version(&self) -> u64 {
        self.home_clock.version
    }

    /// Returns, for each channel to another family, the other guest's name and the estimated round trips since the last
    /// call.
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (String, f64)> {
        let outward =
            self.channels.values_mut().filter(|channel| channel.other_end.key != self.own_warden_key);
        outward.map(|channel| (channel.other_end.node.to_string(), std::mem::take(&mut channel.round_trips)))
    }

    /// Returns the totals of the writes to channels, by the node of the reader.
    pub(crate) fn written_by_node(&self) -> Vec<(String, Reading)> {
        self.written.iter().map(|(node, counter)| (node.clone(), counter.read())).collect()
    }

    /// Maximum number of channels per family. Each uses up to 2 MiB in the guest warden and five descriptors in the
    /// home warden.
    pub const CHANNELS_MAX: usize = 128;
}

/// Maximum number of nodes for which a family's writes to channels are counted.
const COUNTED_NODES_MAX: usize = 256;
