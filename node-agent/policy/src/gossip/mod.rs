//! The load gossip protocol, as a state machine. The caller supplies time, datagrams and the random seed.
//!
//! Once per interval each node sends its most recent entries to a few peers of its *active view*, a bounded set of
//! peers to which it keeps connections. No node has a complete picture, and none needs one: a decision uses a random
//! sample of recent entries, whose age does not depend on the cluster size.
//!
//! ```text
//!   Tick ──▶ own entry, age 0 ──┐                        ┌──▶ Send to 3 of the view, once an interval
//!   Received ──▶ newer ones ────┴──▶ table (256) ──▶ 32 freshest
//!   Urgent ──▶ own entry ───────────────────────────────────▶ Send at once
//! ```
//!
//! Entries carry ages, never timestamps, so clocks need not be synchronized: a node adds the time for which it has held
//! an entry, on its own monotonic clock, to the age at which it received it. An entry from a later incarnation of a
//! node replaces every entry from an earlier one.

pub mod entry;
pub mod message;
pub mod table;

use std::time::Duration;

use crate::balance::{NodeNumber, Random};

pub use entry::LoadEntry;
pub use message::{MESSAGE_BYTES, Message};
pub use table::Table;

/// Gossip parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Cluster ID. Messages from other clusters are ignored.
    pub cluster: u32,
    /// Time between two rounds, with a jitter of 10 %.
    pub interval: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { cluster: 0, interval: Duration::from_secs(1) }
    }
}

/// An input to the gossip state machine. `now` is the node's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A timer tick, at which old entries expire and a gossip round is sent if one is due.
    Tick {
        /// Current time.
        now: Duration,
        /// This node's load. The state machine fills in its age and incarnation.
        own: LoadEntry,
        /// All nodes that can be gossiped with, possibly including this one.
        members: &'a [NodeNumber],
    },
    /// This node's load has changed in a way that must be announced immediately.
    Urgent {
        /// Current time.
        now: Duration,
        /// This node's load.
        own: LoadEntry,
    },
    /// A gossip message was received.
    Received {
        /// Current time.
        now: Duration,
        /// The received message.
        message: &'a Message,
    },
    /// A node reported its load in reply to a direct request.
    LoadReported {
        /// Current time.
        now: Duration,
        /// The reported load.
        entry: LoadEntry,
    },
    /// A node is no longer a member.
    Left(NodeNumber),
}

/// An output of the gossip state machine, for the caller to act on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a message as a datagram to each of these peers. It may be lost.
    Send {
        /// The recipients.
        to: Vec<NodeNumber>,
        /// The message to send.
        message: Message,
    },
    /// Keep a connection to this peer.
    Connect(NodeNumber),
    /// Gossip no longer needs a connection to this peer.
    Disconnect(NodeNumber),
}

/// The gossip state of one node.
#[derive(Clone, Debug)]
pub struct Gossip {
    settings: Settings,
    me: NodeNumber,
    incarnation: u32,
    sequence: u32,
    random: Random,
    table: Table,
    /// The peers with which this node currently gossips.
    active_view: Vec<NodeNumber>,
    next_round: Option<Duration>,
    next_peer_replacement: Duration,
    last_urgent_round: Option<Duration>,
}

impl Gossip {
    /// Creates the state of a node that knows no peers. `incarnation` must be higher than at its previous start.
    #[must_use]
    pub fn new(settings: Settings, me: NodeNumber, incarnation: u32, seed: u64) -> Gossip {
        Gossip {
            settings,
            me,
            incarnation,
            sequence: 0,
            random: Random::new(seed),
            table: Table::default(),
            active_view: Vec::new(),
            next_round: None,
            next_peer_replacement: Duration::ZERO,
            last_urgent_round: None,
        }
    }

    /// Returns the known loads of the other nodes.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// Returns `own` stamped with this node's number and incarnation and an age of zero.
    #[must_use]
    pub fn stamp_own_entry(&self, own: LoadEntry) -> LoadEntry {
        LoadEntry { node: self.me.0, incarnation: self.incarnation, age_10ms: 0, ..own }
    }

    /// Returns when the next round is due. The caller should tick then; extra ticks are harmless.
    #[must_use]
    pub fn next_round(&self) -> Option<Duration> {
        self.next_round
    }

