//! All ways of a family at its guest, and the links that they take.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use transport::KeyHash;

use super::link::{Contact, Hearsay, Link};
use super::protocol::{Descriptor, End, Note, Order, Partner, Report, Watch, WayId};
use super::queue::{Capacity, packet};
use super::way::{Phase, Way};

mod links;

/// What the warden is to do.
#[derive(Debug)]
pub enum Output {
    /// Tell home.
    Report(WayId, Report),
    /// Let this guest warden in, and [report](Report::Listens) where. Of two, the one with the higher key does.
    Listen(WayId, KeyHash),
    /// Connect to one, unless that is under way.
    Dial(KeyHash, SocketAddr),
    /// Send it a frame.
    Send(KeyHash, Vec<Note>, Vec<u8>),
    /// End that connection.
    HangUp(KeyHash),
}

/// See [the module](super).
#[derive(Debug)]
pub struct Ways {
    /// Of this warden, which has a link to itself for ways within the family.
    key: KeyHash,
    ways: BTreeMap<WayId, Way>,
    by_descriptor: BTreeMap<Descriptor, WayId>,
    links: BTreeMap<KeyHash, Link>,
    pings: u64,
    /// Since the outputs were taken.
    moved_bytes: usize,
    hearsay: Hearsay,
    outputs: VecDeque<Output>,
    /// A call that waits may get further.
    has_changed: bool,
}

impl Ways {
    /// None yet, at the guest warden with this key.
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

    /// A word of home's.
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

    /// No call on this way is at home any more.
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

    /// Writes what the queue has said that it takes.
    pub(crate) fn write(&mut self, id: WayId, bytes: Vec<u8>) {
        let Some(way) = self.ways.get_mut(&id) else { return };
        let bytes = if let Capacity::Packets(_) = way.end.outbound { packet(&bytes) } else { bytes };
        way.keep(&bytes);
        self.moved_bytes += bytes.len();
        self.links
            .entry(way.partner.key)
            .and_modify(|link| link.write(way.partner.way, &bytes, &self.hearsay));
    }

    /// A read has got so many bytes.
    pub(crate) fn consume(&mut self, id: WayId, bytes: usize) {
        self.ways.entry(id).and_modify(|way| way.consume(bytes));
        self.moved_bytes += bytes;
    }

    /// To be called a few times a second, unless it [is at rest](Ways::is_at_rest).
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

    /// Those whose calls do not go home.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (WayId, &Way)> {
        self.ways.iter().filter(|(_, way)| way.phase != Phase::Linking).map(|(id, way)| (*id, way))
    }

    /// The one of those that has this descriptor.
    pub(crate) fn of(&self, descriptor: Descriptor) -> Option<(WayId, &Way)> {
        let id = *self.by_descriptor.get(&descriptor)?;
        self.get(id).filter(|way| way.phase != Phase::Linking).map(|way| (id, way))
    }

    pub(crate) fn get(&self, id: WayId) -> Option<&Way> {
        self.ways.get(&id)
    }

    /// Of one that is open or stalled.
    pub(crate) fn set_watches(&mut self, id: WayId, watches: Vec<Watch>) {
        let Some(way) = self.ways.get_mut(&id) else { return };
        way.awaits_watches = way.phase == Phase::Stalled;
        self.outputs.extend(way.awaits_watches.then(|| Output::Report(id, Report::Watches(watches.clone()))));
        (way.watches, self.has_changed) = (watches, true);
    }

    /// The family has learnt something at home.
    pub(crate) fn heard_from_home(&mut self) {
        self.has_changed = true;
        self.hearsay.learn(self.key, self.hearsay.version + 1);
    }

    /// A number that stays the same while the family can know of no change at home.
    pub(crate) fn hearsay(&self) -> u64 {
        self.hearsay.version
    }

    /// For each way out of the family the name of the other guest, and the round trips to it since this was last asked.
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (String, f64)> {
        let outward = self.ways.values_mut().filter(|way| way.partner.key != self.key);
        outward.map(|way| (way.partner.node.to_string(), std::mem::take(&mut way.round_trips)))
    }

    /// Of one family. Each takes up to 2 MiB of its guest warden, and five descriptors of its home warden.
    pub const MAX: usize = 128;
}
