//! The link between two guest wardens: an ordered message queue shared by all direct channels between them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use transport::KeyHash;

use super::protocol::{ChannelId, LinkMessage};

/// A ping to another guest. Once it is acknowledged, all earlier writes have arrived there and all earlier reads there
/// are known here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingPing {
    pub(super) key: KeyHash,
    pub(super) number: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LinkState {
    #[default]
    Connecting,
    Connected,
    Lost,
}

/// The connection to another guest warden, shared by all direct channels to it.
#[derive(Debug, Default)]
pub(super) struct WardenLink {
    pub(super) state: LinkState,

    /// Frames waiting to be sent, each with its payload.
    pub(super) unsent: VecDeque<(Vec<LinkMessage>, Vec<u8>)>,
    pub(super) last_ping: u64,
    pub(super) last_pong: u64,
    /// Number of the first ping after the last write, or `None` if it has not been sent yet.
    pub(super) ping_after_writes: Option<u64>,
    /// Version of the [`HomeVectorClock`] that was last sent to the peer.
    sent_clock_version: u64,
    /// Number of the last pong, and the time since which no newer one has arrived.
    silent_since: Option<(u64, Instant)>,
}

impl WardenLink {
    /// Creates a link to another guest warden. `pings` is the last ping number that earlier links have used.
    pub(super) fn new(pings: u64) -> WardenLink {
        WardenLink {
            last_ping: pings,
            last_pong: pings,
            ping_after_writes: Some(pings),
            ..WardenLink::default()
        }
    }

    pub(super) fn send(&mut self, message: LinkMessage) {
        self.current_frame().0.push(message);
    }

    pub(super) fn write(&mut self, channel: ChannelId, bytes: &[u8], home_clock: &HomeVectorClock) {
        let sent_version = std::mem::replace(&mut self.sent_clock_version, home_clock.version);
        let changed = home_clock.message_counts.iter().filter(|(_, (_, version))| *version > sent_version);
        for (key, (count, _)) in changed {
            self.send(LinkMessage::ClockEntry(*key, *count));
        }
        let (messages, tail) = self.current_frame();
        messages.push(LinkMessage::Written(channel, bytes.len()));
        tail.extend_from_slice(bytes);
        self.ping_after_writes = None;
    }

    fn current_frame(&mut self) -> &mut (Vec<LinkMessage>, Vec<u8>) {
        let last = self.unsent.back();
        if last.is_none_or(|(messages, tail)| messages.len() >= FRAME_MESSAGES || tail.len() >= FRAME_BYTES) {
            self.unsent.push_back(Default::default());
        }
        self.unsent.back_mut().expect("an unsent frame must exist")
    }

    /// Returns whether no pong has arrived for `LINK_SILENCE_TIMEOUT`. A link without channels is not pinged, so it also
    /// expires this way.
    pub(super) fn is_silent(&mut self, now: Instant) -> bool {
        self.silent_since.take_if(|(pong, _)| *pong != self.last_pong);
        now - self.silent_since.get_or_insert((self.last_pong, now)).1 >= LINK_SILENCE_TIMEOUT
    }
}

/// A vector clock that counts, for each guest warden, the messages that it has received from home. It travels with the
/// data of direct channels. While it is unchanged, the family cannot have learned of any change at home, even through
/// another family.
#[derive(Debug, Default)]
pub(super) struct HomeVectorClock {
    /// Incremented whenever one of the clock's counts changes.
    pub(super) version: u64,
    /// For each guest warden, the number of messages that it has received from home, and the `version` at which that
    /// number last changed.
    message_counts: BTreeMap<KeyHash, (u64, u64)>,
}

impl HomeVectorClock {
    pub(super) fn update(&mut self, key: KeyHash, count: u64) {
        if self.message_counts.get(&key).is_some_and(|(current, _)| *current >= count) {
            return;
        }
        self.version += 1;
        self.message_counts.insert(key, (count, self.version));
        if self.message_counts.len() > CLOCK_ENTRIES_MAX {
            let oldest = self.message_counts.values().map(|(_, version)| *version).min();
            self.message_counts.retain(|_, (_, version)| Some(*version) != oldest);
        }
    }
}

// A new frame is started once either of these limits is reached.
const FRAME_MESSAGES: usize = 1024;
const FRAME_BYTES: usize = 256 << 10;

const CLOCK_ENTRIES_MAX: usize = 256;

/// A link that is silent for this long is dropped and its channels fall back, since home may still reach both guests.
const LINK_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
