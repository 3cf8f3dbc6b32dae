//! The load gossip protocol, as a state machine. The caller supplies time, datagrams and the random seed.
//!
//! Once per interval each node sends its most recent entries to a few peers of its *active view*, a bounded subset
//! of the members. No node has a complete picture, and none needs one: a decision uses a random
//! sample of recent entries, whose age does not depend on the cluster size.
//!
//! ```text
//!   tick ──▶ own entry, age 0 ──┐                        ┌──▶ Send to 3 of the view, once an interval
//!   receive ──▶ newer ones ─────┴──▶ table (256) ──▶ 32 freshest
//!   urgent ──▶ own entry ───────────────────────────────────▶ Send at once
//!   report ──▶ own entry ───────────────────────────────────▶ Send to the nodes that it concerns
//! ```
//!
//! Entries carry ages, never timestamps, so clocks need not be synchronized: a node adds the time for which it has held
//! an entry, on its own monotonic clock, to the age at which it received it. An entry from a later incarnation of a
//! node replaces every entry from an earlier one.

pub mod entry;
pub mod message;
pub mod table;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::balance::{NodeNumber, Random};

pub use entry::LoadEntry;
pub use message::{MESSAGE_BYTES_MAX, Message};
pub use table::LoadTable;

/// Minimum interval between the messages that a node accepts from one member. It drops earlier ones.
pub const RECEIVE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Minimum time from any message to a report, with a margin for delays on the way.
const REPORT_SPACING: Duration = RECEIVE_INTERVAL_MIN.saturating_add(Duration::from_millis(10));

/// Gossip parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GossipSettings {
    /// Cluster ID. Messages from other clusters are ignored.
    pub cluster_id: u32,
    /// Time between two rounds, with a jitter of 10 %.
    pub interval: Duration,
}

impl Default for GossipSettings {
    fn default() -> GossipSettings {
        GossipSettings { cluster_id: 0, interval: Duration::from_secs(1) }
    }
}

/// One round of gossip, which the caller sends as a datagram to each recipient. It may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipRound {
    /// The recipients.
    pub recipients: Vec<NodeNumber>,
    /// The message to send.
    pub message: Message,
}

/// The gossip state of one node. In all methods, `now` is the node's monotonic clock.
#[derive(Clone, Debug)]
pub struct Gossip {
    settings: GossipSettings,
    me: NodeNumber,
    incarnation: u32,
    sequence: u32,
    random: Random,
    load_table: LoadTable,
    /// The peers with which this node currently gossips.
    active_peers: Vec<NodeNumber>,
    next_round_at: Option<Duration>,
    next_peer_replacement: Duration,
    last_urgent_round: Option<Duration>,
    last_sent_at: Option<Duration>,
    awaiting_report: BTreeSet<NodeNumber>,
}

impl Gossip {
    /// Creates the state of a node that knows no peers. `incarnation` must be higher than at its previous start.
    #[must_use]
    pub fn new(settings: GossipSettings, me: NodeNumber, incarnation: u32, seed: u64) -> Gossip {
        Gossip {
            settings,
            me,
            incarnation,
            sequence: 0,
            random: Random::new(seed),
            load_table: LoadTable::default(),
            active_peers: Vec::new(),
            next_round_at: None,
            next_peer_replacement: Duration::ZERO,
            last_urgent_round: None,
            last_sent_at: None,
            awaiting_report: BTreeSet::new(),
        }
    }

    /// Returns the known loads of the other nodes.
    #[must_use]
    pub fn table(&self) -> &LoadTable {
        &self.load_table
    }

    /// Returns this node's load entry `own` with the node's number, its incarnation and an age of zero filled in.
    #[must_use]
    pub fn stamp_own_entry(&self, own: LoadEntry) -> LoadEntry {
        LoadEntry { node: self.me.0, incarnation: self.incarnation, age_10ms: 0, ..own }
    }

    /// Returns when the next round is due. The caller should tick then; extra ticks are harmless.
    #[must_use]
    pub fn next_round_at(&self) -> Option<Duration> {
        self.next_round_at.into_iter().chain(self.next_report_at()).min()
    }

    /// Merges the entries of a received gossip message into the table.
    pub fn receive(&mut self, now: Duration, message: &Message) {
        let me = self.me.0;
        if message.cluster == self.settings.cluster_id && message.sender != me {
            self.load_table.merge(message.entries.iter().filter(|entry| entry.node != me), now);
        }
    }

    /// Records the load that a node reported in reply to a direct request.
    pub fn record_load(&mut self, now: Duration, entry: LoadEntry) {
        if entry.node != self.me.0 {
            self.load_table.merge(std::iter::once(&entry), now);
        }
    }

    /// Forgets a node that is no longer a member.
    pub fn remove_node(&mut self, node: NodeNumber) {
        self.load_table.remove_node(node);
        self.active_peers.retain(|peer| *peer != node);
    }

