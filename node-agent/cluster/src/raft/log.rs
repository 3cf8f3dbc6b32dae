//! The in-memory copy of the on-disk log, which the raft crate reads through its `Storage` trait.

use std::cell::Cell;

use raft::eraftpb::Entry;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::convert::{conf_to_raft, entry_to_raft, hard_state_to_raft, snapshot_to_raft};
use super::eraftpb;
use crate::raft_types::{Snapshot, StoredHardState, StoredLog, VoterConfig, WriteBatch};

/// In-memory copy of the Raft log and of the hard state.
#[derive(Debug)]
pub(super) struct MemoryLog {
    entries: Vec<Entry>,
    /// Index and term of the entry that precedes the first stored entry.
    compacted_index_and_term: (u64, u64),
    pub(super) hard_state: StoredHardState,
    /// Voter configuration at the index of the on-disk snapshot, which is where the log resumes after a restart.
    conf: VoterConfig,
    /// Snapshot to send to a Raft server that needs entries which have been compacted away.
    cached_snapshot: Option<Snapshot>,
    /// Set when a lagging Raft server needs a snapshot and `cached_snapshot` is missing or too old for it.
    snapshot_requested: Cell<bool>,
}

impl MemoryLog {
    pub(super) fn new(saved: &StoredLog) -> MemoryLog {
        MemoryLog {
            entries: saved.entries.iter().map(entry_to_raft).collect(),
            compacted_index_and_term: saved.compacted_index_and_term,
            hard_state: saved.hard_state.clone(),
            conf: saved.snapshot.as_ref().map(|snapshot| snapshot.conf.clone()).unwrap_or_default(),
            cached_snapshot: None,
            snapshot_requested: Cell::new(false),
        }
    }

    /// Applies a batch that was written to disk to the in-memory log.
    pub(super) fn apply_batch(&mut self, batch: &WriteBatch) {
        if batch.clear_log {
            self.entries.clear();
        }
        if let Some(start) = batch.compact_through {
            self.compacted_index_and_term = start;
            self.entries.retain(|entry| entry.index > start.0);
            self.cached_snapshot = None;
        }
        if let Some(first) = batch.new_entries.first() {
            let kept = self.entries.partition_point(|entry| entry.index < first.index);
            self.entries.truncate(kept);
            self.entries.extend(batch.new_entries.iter().map(entry_to_raft));
        }
        if let Some(hard) = &batch.hard_state {
            self.hard_state = hard.clone();
        }
    }

    /// Returns whether the raft crate is waiting for [`MemoryLog::set_snapshot`], and clears that flag.
    pub(super) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }

    /// Caches a snapshot to send to lagging Raft servers.
    pub(super) fn set_snapshot(&mut self, snapshot: Snapshot) {
        self.cached_snapshot = Some(snapshot);
    }

    /// Returns the index of the entry that precedes the first stored entry.
    pub(super) fn compacted_index(&self) -> u64 {
        self.compacted_index_and_term.0
    }

    /// Returns the index of the last log entry, or that of the last compacted entry if the log is empty.
    pub(super) fn last_stored_index(&self) -> u64 {
        self.entries.last().map_or(self.compacted_index_and_term.0, |entry| entry.index)
    }

    fn entry_at(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.compacted_index_and_term.0 + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.compacted_index_and_term.0 {
            Some(self.compacted_index_and_term.1)
        } else {
            self.entry_at(index).map(|entry| entry.term)
        }
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(hard_state_to_raft(&self.hard_state), conf_to_raft(&self.conf)))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted_index_and_term.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last_stored_index() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let mut entries: Vec<Entry> = (low..high).filter_map(|index| self.entry_at(index).cloned()).collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.compacted_index_and_term.0 {
            return Err(StorageError::Compacted.into());
        }
        self.term_at(index).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted_index_and_term.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_stored_index())
    }

    /// Returns a snapshot for server `to`. It must list `to` as a voter or learner, or that server ignores it.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        if let Some(snapshot) = &self.cached_snapshot
            && snapshot.index >= request_index.max(self.compacted_index_and_term.0)
            && snapshot.conf.contains(to)
        {
            return Ok(snapshot_to_raft(snapshot));
        }
        self.snapshot_requested.set(true);
        // This is the only error that the raft crate accepts here without panicking; it retries later.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
