//! The guest's table of a family's direct channels and the links that carry them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use transport::KeyHash;

use super::link::{Contact, Hearsay, Link};
use super::protocol::{Descriptor, End, Note, Order, Partner, Report, Watch, WayId};
use super::queue::{Capacity, packet};
use super::way::{Phase, Way};

mod links;

/// An action that the guest warden must perform for the channel table.
#[derive(Debug)]
pub enum Output {
    /// Send a report to home.
    Report(WayId, Report),
    /// Accept a connection from this guest warden, and [report](ChannelReport::Listening) the UDP port. The warden with
    /// the higher key listens.
    Listen(WayId, KeyHash),
    /// Connect to a guest warden, unless a connection attempt is in progress.
    Dial(KeyHash, SocketAddr),
    /// Send a frame to a guest warden.
    Send(KeyHash, Vec<Note>, Vec<u8>),
    /// Close the connection to a guest warden.
    HangUp(KeyHash),
}

/// All direct channels of a family at its guest; see [the module documentation](super).
#[derive(Debug)]
pub struct Ways {
    /// This warden's own key. Channels within the family use a link from the warden to itself.
    key: KeyHash,
    ways: BTreeMap<WayId, Way>,
    by_descriptor: BTreeMap<Descriptor, WayId>,
    links: BTreeMap<KeyHash, Link>,
    pings: u64,
    /// Bytes read or written since the outputs were last taken.
    moved_bytes: usize,
    hearsay: Hearsay,
    outputs: VecDeque<Output>,
    /// Whether a blocked call may have become ready.
    has_changed: bool,
}

impl Ways {
    /// Creates an empty table for the guest warden with this key.
    #[must_use]
    pub fn new(key: KeyHash) -> Ways {
        Ways {
            key,
            ways: BTreeMap::new(),
            by_descriptor: BTreeMap::new(),
            links: BTreeMap::new(),
            pings: 0,
            moved_bytes: 0,
            hearsay: Hearsay::default(),
            outputs: VecDeque::new(),
            has_changed: false,
        }
    }

    /// Handles a command from home.
    pub fn order(&mut self, id: WayId, order: Order) {
        self.has_changed = true;
        match order {
            Order::Hold(end, partner) => self.hold(id, end, partner),
            Order::Open(content) => {
                let Some(way) = self.ways.get_mut(&id).filter(|way| way.phase == Phase::Held) else { return };
                way.fill(content);
                self.links.entry(way.partner.key).and_modify(|link| link.say(Note::Opened(way.partner.way)));
            }
            Order::Dial(port) => {
                let way = self.ways.get(&id).filter(|way| way.phase == Phase::Linking);
                self.outputs
                    .extend(way.map(|way| Output::Dial(way.partner.key, (way.partner.ip, port).into())));
            }
            Order::Noted => self.ways.get_mut(&id).into_iter().for_each(|way| way.awaits_watches = false),
            Order::Fold => self.fold(id),
            Order::Folded => {
                self.ways.remove(&id);
                self.by_descriptor.retain(|_, way| *way != id);
            }
        }
    }

    fn hold(&mut self, id: WayId, end: End, partner: Partner) {
        let is_taken = end.holders.iter().any(|(descriptor, _)| self.by_descriptor.contains_key(descriptor));
        if is_taken || self.ways.len() >= Ways::MAX || !end.inbound.is_usual() || !end.outbound.is_usual() {
            return self.outputs.push_back(Output::Report(id, Report::Rest { content: None, calls: 0 }));
        }
        let key = partner.key;
        let link = self.links.entry(key).or_insert_with(|| Link::new(self.pings));
        let contact = if key == self.key { Contact::Made } else { link.contact };
        self.by_descriptor.extend(end.holders.iter().map(|(descriptor, _)| (*descriptor, id)));
        self.ways.insert(id, Way::new(end, partner));
        match contact {
            Contact::Wanted => self.outputs.extend((key < self.key).then_some(Output::Listen(id, key))),
            Contact::Made => self.met(key),
            Contact::Lost => self.fold(id),
        }
    }

