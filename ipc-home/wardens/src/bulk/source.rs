//! Describes a process whose memory is sent, and the statistics of a transfer.

use std::sync::Arc;

use machine::pid::{HomePid, LocalPid};
use migration::travel::digest;
use migration::travel::layout::InspectedAt;
use migration::travel::pages::DirtyCriterion;
use migration::travel::tracking::SharedWriteHistory;
use migration::travel::uffd_events::UffdEvents;
use serde::{Deserialize, Serialize};

/// A process whose memory is sent.
#[derive(Debug)]
pub(crate) struct Source {
    /// PID of the process at home.
    pub pid: HomePid,
    /// PID of the process in this node's PID namespace.
    pub local_pid: LocalPid,
    /// Whether the process is at home or at a guest, which determines how its mappings are read.
    pub site: InspectedAt,
    /// How to detect modified pages in a mapping that is backed by a file at home.
    pub dirty_criterion: DirtyCriterion,
    /// The process's userfaultfd events, for tracking dirty pages. Without them, nothing is sent until the process is
    /// frozen.
    pub uffd_events: Option<Arc<UffdEvents>>,
    /// At a guest, the record of which pages the process has written in mappings of files at home.
    pub write_history: SharedWriteHistory,
    /// Pages that hold homing's own code and are not sent.
    pub excluded_pages: Vec<u64>,
    /// At home, the UID that must be allowed to read the memory. A running process can execute a more privileged
    /// program at any time.
    pub reader_uid: Option<u32>,
}

/// Statistics of a memory transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransferStats {
    /// Bytes of pages before compression.
    pub raw_bytes: u64,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// Number of pre-copy rounds while the program ran.
    pub rounds: u32,
    /// Estimated time in milliseconds to send the memory left after the last pre-copy round, if it can be estimated.
    pub remainder_ms: u64,
    /// Bytes per second that the program dirtied during the rounds.
    pub dirty_rate: u64,
}

/// Statistics of the memory sent after the program was frozen, and the expected digest of the whole transfer.
pub(crate) type FinalRoundSummary = (TransferStats, digest::Transfer);

impl std::ops::AddAssign for TransferStats {
    fn add_assign(&mut self, more: TransferStats) {
        // The values may come from a peer, so saturate instead of overflowing.
        self.raw_bytes = self.raw_bytes.saturating_add(more.raw_bytes);
        self.wire_bytes = self.wire_bytes.saturating_add(more.wire_bytes);
        self.rounds = self.rounds.saturating_add(more.rounds);
        self.remainder_ms = self.remainder_ms.max(more.remainder_ms);
        self.dirty_rate = self.dirty_rate.max(more.dirty_rate);
    }
}
