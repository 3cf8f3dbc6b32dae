//! Progress counters of a memory transfer.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

/// Transfer progress, updated by the pages thread and read by the warden's main thread.
#[derive(Debug, Default)]
pub(crate) struct TransferProgress {
    round: AtomicU32,
    bytes: AtomicU64,
    announced_total: AtomicU64,
}

/// The counters of a [`TransferProgress`] at one moment. Bytes are counted before compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgressSnapshot {
    /// Pre-copy round, from 1; 0 before the first.
    pub round: u32,
    /// Bytes sent or received so far.
    pub bytes: u64,
    /// The value that `bytes` will have after the current round. Only the sender knows it.
    pub bytes_total: Option<u64>,
}

impl TransferProgress {
    /// Resets the counters for a new transfer.
    pub(crate) fn reset(&self) {
        self.round.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
        self.announced_total.store(0, Ordering::Relaxed);
    }

    pub(super) fn next_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Announces that this many page bytes are about to be sent, in addition to those counted so far.
    pub(super) fn announce_bytes(&self, bytes: u64) {
        self.announced_total.store(self.bytes.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
    }

    /// Adds to the number of page bytes sent or received.
    pub(super) fn add_bytes(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> ProgressSnapshot {
        let (round, bytes) = (self.round.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed));
        let announced = self.announced_total.load(Ordering::Relaxed);
        // Pages that are sent again after corruption were not announced.
        ProgressSnapshot { round, bytes, bytes_total: (announced > 0).then_some(announced.max(bytes)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_grows_with_each_round() {
        let progress = TransferProgress::default();
        assert_eq!(progress.snapshot().bytes_total, None);
        progress.announce_bytes(100);
        // The program has unmapped the rest.
        progress.add_bytes(90);
        assert_eq!(progress.snapshot().bytes_total, Some(100));
        progress.announce_bytes(30);
        assert_eq!(progress.snapshot().bytes_total, Some(120));
        progress.add_bytes(40);
        assert_eq!(progress.snapshot().bytes_total, Some(130));
        progress.reset();
        assert_eq!(progress.snapshot(), ProgressSnapshot { round: 0, bytes: 0, bytes_total: None });
    }
}
