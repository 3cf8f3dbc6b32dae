//! Raft snapshots: creation, installation, log compaction, and validation of the stored log.

use transport::wire::{WireError, stored};

use super::{FatalError, RaftCore};
use crate::raft_types::{LogWriter, Snapshot, StoredHardState, StoredLog, VoterConfig, WriteBatch};
use crate::{State, StorageFormat};

impl RaftCore {
    /// Installs a snapshot from the leader, replacing the whole log. Returns the batch that does the same on disk.
    pub(super) fn install_snapshot(&mut self, snapshot: Snapshot) -> Result<WriteBatch, FatalError> {
        self.state = decode_state(snapshot.index, &snapshot.state)?;
        self.conf = snapshot.conf.clone();
        self.next_compaction = compaction_after(snapshot.index, Some(&snapshot));
        let compact_through = Some((snapshot.index, snapshot.term));
        Ok(WriteBatch { clear_log: true, compact_through, snapshot: Some(snapshot), ..WriteBatch::default() })
    }

    /// Replaces old entries with a snapshot once enough have accumulated. Keeps the most recent ones, so that a server
    /// that was down briefly needs no snapshot.
    pub(super) fn compact_log(&mut self, disk: &mut dyn LogWriter) -> Result<(), FatalError> {
        let applied = self.state.applied();
        if applied < self.next_compaction {
            return Ok(());
        }
        let Some(snapshot) = self.create_snapshot()? else {
            // Let the log grow. Failing here would stop all commits, including those that delete jobs and shrink the
            // state.
            self.next_compaction = compaction_after(applied, None);
            return Ok(());
        };
        let log = self.node.store();
        let start = applied.saturating_sub(ENTRIES_KEPT_BY_COMPACTION).max(log.compacted_index());
        let compact_through = Some((start, log.term_at(start).unwrap_or(snapshot.term)));
        let hard_state = Some(log.hard_state.clone());
        let snapshot = Some(snapshot);
        let batch = WriteBatch { snapshot, compact_through, hard_state, ..WriteBatch::default() };
        self.next_compaction = compaction_after(applied, batch.snapshot.as_ref());
        self.persist_batch(&batch, disk)
    }

    /// Returns a snapshot of the replicated state, or `None` if the state is too large to encode.
    pub(super) fn create_snapshot(&self) -> Result<Option<Snapshot>, FatalError> {
        let index = self.state.applied();
        let encoded = self.state.encode().inspect_err(|error| {
            tracing::error!(
                "replicated state is too large for a snapshot, so the Raft log cannot be compacted: {error}"
            );
        });
        let Ok(state) = encoded else { return Ok(None) };
        let missing = || FatalError::Corrupt(format!("log entry {index} is missing"));
        let term = self.node.store().term_at(index).ok_or_else(missing)?;
        Ok(Some(Snapshot { index, term, conf: self.conf.clone(), state }))
    }
}

/// Returns the index at which the log is compacted next, after `snapshot` was taken at `index`. The interval grows with
/// the snapshot, so that the cost for each entry does not.
pub(super) fn compaction_after(index: u64, snapshot: Option<&Snapshot>) -> u64 {
    let entries = snapshot.map_or(0, |snapshot| snapshot.state.len() as u64) / SNAPSHOT_BYTES_PER_ENTRY;
    index.saturating_add(entries.clamp(COMPACT_AFTER_ENTRIES_MIN, COMPACT_AFTER_ENTRIES_MAX))
}

/// Returns the initial disk contents of a cluster's first server, with `state` as the replicated state.
///
/// The log starts with a snapshot, so that every joining server receives the state and the voters as a snapshot.
///
/// # Errors
/// Fails if the state cannot be encoded.
pub fn bootstrap_batch(id: u64, state: &State) -> Result<WriteBatch, FatalError> {
    first_batch(id, state, 1)
}

/// Like [`bootstrap_batch`], for a log that starts in this term.
pub(crate) fn first_batch(id: u64, state: &State, term: u64) -> Result<WriteBatch, FatalError> {
    let index = state.applied();
    let encoded = state.encode().map_err(|error| FatalError::Disk(error.to_string()))?;
    let conf = VoterConfig { voters: vec![id], ..VoterConfig::default() };
    let hard_state = Some(StoredHardState { term, vote: 0, commit: index });
    let snapshot = Some(Snapshot { index, term, conf, state: encoded });
    Ok(WriteBatch { snapshot, compact_through: Some((index, term)), hard_state, ..WriteBatch::default() })
}

/// Decodes the replicated state from the snapshot taken at `index`.
///
/// # Errors
/// [`FatalError::UndecodableData`] if the state is malformed or belongs to another index.
pub fn decode_state(index: u64, encoded: &[u8]) -> Result<State, FatalError> {
    let undecodable = |error: WireError| FatalError::UndecodableData { index, reason: error.to_string() };
    let state: State = stored::decode_large(encoded).map_err(undecodable)?;
    if state.format() != StorageFormat::of_encoded(encoded).map_err(undecodable)? {
        let reason = format!("the snapshot is not encoded in its state's storage format {}", state.format());
        return Err(FatalError::UndecodableData { index, reason });
    }
    if state.applied() != index {
        let reason = format!("snapshot at index {index} contains the state at index {}", state.applied());
        return Err(FatalError::UndecodableData { index, reason });
    }
    Ok(state)
}

/// Checks the stored log for gaps and out-of-range indices, on which the raft crate would panic and kill the agent.
pub(super) fn validate_log(saved: &StoredLog) -> Result<(), FatalError> {
    let (start, commit) = (saved.compacted_index_and_term.0, saved.hard_state.commit);
    let mut last = start;
    for entry in &saved.entries {
        last += 1;
        if entry.index != last {
            return Err(FatalError::Corrupt(format!("entry {last} is missing")));
        }
    }
    let snapshot = saved.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    if !(start..=last).contains(&snapshot) {
        let reason =
            format!("snapshot index {snapshot} is outside the stored entries {} to {last}", start + 1);
        return Err(FatalError::Corrupt(reason));
    }
    if !(snapshot..=last).contains(&commit) {
        let reason = format!("commit index {commit} is out of range; the last stored index is {last}");
        return Err(FatalError::Corrupt(reason));
    }
    Ok(())
}

/// Minimum number of entries that are applied between two compactions.
const COMPACT_AFTER_ENTRIES_MIN: u64 = 1024;

/// Maximum number of entries between two compactions. The server does not respond while it deletes them.
const COMPACT_AFTER_ENTRIES_MAX: u64 = 16_384;

/// Between those limits, the bytes of snapshots that are written for each entry.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 1024;

/// Number of recent entries that compaction keeps.
const ENTRIES_KEPT_BY_COMPACTION: u64 = 256;
