//! Counters of the bytes that wardens, relays and migrations carry, from which agents compute the rates in `homing flows`.
//!
//! Counting is a few additions in memory. Nothing is sent anywhere until an agent asks.

use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::channels::protocol::ProcessFd;

/// Counts bytes and messages from its creation on.
#[derive(Clone, Copy, Debug)]
pub struct Counter {
    created_at: Instant,
    bytes: u64,
    messages: u64,
}

impl Default for Counter {
    fn default() -> Counter {
        Counter { created_at: Instant::now(), bytes: 0, messages: 0 }
    }
}

impl Counter {
    /// Counts one message of this size.
    pub fn add(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.messages += 1;
    }

    /// Returns the totals so far.
    #[must_use]
    pub fn read(&self) -> Reading {
        let age_ms = u64::try_from(self.created_at.elapsed().as_millis()).ok();
        Reading { bytes: self.bytes, messages: self.messages, age_ms }
    }
}

/// The totals of a counter. Relays send it to newer agents, so it must never gain fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Number of bytes.
    pub bytes: u64,
    /// Number of messages.
    pub messages: u64,
    /// Time since the counter started at zero, if known.
    pub age_ms: Option<u64>,
}

/// The counters that a guest warden keeps for its family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamilyTraffic {
    /// The forwarded calls and their input buffers.
    pub to_home: Reading,
    /// The replies and their output buffers.
    pub from_home: Reading,
    /// The writes to direct channels, by the node of the reader.
    pub direct: Vec<(String, Reading)>,
    /// The reads and writes on each open descriptor that has had any, whether forwarded or on a direct channel.
    pub descriptors: Vec<(ProcessFd, Reading)>,
}
