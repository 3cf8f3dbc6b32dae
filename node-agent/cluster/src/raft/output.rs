//! Output and errors of the Raft state machine.

use raft::eraftpb;

use super::convert::message_from_raft;
use crate::raft_types::Message;
use crate::request::{Proposal, ProposalId};
use crate::state::Outcome;

/// Output of one round of Raft processing.
#[derive(Debug, Default)]
pub struct RaftOutput {
    /// Messages to send to other Raft servers. Any of them may be lost.
    pub messages: Vec<Message>,
    /// Entries committed since the previous output, in log order.
    pub committed: Vec<CommittedEntry>,
    /// Whether the replicated state was replaced by a snapshot instead of being updated entry by entry.
    pub snapshot_installed: bool,
}

/// A log entry that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Log index of the entry.
    pub index: u64,
    /// The proposal in the entry; `None` for Raft's internal entries.
    pub proposal: Option<Proposal>,
    /// ID of the proposal and the result of applying it.
    pub outcome: Option<(ProposalId, Outcome)>,
}

/// An error after which a server stops taking part in Raft.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The log or the hard state could not be written to disk.
    #[error("the Raft log cannot be written: {0}")]
    Disk(String),
    /// A log entry or snapshot from another server cannot be decoded.
    #[error(
        "cannot decode Raft log entry {index} ({reason}); is this node's homing version older than the others'?"
    )]
    UndecodableData {
        /// Log index of the entry.
        index: u64,
        /// The decoding error.
        reason: String,
    },
    /// The log on disk is inconsistent.
    #[error("the Raft log on disk is corrupt: {0}")]
    Corrupt(String),
    /// The raft crate panicked because this server's log contradicts what its peers know of it, for example after its
    /// disk was restored from an older backup.
    #[error(
        "its Raft log conflicts with the other servers' logs ({0}); if its disk was restored from a \
         backup, remove this node (homing node revoke) and let it join again"
    )]
    Panic(String),
}

impl RaftOutput {
    pub(super) fn add_messages(&mut self, messages: &[eraftpb::Message]) {
        self.messages.extend(messages.iter().map(message_from_raft));
    }
}
