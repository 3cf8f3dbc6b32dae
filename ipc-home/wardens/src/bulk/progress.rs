//! Progress counters of a memory transfer.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Transfer progress, updated by the pages thread and read by the warden's main thread.
#[derive(Debug, Default)]
pub(crate) struct TransferProgress {
    round: AtomicU32,
    bytes: AtomicU64,
}

impl TransferProgress {
    /// Resets the counters for a new transfer.
    pub(crate) fn reset(&self) {
        self.round.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
    }

    pub(super) fn next_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds to the number of page bytes sent or received.
    pub(super) fn add_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the current round (starting at 1) and the bytes transferred so far.
    pub(crate) fn round_and_bytes(&self) -> (u32, u64) {
        (self.round.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}
