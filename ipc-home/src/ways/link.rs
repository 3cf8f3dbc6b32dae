//! The link between two guest wardens: an ordered message queue shared by all direct channels between them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use transport::KeyHash;

use super::protocol::{Note, WayId};

/// A ping to another guest. Once it is acknowledged, all earlier writes have arrived there and all earlier reads there
/// are known here.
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

    /// Frames waiting to be sent, each with its payload.
    pub(super) unsent: VecDeque<(Vec<Note>, Vec<u8>)>,
    pub(super) pinged: u64,
    pub(super) ponged: u64,
    /// Number of the first ping after the last write, or `None` if it has not been sent yet.
    pub(super) behind_writes: Option<u64>,
    /// Version of the [`HomeClock`] that was last sent to the peer.
    told: u64,
    /// Number of the last pong, and the time since which no newer one has arrived.
    silent: Option<(u64, Instant)>,
}

impl Link {
    /// Creates a link. Ping numbers up to `pings` were used by earlier links.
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

    /// Returns whether no pong has arrived for `SILENCE_TIMEOUT`. A link without channels is not pinged, so it also
    /// expires this way.
    pub(super) fn is_silent(&mut self, now: Instant) -> bool {
        self.silent.take_if(|(pong, _)| *pong != self.ponged);
        now - self.silent.get_or_insert((self.ponged, now)).1 >= SILENCE_MAX
    }
}

/// A vector clock of how many messages each guest warden has received from home, limited to those that may have
/// influenced the bytes received here. While it is unchanged, the family cannot know of any change at home.
#[derive(Debug, Default)]
pub(super) struct Hearsay {
    /// Incremented on every change.
    pub(super) version: u64,
    /// Each warden's count, with the version at which it last changed.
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

// A new frame is started once either of these limits is reached.
const FRAME_NOTES: usize = 1024;
const FRAME_BYTES: usize = 256 << 10;

const WARDENS_MAX: usize = 256;

/// A link that is silent for this long is dropped and its channels fall back, since home may still reach both guests.
const SILENCE_MAX: Duration = Duration::from_secs(3);
