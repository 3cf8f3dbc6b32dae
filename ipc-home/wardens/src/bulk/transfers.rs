//! State of incoming memory transfers that are in progress or have failed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use machine::pid::HomePid;
use migration::arrive::filler::MemoryFiller;
use migration::travel::digest;
use migration::travel::pages::PageRun;

use super::error::ReceiveError;
use super::{PageSink, TransferError};
use crate::memory::MemoryMessage;
use crate::parts::Reassembler;

/// The state of the memory transfers that a warden is receiving or has failed to receive.
#[derive(Default)]
pub(super) struct IncomingTransfers {
    /// Lowest transfer ID that is still accepted.
    pub(super) lowest_accepted_id: u64,
    /// Destination of each process's pages, or `None` if the process has exited.
    pub(super) targets: HashMap<HomePid, Option<Arc<PageSink>>>,
    /// The faster way to write each process's pages, until the first round has ended.
    pub(super) fillers: HashMap<HomePid, MemoryFiller>,
    /// Running digest of each transfer in progress.
    pub(super) digests: HashMap<u64, digest::Transfer>,
    /// The transfers whose pages have all been written.
    pub(super) completed_ids: HashSet<u64>,
    /// Per transfer, the batches (PID and pages) that failed their digest check since the last acknowledgement.
    pub(super) corrupted_batches: HashMap<u64, Vec<(HomePid, Vec<PageRun>)>>,
    /// Per transfer, the number of consecutive acknowledgements that reported corrupted batches.
    pub(super) corrupt_ack_streaks: HashMap<u64, u32>,
    /// The error of each failed transfer, for callers that wait for it.
    pub(super) failures: BTreeMap<u64, Arc<ReceiveError>>,
    /// The ID of a transfer, and the pieces received so far of its `Layout` message that exceeds one frame.
    partial_layout: (u64, Reassembler),
}

impl IncomingTransfers {
    /// Creates an empty state that ignores transfers before `first`.
    pub(super) fn starting_at(first: u64) -> IncomingTransfers {
        IncomingTransfers { lowest_accepted_id: first, ..IncomingTransfers::default() }
    }

    /// Returns a memory message unchanged, unless it is a piece of a larger one. Pieces are collected, and the last one
    /// yields the reassembled message.
    pub(super) fn reassemble(&mut self, frame: MemoryMessage) -> Option<MemoryMessage> {
        let MemoryMessage::Fragment { transfer, part } = frame else { return Some(frame) };
        if transfer < self.lowest_accepted_id {
            return None;
        }
        if self.partial_layout.0 != transfer {
            self.partial_layout = (transfer, Reassembler::default());
        }
        self.partial_layout.1.add(&part)
    }

    /// Records where the pages of a process go from now on. `None` means that it has exited.
    pub(super) fn set_target(&mut self, pid: HomePid, mut target: Option<PageSink>) {
        self.fillers.extend(target.as_mut().and_then(|target| Some((pid, target.filler.take()?))));
        self.targets.insert(pid, target.map(Arc::new));
    }

    /// Returns the digest or the error of a transfer that has ended, or `None` while it is in progress.
    pub(super) fn take_result(&mut self, transfer: u64) -> Option<Result<digest::Transfer, TransferError>> {
        let result = match self.failures.get(&transfer) {
            Some(failure) => Err(TransferError::Receive(Arc::clone(failure))),
            None if transfer < self.lowest_accepted_id => return Some(Err(TransferError::Cancelled)),
            None if !self.completed_ids.contains(&transfer) => return None,
            None => Ok(self.digests.get(&transfer).copied().unwrap_or_default()),
        };
        self.remove_finished(transfer);
        Some(result)
    }

    /// Drops the state of a finished transfer. A failure stays recorded, because more of its frames may arrive.
    pub(super) fn remove_finished(&mut self, transfer: u64) {
        self.fillers.clear();
        self.digests.remove(&transfer);
        self.completed_ids.remove(&transfer);
        self.corrupted_batches.remove(&transfer);
        self.corrupt_ack_streaks.remove(&transfer);
    }

    /// Returns the number of entries kept for open transfers. It must be limited, because the sender chooses the
    /// transfer IDs.
    pub(super) fn open_entry_count(&self) -> usize {
        self.digests.len()
            + self.completed_ids.len()
            + self.corrupted_batches.len()
            + self.corrupt_ack_streaks.len()
    }
}
