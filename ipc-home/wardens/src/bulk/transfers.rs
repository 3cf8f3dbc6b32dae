//! State of incoming memory transfers that are in progress or have failed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::pages::PageRun;

use super::Target;
use super::error::ReceiveError;
use crate::memory::MemoryMessage;
use crate::parts::Reassembler;

#[derive(Default)]
pub(super) struct Transfers {
    /// Lowest transfer ID that is still accepted.
    pub(super) lowest_accepted: u64,
    /// Destination of each process's pages, or `None` if the process has exited.
    pub(super) targets: HashMap<HomePid, Option<Arc<Target>>>,
    /// Running digest of each transfer in progress.
    pub(super) digests: HashMap<u64, digest::Transfer>,
    pub(super) complete: HashSet<u64>,
    /// Per transfer, the batches (PID and pages) that failed their digest check since the last mark.
    pub(super) damaged: HashMap<u64, Vec<(HomePid, Vec<PageRun>)>>,
    /// Per transfer, the number of consecutive acknowledgements that reported corrupted batches.
    pub(super) damaged_acks: HashMap<u64, u32>,
    /// The error of each failed transfer, for callers that wait for it.
    pub(super) failures: BTreeMap<u64, Arc<ReceiveError>>,
    /// The list of mappings that is arriving in parts, and its transfer.
    parts: (u64, Reassembler),
}

impl Transfers {
    /// Creates an empty state that ignores transfers before `first`.
    pub(super) fn starting_at(first: u64) -> Transfers {
        Transfers { lowest_accepted: first, ..Transfers::default() }
    }

    /// Returns a whole frame: this one, or the one that this part completes.
    pub(super) fn assemble(&mut self, frame: MemoryMessage) -> Option<MemoryMessage> {
        let MemoryMessage::Part { transfer, part } = frame else { return Some(frame) };
        if transfer < self.lowest_accepted {
            return None;
        }
        if self.parts.0 != transfer {
            self.parts = (transfer, Reassembler::default());
        }
        self.parts.1.add(&part)
    }

    /// Drops the state of a finished transfer. A failure stays recorded, because more of its frames may arrive.
    pub(super) fn forget(&mut self, transfer: u64) {
        self.digests.remove(&transfer);
        self.complete.remove(&transfer);
        self.damaged.remove(&transfer);
        self.damaged_acks.remove(&transfer);
    }

    /// Returns the number of entries kept for open transfers. It must be limited, because the sender chooses the
    /// transfer IDs.
    pub(super) fn open_count(&self) -> usize {
        self.digests.len() + self.complete.len() + self.damaged.len() + self.damaged_acks.len()
    }
}