    /// Expires old entries, and returns a round to send if one is due. `own` is this node's load, whose age and
    /// incarnation are filled in here. `members` are all nodes that can be gossiped with, possibly including this one.
    pub fn tick(&mut self, now: Duration, own: LoadEntry, members: &[NodeNumber]) -> Option<GossipRound> {
        self.load_table.remove_expired(now);
        self.refresh_active_peers(now, members);
        let due = *self.next_round_at.get_or_insert_with(|| {
            // Start at a random phase, so that nodes that start together do not all send at once.
            now + self.settings.interval.mul_f64(self.random.next_fraction())
        });
        if now < due {
            return self.report_if_due(now, own);
        }
        self.next_round_at = Some(now + self.settings.interval.mul_f64(self.random.jitter()));
        self.build_round(now, own)
    }

    /// Returns an unscheduled round that announces a sudden change of this node's load, unless one was just sent.
    pub fn urgent_round(&mut self, now: Duration, own: LoadEntry) -> Option<GossipRound> {
        if self.last_urgent_round.is_some_and(|last| now.saturating_sub(last) < URGENT_ROUND_INTERVAL_MIN) {
            return None;
        }
        self.last_urgent_round = Some(now);
        self.build_round(now, own)
    }

    /// Makes [`Gossip::tick`] tell a node, which need not be in the active view, this node's load as soon as it would
    /// accept another message.
    pub fn request_report_to(&mut self, node: NodeNumber) {
        self.awaiting_report.insert(node);
    }

    fn next_report_at(&self) -> Option<Duration> {
        let earliest = self.last_sent_at.map_or(Duration::ZERO, |sent_at| sent_at + REPORT_SPACING);
        (!self.awaiting_report.is_empty()).then_some(earliest)
    }

    fn report_if_due(&mut self, now: Duration, own: LoadEntry) -> Option<GossipRound> {
        self.next_report_at().filter(|due| *due <= now)?;
        let recipients = std::mem::take(&mut self.awaiting_report).into_iter().collect();
        Some(GossipRound { recipients, message: self.next_message(now, vec![self.stamp_own_entry(own)]) })
    }

    fn build_round(&mut self, now: Duration, own: LoadEntry) -> Option<GossipRound> {
        if self.active_peers.is_empty() {
            return None;
        }
        self.random.partial_shuffle(&mut self.active_peers, FAN_OUT);
        let recipients = self.active_peers.iter().take(FAN_OUT).copied().collect();
        let mut entries = vec![self.stamp_own_entry(own)];
        entries.extend(self.load_table.freshest(now, message::LOAD_ENTRIES_MAX - 1));
        Some(GossipRound { recipients, message: self.next_message(now, entries) })
    }

    fn next_message(&mut self, now: Duration, entries: Vec<LoadEntry>) -> Message {
        (self.sequence, self.last_sent_at) = (self.sequence.wrapping_add(1), Some(now));
        Message {
            version: message::VERSION,
            cluster: self.settings.cluster_id,
            sender: self.me.0,
            incarnation: self.incarnation,
            sequence: self.sequence,
            flags: 0,
            entries,
            updates: Vec::new(),
        }
    }

    /// Fills up the set of peers with which this node gossips, and periodically replaces one of them so that no part of
    /// the cluster stays isolated.
    fn refresh_active_peers(&mut self, now: Duration, members: &[NodeNumber]) {
        let others = members.len().saturating_sub(usize::from(members.contains(&self.me)));
        // If the view would omit only one peer, include all of them.
        let target_size = if others <= ACTIVE_PEERS_MAX + 1 { others } else { ACTIVE_PEERS_MAX };
        if now >= self.next_peer_replacement {
            self.next_peer_replacement = now + PEER_REPLACEMENT_INTERVAL;
            if self.active_peers.len() == target_size && target_size < others {
                self.active_peers.swap_remove(self.random.below(self.active_peers.len()));
            }
        }
        if self.active_peers.len() >= target_size {
            return;
        }
        if target_size == others {
            for peer in members {
                if *peer != self.me && !self.active_peers.contains(peer) {
                    self.active_peers.push(*peer);
                }
            }
            return;
        }
        for _ in 0..PEER_PICKS_PER_TICK_MAX {
            if self.active_peers.len() == target_size {
                break;
            }
            let peer = members[self.random.below(members.len())];
            if peer != self.me && !self.active_peers.contains(&peer) {
                self.active_peers.push(peer);
            }
        }
    }
}

/// Number of peers to which each gossip round is sent.
const FAN_OUT: usize = 3;

/// Maximum number of peers with which a node gossips. In a cluster with no more other nodes than this, it gossips with
/// all of them.
const ACTIVE_PEERS_MAX: usize = 24;

/// Interval at which one of the peers with which a node gossips is replaced.
const PEER_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(30);

/// Minimum time between two unscheduled gossip rounds, which announce a sudden change of load.
const URGENT_ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Maximum number of random picks for new gossip peers in one tick. The next tick picks any that are still missing.
const PEER_PICKS_PER_TICK_MAX: usize = 256;

#[cfg(test)]
mod tests;