    /// Handles an event and returns the resulting actions. This is the only method that changes the state.
    pub fn step(&mut self, event: Event<'_>) -> Vec<Action> {
        let me = self.me.0;
        match event {
            Event::Tick { now, own, members } => return self.tick(now, own, members),
            Event::Urgent { now, own } => return self.send_urgent_round(now, own),
            Event::Received { now, message } => {
                if message.cluster == self.settings.cluster && message.sender != me {
                    self.table.merge(message.entries.iter().filter(|entry| entry.node != me), now);
                }
            }
            Event::LoadReported { entry, .. } if entry.node == me => {}
            Event::LoadReported { now, entry } => self.table.merge(std::iter::once(&entry), now),
            Event::Left(node) => {
                self.table.remove_node(node);
                let removed = self.active_view.extract_if(.., |peer| *peer == node);
                return removed.map(Action::Disconnect).collect();
            }
        }
        Vec::new()
    }

    fn tick(&mut self, now: Duration, own: LoadEntry, members: &[NodeNumber]) -> Vec<Action> {
        let mut actions = Vec::new();
        self.table.remove_expired(now);
        self.refresh_view(now, members, &mut actions);
        let due = *self.next_round.get_or_insert_with(|| {
            // Start at a random phase, so that nodes that start together do not all send at once.
            now + self.settings.interval.mul_f64(self.random.next_fraction())
        });
        if now >= due {
            let jitter = 1.0 + ROUND_JITTER * (2.0 * self.random.next_fraction() - 1.0);
            self.next_round = Some(now + self.settings.interval.mul_f64(jitter));
            actions.extend(self.send_round(now, own));
        }
        actions
    }

    fn send_urgent_round(&mut self, now: Duration, own: LoadEntry) -> Vec<Action> {
        if self.last_urgent_round.is_some_and(|last| now.saturating_sub(last) < URGENT_ROUND_INTERVAL_MIN) {
            return Vec::new();
        }
        self.last_urgent_round = Some(now);
        self.send_round(now, own).into_iter().collect()
    }

    fn send_round(&mut self, now: Duration, own: LoadEntry) -> Option<Action> {
        if self.active_view.is_empty() {
            return None;
        }
        self.random.partial_shuffle(&mut self.active_view, FAN_OUT);
        let to = self.active_view.iter().take(FAN_OUT).copied().collect();
        self.sequence = self.sequence.wrapping_add(1);
        let mut entries = vec![self.stamp_own_entry(own)];
        entries.extend(self.table.freshest(now, message::ENTRIES_MAX - 1));
        let message = Message {
            version: message::VERSION,
            cluster: self.settings.cluster,
            sender: self.me.0,
            incarnation: self.incarnation,
            sequence: self.sequence,
            flags: 0,
            entries,
            updates: Vec::new(),
        };
        Some(Action::Send { to, message })
    }

    /// Fills the active view, and periodically replaces one peer so that no part of the cluster stays isolated.
    fn refresh_view(&mut self, now: Duration, members: &[NodeNumber], actions: &mut Vec<Action>) {
        let others = members.len().saturating_sub(usize::from(members.contains(&self.me)));
        // If the view would omit only one peer, include all of them.
        let target_size = if others <= ACTIVE_VIEW_SIZE + 1 { others } else { ACTIVE_VIEW_SIZE };
        if now >= self.next_peer_replacement {
            self.next_peer_replacement = now + PEER_REPLACEMENT_INTERVAL;
            if self.active_view.len() == target_size && target_size < others {
                let replaced = self.active_view.swap_remove(self.random.below(self.active_view.len()));
                actions.push(Action::Disconnect(replaced));
            }
        }
        if self.active_view.len() >= target_size {
            return;
        }
        if target_size == others {
            for peer in members {
                if *peer != self.me && !self.active_view.contains(peer) {
                    self.active_view.push(*peer);
                    actions.push(Action::Connect(*peer));
                }
            }
            return;
        }
        for _ in 0..RANDOM_PICKS_MAX {
            if self.active_view.len() == target_size {
                break;
            }
            let peer = members[self.random.below(members.len())];
            if peer != self.me && !self.active_view.contains(&peer) {
                self.active_view.push(peer);
                actions.push(Action::Connect(peer));
            }
        }
    }
}

/// Number of peers to which each gossip round is sent.
const FAN_OUT: usize = 3;

/// Number of peers with which a node gossips. If the cluster has just one more, the active view holds all of them.
const ACTIVE_VIEW_SIZE: usize = 24;

/// Interval at which one of the peers with which a node gossips is replaced.
const PEER_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum deviation of a gossip round from its schedule, as a fraction of the interval.
const ROUND_JITTER: f64 = 0.1;

/// Minimum time between two unscheduled gossip rounds, which announce a sudden change of load.
const URGENT_ROUND_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Maximum number of random picks for new gossip peers in one tick. The next tick picks any that are still missing.
const RANDOM_PICKS_MAX: usize = 256;

#[cfg(test)]
mod tests;
