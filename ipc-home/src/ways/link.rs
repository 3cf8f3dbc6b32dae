//! What one guest warden has to tell another, in order, for all ways between the two.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use transport::KeyHash;

use super::protocol::{Note, WayId};

/// A question to another guest. Once it is answered, all that was written before has arrived, and all that was read before is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub(super) key: KeyHash,
    pub(super) number: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contact {
    #[default]
    Wanted,
    Made,
    Lost,
}

#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) contact: Contact,

    /// Frames with their tails.
    pub(super) unsent: VecDeque<(Vec<Note>, Vec<u8>)>,
    pub(super) pinged: u64,
    pub(super) ponged: u64,
    /// The ping that follows the last write; `None` before it is sent.
    pub(super) behind_writes: Option<u64>,
    /// The version of the hearsay that the other one has.
    told: u64,
    /// The last pong, and since when it is the last.
    silent: Option<(u64, Instant)>,
}

impl Link {
    /// Pings up to this number were those of earlier links.
    pub(super) fn new(pings: u64) -> Link {
        Link { pinged: pings, ponged: pings, behind_writes: Some(pings), ..Link::default() }
    }

    pub(super) fn say(&mut self, note: Note) {
        self.frame().0.push(note);
    }

    pub(super) fn write(&mut self, way: WayId, bytes: &[u8], hearsay: &Hearsay) {
        let told = std::mem::replace(&mut self.told, hearsay.version);
        for (key, (times, _)) in hearsay.heard.iter().filter(|(_, (_, version))| *version > told) {
            self.say(Note::Heard(*key, *times));
        }
        let (notes, tail) = self.frame();
        notes.push(Note::Written(way, bytes.len()));
        tail.extend_from_slice(bytes);
        self.behind_writes = None;
    }

    fn frame(&mut self) -> &mut (Vec<Note>, Vec<u8>) {
        if self
            .unsent
            .back()
            .is_none_or(|(notes, tail)| notes.len() >= FRAME_NOTES || tail.len() >= FRAME_BYTES)
        {
            self.unsent.push_back(Default::default());
        }
        self.unsent.back_mut().expect("a frame was just added")
    }

    /// A link without ways is not pinged, and ends by this, too.
    pub(super) fn is_silent(&mut self, now: Instant) -> bool {
        self.silent.take_if(|(pong, _)| *pong != self.ponged);
        now - self.silent.get_or_insert((self.ponged, now)).1 >= SILENCE_MAX
    }
}

/// How often each guest warden has heard from home, as far as that can have led to bytes that came here. While it stays the same,
/// the family can know of no change at home.
#[derive(Debug, Default)]
pub(super) struct Hearsay {
    /// Counts the changes.
    pub(super) version: u64,
    /// With the version of each.
    heard: BTreeMap<KeyHash, (u64, u64)>,
}

impl Hearsay {
    pub(super) fn learn(&mut self, key: KeyHash, times: u64) {
        if self.heard.get(&key).is_some_and(|(known, _)| *known >= times) {
            return;
        }
        self.version += 1;
        self.heard.insert(key, (times, self.version));
        if self.heard.len() > WARDENS_MAX {
            let oldest = self.heard.values().map(|(_, version)| *version).min();
            self.heard.retain(|_, (_, version)| Some(*version) != oldest);
        }
    }
}

// From here on the next frame begins.
const FRAME_NOTES: usize = 1024;
const FRAME_BYTES: usize = 256 << 10;

const WARDENS_MAX: usize = 256;

/// Then the ways are folded: home may still reach both guests.
const SILENCE_MAX: Duration = Duration::from_secs(3);
