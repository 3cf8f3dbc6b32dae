//! Plain types for the Raft log and Raft messages, as stored on disk and sent between servers.
//!
//! They correspond to the raft crate's types, whose protobuf encoding is never parsed here because the parser recurses
//! without a limit (RUSTSEC-2024-0437).

use serde::{Deserialize, Serialize};

/// An entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Type of the payload.
    pub kind: EntryKind,
    /// Raft term in which the entry was proposed.
    pub term: u64,
    /// Log index, starting at 1.
    pub index: u64,
    /// An encoded [`Proposal`](super::Proposal) or configuration change, or empty.
    #[serde(with = "transport::wire::bytes")]
    pub data: Vec<u8>,
}

/// Payload type of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    /// A proposal, or the empty entry with which a new leader starts its term.
    Normal,
    /// A configuration change for one server.
    ConfChange,
    /// A configuration change for several servers or, if empty, the end of a joint configuration.
    ConfChangeV2,
}

/// The Raft configuration: voters and learners, by Raft ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterConfig {
    /// Servers that vote.
    pub voters: Vec<u64>,
    /// Servers that replicate the log without voting.
    pub learners: Vec<u64>,
    /// Voters of the old configuration, which still vote during a joint configuration.
    pub voters_outgoing: Vec<u64>,
    /// Servers that become learners when the joint configuration ends.
    pub learners_next: Vec<u64>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

impl VoterConfig {
    /// Returns whether server `id` is a voter, an outgoing voter or a learner.
    #[must_use]
    pub fn contains(&self, id: u64) -> bool {
        [&self.voters, &self.learners, &self.voters_outgoing].iter().any(|ids| ids.contains(&id))
    }
}

/// The Raft hard state, which must survive a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHardState {
    /// Latest term that the server has seen.
    pub term: u64,
    /// Raft ID of the candidate that the server voted for in that term, or 0.
    pub vote: u64,
    /// Highest index that the server knows to be committed.
    pub commit: u64,
}

/// A snapshot of the replicated state, which replaces the log entries up to its index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Index of the last entry included.
    pub index: u64,
    /// Term of the last entry included.
    pub term: u64,
    /// Voter configuration as of `index`.
    pub conf: VoterConfig,
    /// The encoded [`State`](super::State) as of `index`.
    pub state: Vec<u8>,
}

/// A Raft message between servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Numeric value of the raft crate's `MessageType`.
    pub kind: i32,
    /// Raft ID of the recipient.
    pub to: u64,
    /// Raft ID of the sender.
    pub from: u64,
    /// The sender's term.
    pub term: u64,
    /// The term of the entry before `entries`.
    pub log_term: u64,
    /// Index of the entry before `entries`; for messages other than appends, the meaning depends on `kind`.
    pub index: u64,
    /// Entries to append.
    pub entries: Vec<Entry>,
    /// The sender's commit index.
    pub commit: u64,
    /// Term of the entry at `commit`.
    pub commit_term: u64,
    /// Snapshot to install. Its state is left empty on the wire and follows the message as raw bytes.
    pub snapshot: Option<Snapshot>,
    /// The sender needs a snapshot of at least this index.
    pub request_snapshot: u64,
    /// Whether the sender rejects the request that this message replies to.
    pub reject: bool,
    /// Log index from which the leader should retry after a rejection.
    pub reject_hint: u64,
    /// Opaque data of the raft crate, which the recipient echoes in its reply.
    pub context: Vec<u8>,
    /// The sender's priority in leader elections, in a request for a vote.
    pub priority: i64,
}

/// One disk transaction. It must be durable before any message that depends on it is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// New snapshot, which replaces the stored one.
    pub snapshot: Option<Snapshot>,
    /// Index and term after which the log now starts; earlier entries are deleted.
    pub compact_through: Option<(u64, u64)>,
    /// Whether all stored entries are deleted first.
    pub clear_log: bool,
    /// Entries to append. They replace stored entries with the same or a later index.
    pub new_entries: Vec<Entry>,
    /// New hard state, which replaces the stored one.
    pub hard_state: Option<StoredHardState>,
}

/// The Raft state that a server reads from its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredLog {
    /// Latest snapshot; `None` on a server that has just joined.
    pub snapshot: Option<Snapshot>,
    /// Index and term of the entry that precedes the first stored entry.
    pub compacted_index_and_term: (u64, u64),
    /// Log entries, in order and without gaps.
    pub entries: Vec<Entry>,
    /// Latest hard state.
    pub hard_state: StoredHardState,
}

impl StoredLog {
    /// Applies a batch to this in-memory copy of the log, with the same result as writing it to disk.
    pub fn apply_batch(&mut self, batch: &WriteBatch) {
        if batch.clear_log {
            self.entries.clear();
        }
        if let Some(snapshot) = &batch.snapshot {
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(start) = batch.compact_through {
            self.compacted_index_and_term = start;
            self.entries.retain(|entry| entry.index > start.0);
        }
        if let Some(first) = batch.new_entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend(batch.new_entries.iter().cloned());
        }
        if let Some(hard_state) = &batch.hard_state {
            self.hard_state = hard_state.clone();
        }
    }
}

/// Durable storage for the Raft log.
pub trait LogWriter {
    /// Writes a batch atomically, and returns once it would survive a power failure.
    ///
    /// # Errors
    /// After a failed write the server must stop, because acknowledged data may be lost.
    fn write(&mut self, batch: &WriteBatch) -> std::io::Result<()>;
}
