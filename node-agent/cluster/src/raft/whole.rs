//! Raft snapshots: creation, installation, log compaction, and validation of the stored log.

use super::{Broken, Core};
use crate::rows::{Batch, Conf, Disk, Entry, Hard, Saved, Snapshot};
use crate::state::State;

impl Core {
    /// Installs a snapshot from the leader, replacing the whole log.
    pub(super) fn install(&mut self, snapshot: &Snapshot, batch: &mut Batch) -> Result<(), Broken> {
        self.state = decode(snapshot.index, &snapshot.state)?;
        self.conf = snapshot.conf.clone();
        self.snapshot_at = snapshot.index;
        batch.clear = true;
        batch.start = Some((snapshot.index, snapshot.term));
        batch.snapshot = Some(snapshot.clone());
        Ok(())
    }

    /// Replaces old entries with a snapshot once enough have accumulated. Keeps the most recent ones, so that a server
    /// that was down briefly needs no snapshot.
    pub(super) fn compact(&mut self, disk: &mut dyn Disk) -> Result<(), Broken> {
        let applied = self.state.applied();
        if applied < self.snapshot_at + COMPACT_AFTER {
            return Ok(());
        }
        let Some(snapshot) = self.snapshot()? else {
            // Let the log grow. Failing here would stop all commits, including those that delete jobs and shrink the
            // state.
            self.snapshot_at = applied;
            return Ok(());
        };
        let start = applied.saturating_sub(ENTRIES_KEPT).max(self.node.store().start());
        let term = self.node.store().term_at(start).unwrap_or(snapshot.term);
        let hard = Some(self.node.store().hard.clone());
        let batch = Batch { snapshot: Some(snapshot), start: Some((start, term)), hard, ..Batch::default() };
        self.snapshot_at = applied;
        self.write(&batch, disk)
    }

    /// Returns a snapshot of the replicated state, or `None` if the state is too large to encode.
    pub(super) fn snapshot(&self) -> Result<Option<Snapshot>, Broken> {
        let index = self.state.applied();
        let mut state = Vec::new();
        if let Err(error) = transport::wire::encode_long(&self.state, &mut state) {
            tracing::error!("replicated state is too large for a snapshot, so the Raft log cannot be compacted: {error}");
            return Ok(None);
        }
        let term = self.node.store().term_at(index).ok_or(Broken::Damaged(format!("log entry {index} is missing")))?;
        Ok(Some(Snapshot { index, term, conf: self.conf.clone(), state }))
    }
}

/// Returns the initial disk contents of a cluster's first server, with `state` as the replicated state.
///
/// The log starts with a snapshot, so that every joining server receives the state and the voters as a snapshot.
///
/// # Errors
/// Fails if the state cannot be encoded.
pub fn founded(id: u64, state: &State) -> Result<Batch, Broken> {
    let (index, term) = (state.applied(), 1);
    let mut encoded = Vec::new();
    transport::wire::encode_long(state, &mut encoded).map_err(|error| Broken::Disk(error.to_string()))?;
    let conf = Conf { voters: vec![id], ..Conf::default() };
    let hard = Hard { term, vote: 0, commit: index };
    let snapshot = Snapshot { index, term, conf, state: encoded };
    Ok(Batch { snapshot: Some(snapshot), start: Some((index, term)), hard: Some(hard), ..Batch::default() })
}

/// Decodes the replicated state from the snapshot taken at `index`.
///
/// # Errors
/// [`FatalError::Undecodable`] if the state is malformed or belongs to another index.
pub fn decode(index: u64, encoded: &[u8]) -> Result<State, Broken> {
    let state: State = transport::wire::decode_long(encoded)
        .map_err(|error| Broken::Language { index, reason: error.to_string() })?;
    if state.applied() != index {
        let reason = format!("snapshot at index {index} contains the state at index {}", state.applied());
        return Err(Broken::Language { index, reason });
    }
    Ok(state)
}

/// Checks the stored log for gaps and out-of-range indices, on which the raft crate would panic and kill the agent.
pub(super) fn check(saved: &Saved) -> Result<(), String> {
    let Saved { snapshot, start, entries, hard } = saved;
    let mut expected = start.0;
    for Entry { index, .. } in entries {
        expected += 1;
        if *index != expected {
            return Err(format!("entry {expected} is missing"));
        }
    }
    let at = snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    if at < start.0 || at > expected {
        return Err(format!("snapshot index {at} is outside the stored entries {} to {expected}", start.0 + 1));
    }
    if hard.commit < at || hard.commit > expected {
        return Err(format!("commit index {} is out of range; the last stored index is {expected}", hard.commit));
    }
    Ok(())
}

/// Number of entries applied since the last snapshot that triggers compaction.
const COMPACT_AFTER: u64 = 1024;

/// Number of recent entries that compaction keeps.
const ENTRIES_KEPT: u64 = 256;
