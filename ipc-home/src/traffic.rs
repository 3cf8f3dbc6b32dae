//! Counters of the bytes that wardens, relays and migrations carry, from which agents compute the rates in `homing flows`.
//!
//! Counting is a few additions in memory. Nothing is sent anywhere until an agent asks.

use std::time::Instant;

pub use ipc_messages::traffic::{FamilyTraffic, Reading};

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
