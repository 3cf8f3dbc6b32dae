//! Sends and receives the messages on links to other guest wardens.

use std::collections::VecDeque;
use std::time::Instant;

use transport::KeyHash;

use super::{Output, Ways};
use crate::ways::link::{Contact, Probe};
use crate::ways::protocol::{Note, WayId};
use crate::ways::way::{Phase, Way};

impl Ways {
    /// Handles a new connection to the guest warden with this key.
    pub fn met(&mut self, key: KeyHash) {
        let Some(link) = self.links.get_mut(&key).filter(|link| link.contact != Contact::Lost) else {
            return;
        };
        (link.contact, self.has_changed) = (Contact::Made, true);
        for way in self.ways.values_mut().filter(|way| way.partner.key == key) {
            way.phase = way.phase.max(Phase::Recalling);
        }
    }

    /// Handles the loss of the connection to a guest warden: all channels to it fall back.
    pub fn lost(&mut self, key: KeyHash) {
        let Some(link) = self.links.get_mut(&key).filter(|link| link.contact != Contact::Lost) else {
            return;
        };
        link.contact = Contact::Lost;
        self.outputs.push_back(Output::HangUp(key));
        for (id, way) in self.ways.iter_mut().filter(|(_, way)| way.partner.key == key) {
            self.outputs.extend(way.fold().map(|rest| Output::Report(*id, rest)));
        }
    }

    /// Handles a frame from another guest warden. It can affect only the channels shared with that warden.
    pub fn received(&mut self, key: KeyHash, notes: &[Note], mut tail: &[u8]) {
        self.has_changed = true;
        for note in notes {
            match *note {
                Note::Opened(id) => self.way_to(key, id).into_iter().for_each(Way::partner_opens),
                Note::Written(id, length) => {
                    let Some(bytes) = tail.split_off(..length) else { return self.lost(key) };
                    let Some(way) = self.way_to(key, id) else { continue };
                    if way.phase != Phase::Open {
                        let missed = Note::Missed(way.partner.way);
                        self.links.entry(key).and_modify(|link| link.say(missed));
                        continue;
                    }
                    if way.inbound.charge() + way.end.inbound.charge(bytes) > way.end.inbound.bytes_max() {
                        return self.lost(key);
                    }
                    way.inbound.push(bytes);
                }
                Note::Read(id, to) => {
                    self.way_to(key, id).into_iter().for_each(|way| way.outbound.advance(to))
                }
                Note::Missed(id) => self.way_to(key, id).into_iter().for_each(|way| way.was_missed = true),
                Note::Ping(number) => {
                    self.give_receipts(key, true);
                    self.links.entry(key).and_modify(|link| link.say(Note::Pong(number)));
                }
                Note::Pong(number) => drop(self.links.entry(key).and_modify(|link| link.ponged = number)),
                Note::Heard(warden, times) if warden != self.key => self.hearsay.learn(warden, times),
                Note::Heard(..) => {}
            }
        }
    }

    fn way_to(&mut self, key: KeyHash, id: WayId) -> Option<&mut Way> {
        self.ways.get_mut(&id).filter(|way| way.partner.key == key)
    }

    fn give_receipts(&mut self, key: KeyHash, is_asked: bool) {
        let Some(link) = self.links.get_mut(&key) else { return };
        let ways = self.ways.values_mut().filter(|way| way.partner.key == key);
        ways.filter_map(|way| way.receipt(is_asked)).for_each(|note| link.say(note));
    }

    pub(crate) fn probe(&mut self, key: KeyHash) -> Probe {
        self.pings += 1;
        if let Some(link) = self.links.get_mut(&key) {
            link.pinged = self.pings;
            link.behind_writes.get_or_insert(self.pings);
            link.say(Note::Ping(self.pings));
        }
        Probe { key, number: self.pings }
    }

    /// Returns the probes that must be acknowledged before the family may send anything else. The link `except` is
    /// skipped, because it preserves order by itself.
    pub(crate) fn barrier(&mut self, except: Option<KeyHash>) -> Vec<Probe> {
        let others = self.links.iter().filter(|(key, _)| **key != self.key && Some(**key) != except);
        let open = others.filter(|(key, link)| {
            link.behind_writes.is_none_or(|number| number > link.ponged) || self.has_missed(**key)
        });
        let open: Vec<_> = open.map(|(key, link)| (*key, link.behind_writes)).collect();
        open.into_iter()
            .map(|(key, ping)| ping.map_or_else(|| self.probe(key), |number| Probe { key, number }))
            .collect()
    }

    /// Returns whether every probe is acknowledged, or is obsolete because its channels have stalled while falling back
    /// through home.
    pub(crate) fn are_answered(&self, probes: &[Probe]) -> bool {
        probes.iter().all(|Probe { key, number }| {
            self.links.get(key).is_none_or(|link| link.ponged >= *number) && !self.has_missed(*key)
                || self.iter().all(|(_, way)| way.partner.key != *key || way.phase == Phase::Stalled)
        })
    }

    fn has_missed(&self, key: KeyHash) -> bool {
        self.ways.values().any(|way| way.was_missed && way.partner.key == key && way.phase != Phase::Stalled)
    }

    pub(super) fn tend_links(&mut self, now: Instant) {
        for key in self.links.keys().copied().collect::<Vec<_>>() {
            let is_used = self.ways.values().any(|way| way.partner.key == key);
            let Some(link) = self.links.get_mut(&key) else { continue };
            let is_silent = link.is_silent(now);
            match link.contact {
                _ if !is_used && (key == self.key || link.contact == Contact::Lost) => {
                    drop(self.links.remove(&key))
                }
                _ if key == self.key => {}
                _ if is_silent => self.lost(key),
                Contact::Made if is_used && link.pinged == link.ponged => drop(self.probe(key)),
                _ => {}
            }
        }
    }

    /// Delivers messages on channels within the family. Returns whether a blocked call may have become ready since the
    /// last check.
    pub(crate) fn take_change(&mut self) -> bool {
        self.give_receipts(self.key, true);
        while let Some((notes, tail)) = self.links.get_mut(&self.key).and_then(|link| link.unsent.pop_front())
        {
            self.received(self.key, &notes, &tail);
        }
        std::mem::take(&mut self.has_changed)
    }

    /// Returns whether enough has been written or read that the other end should be notified immediately.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.moved_bytes >= URGENT_BYTES
    }

    /// Takes all pending outputs. Calling this less often batches more messages into each frame.
    pub fn outputs(&mut self) -> VecDeque<Output> {
        self.moved_bytes = 0;
        for way in self.ways.values_mut() {
            if let Some(note) = way.receipt(false) {
                self.links.entry(way.partner.key).and_modify(|link| link.say(note));
            }
        }
        for (key, link) in self.links.iter_mut().filter(|(key, _)| **key != self.key) {
            self.outputs.extend(link.unsent.drain(..).map(|(notes, tail)| Output::Send(*key, notes, tail)));
        }
        std::mem::take(&mut self.outputs)
    }
}

/// Half of a default pipe buffer, so that both ends stay busy.
const URGENT_BYTES: usize = 32 << 10;
