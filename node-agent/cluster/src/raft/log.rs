//! The in-memory copy of the on-disk log, which the raft crate reads through its `Storage` trait.

use std::cell::Cell;

use raft::eraftpb::Entry;
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::convert::{conf_in, entry_in, hard_in, snapshot_in};
use super::eraftpb;
use crate::rows::{Batch, Conf, Hard, Saved, Snapshot};

/// In-memory copy of the Raft log and of the hard state.
#[derive(Debug)]
pub(super) struct Log {
    entries: Vec<Entry>,
    /// Index and term of the entry that precedes the first stored entry.
    start: (u64, u64),
    pub(super) hard: Hard,
    /// Voter configuration at the index of the on-disk snapshot, which is where the log resumes after a restart.
    conf: Conf,
    /// Snapshot to send to a Raft server that needs entries which have been compacted away.
    fresh: Option<Snapshot>,
    /// Set when a lagging Raft server needs a snapshot and `cached_snapshot` is missing or too old for it.
    wanted: Cell<bool>,
}

impl Log {
    pub(super) fn new(saved: &Saved) -> Log {
        Log {
            entries: saved.entries.iter().map(entry_in).collect(),
            start: saved.start,
            hard: saved.hard.clone(),
            conf: saved.snapshot.as_ref().map(|snapshot| snapshot.conf.clone()).unwrap_or_default(),
            fresh: None,
            wanted: Cell::new(false),
        }
    }

    /// Applies a batch that was written to disk to the in-memory log.
    pub(super) fn take(&mut self, batch: &Batch) {
        if batch.clear {
            self.entries.clear();
        }
        if let Some(start) = batch.start {
            self.start = start;
            self.entries.retain(|entry| entry.index > start.0);
            self.fresh = None;
        }
        if let Some(first) = batch.append.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(batch.append.iter().map(entry_in));
        }
        if let Some(hard) = &batch.hard {
            self.hard = hard.clone();
        }
    }

    /// Returns whether the raft crate is waiting for [`Log::set_snapshot`], and clears that flag.
    pub(super) fn wants_snapshot(&self) -> bool {
        self.wanted.take()
    }

    /// Caches a snapshot to send to lagging Raft servers.
    pub(super) fn offer(&mut self, snapshot: Snapshot) {
        self.fresh = Some(snapshot);
    }

    /// Returns the index of the entry that precedes the first stored entry.
    pub(super) fn start(&self) -> u64 {
        self.start.0
    }

    pub(super) fn last(&self) -> u64 {
        self.entries.last().map_or(self.start.0, |entry| entry.index)
    }

    fn at(&self, index: u64) -> Option<&Entry> {
        let place = index.checked_sub(self.start.0 + 1)?;
        self.entries.get(usize::try_from(place).ok()?)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.start.0 { Some(self.start.1) } else { self.at(index).map(|entry| entry.term) }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: hard_in(&self.hard), conf_state: conf_in(&self.conf) })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.start.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let mut entries: Vec<Entry> = (low..high).filter_map(|index| self.at(index).cloned()).collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.start.0 {
            return Err(StorageError::Compacted.into());
        }
        self.term_at(index).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns a snapshot for server `to`. It must list `to` as a voter or learner, or that server ignores it.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        match &self.fresh {
            Some(snapshot)
                if snapshot.index >= request_index.max(self.start.0) && snapshot.conf.names(to) =>
            {
                Ok(snapshot_in(snapshot))
            }
            _ => {
                self.wanted.set(true);
                // This is the only error that the raft crate accepts here without panicking; it retries later.
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}