    /// Notes that no call on this channel is pending at home any more, and reports `Held`.
    pub(crate) fn recalled(&mut self, id: WayId) {
        if let Some(way) = self.ways.get_mut(&id).filter(|way| way.phase == Phase::Recalling) {
            way.phase = Phase::Held;
            self.outputs.push_back(Output::Report(id, Report::Held));
        }
    }

    pub(crate) fn fold(&mut self, id: WayId) {
        if let Some(rest) = self.ways.get_mut(&id).and_then(Way::fold) {
            self.outputs.push_back(Output::Report(id, rest));
        }
    }

    /// Writes bytes to a channel. The caller has checked that the queue accepts them.
    pub(crate) fn write(&mut self, id: WayId, bytes: Vec<u8>) {
        let Some(way) = self.ways.get_mut(&id) else { return };
        let bytes = if let Capacity::Packets(_) = way.end.outbound { packet(&bytes) } else { bytes };
        way.keep(&bytes);
        self.moved_bytes += bytes.len();
        self.links
            .entry(way.partner.key)
            .and_modify(|link| link.write(way.partner.way, &bytes, &self.hearsay));
    }

    /// Removes the `bytes` that a read returned.
    pub(crate) fn consume(&mut self, id: WayId, bytes: usize) {
        self.ways.entry(id).and_modify(|way| way.consume(bytes));
        self.moved_bytes += bytes;
    }

    /// Handles timeouts. Call it a few times per second unless the table [is idle](Channels::is_idle).
    pub(crate) fn tick(&mut self, now: Instant) {
        self.has_changed = true;
        for (id, way) in &mut self.ways {
            if way.is_overdue(now) {
                match way.fold() {
                    Some(rest) => self.outputs.push_back(Output::Report(*id, rest)),
                    None => way.phase = Phase::Stalled,
                }
            }
        }
        self.tend_links(now);
    }

    pub(crate) fn is_at_rest(&self) -> bool {
        self.links.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ways.is_empty()
    }

    /// Iterates over the channels whose calls are no longer forwarded to home.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WayId, &Way)> {
        self.ways.iter().filter(|(_, way)| way.phase != Phase::Linking).map(|(id, way)| (*id, way))
    }

    /// Returns the channel for this descriptor, if its calls are no longer forwarded to home.
    pub(crate) fn of(&self, descriptor: Descriptor) -> Option<(WayId, &Way)> {
        let id = *self.by_descriptor.get(&descriptor)?;
        self.get(id).filter(|way| way.phase != Phase::Linking).map(|way| (id, way))
    }

    pub(crate) fn get(&self, id: WayId) -> Option<&Way> {
        self.ways.get(&id)
    }

    /// Replaces the epoll watches of an open or stalled channel.
    pub(crate) fn set_watches(&mut self, id: WayId, watches: Vec<Watch>) {
        let Some(way) = self.ways.get_mut(&id) else { return };
        way.awaits_watches = way.phase == Phase::Stalled;
        self.outputs.extend(way.awaits_watches.then(|| Output::Report(id, Report::Watches(watches.clone()))));
        (way.watches, self.has_changed) = (watches, true);
    }

    /// Records that the family has received information from home.
    pub(crate) fn heard_from_home(&mut self) {
        self.has_changed = true;
        self.hearsay.learn(self.key, self.hearsay.version + 1);
    }

    /// Returns a number that stays the same as long as the family cannot know of any change at home.
    pub(crate) fn hearsay(&self) -> u64 {
        self.hearsay.version
    }

    /// Returns, for each channel to another family, the other guest's name and the estimated round trips since the last
    /// call.
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (String, f64)> {
        let outward = self.ways.values_mut().filter(|way| way.partner.key != self.key);
        outward.map(|way| (way.partner.node.to_string(), std::mem::take(&mut way.round_trips)))
    }

    /// Maximum number of channels per family. Each uses up to 2 MiB in the guest warden and five descriptors in the
    /// home warden.
    pub const MAX: usize = 128;
}
