//! Idempotent proposals: each has a unique ID and is applied once, however often it is retried.

use imbl::{OrdMap, Vector};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};
use transport::wire::{WireError, stored};

use super::state::{Command, Outcome};

/// Unique ID of a proposal, the same in all retries.
#[derive(Clone, Copy, derive_more::Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[debug("Request({:032x}, {base_index})", u128::from_le_bytes(*id))]
pub struct ProposalId {
    id: [u8; 16],
    /// Length of the Raft log that the proposer had seen. A retry that reaches the log more than [`DEDUP_WINDOW_ENTRIES`]
    /// entries later is rejected, so that only the results of the last [`DEDUP_WINDOW_ENTRIES`] entries must be remembered.
    base_index: u64,
}

/// Payload of a normal Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// ID by which retries are deduplicated.
    pub request: ProposalId,
    /// Command to apply to the replicated state.
    pub command: Command,
}

impl Proposal {
    /// Encodes the proposal for a log entry, in the oldest storage format that can express it.
    ///
    /// # Errors
    /// Fails if the proposal is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        stored::encode(self, self.command.required_format())
    }
}

impl ProposalId {
    /// Creates a random ID for a proposer that has seen the first `base_index` entries of the log.
    #[must_use]
    pub fn new(base_index: u64) -> ProposalId {
        let mut id = [0; 16];
        // `getrandom` never returns short for up to 256 bytes, and fails only before the entropy pool is initialized.
        getrandom(&mut id, GetRandomFlags::empty()).expect("getrandom failed");
        ProposalId { id, base_index }
    }

    /// Creates an ID from a fixed number, for deterministic tests and the cluster's first entry.
    #[must_use]
    pub fn from_number(number: u128, base_index: u64) -> ProposalId {
        ProposalId { id: number.to_le_bytes(), base_index }
    }

    /// Returns whether log entry `index` is beyond this proposal's deduplication window, so that the outcome of an
    /// earlier copy may have been forgotten.
    pub(super) fn is_expired_at(&self, index: u64) -> bool {
        index > self.base_index.saturating_add(DEDUP_WINDOW_ENTRIES)
    }
}

/// Results of the proposals in the last [`DEDUP_WINDOW_ENTRIES`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecentOutcomes {
    #[serde(with = "crate::shared_map")]
    outcomes: OrdMap<ProposalId, Outcome>,
    /// Proposal IDs with the index at which each was applied, oldest first.
    #[serde(with = "crate::shared_map::sequence")]
    ids_in_log_order: Vector<(u64, ProposalId)>,
}

impl RecentOutcomes {
    /// Returns the outcome of a proposal that was applied within the deduplication window.
    pub(super) fn get(&self, request: &ProposalId) -> Option<&Outcome> {
        self.outcomes.get(request)
    }

    /// Records the outcome of the proposal in log entry `index`, and drops those that have left the window.
    pub(super) fn insert(&mut self, index: u64, request: ProposalId, outcome: Outcome) {
        while let Some(&(applied, old)) = self.ids_in_log_order.front()
            && applied + DEDUP_WINDOW_ENTRIES < index
        {
            self.ids_in_log_order.pop_front();
            self.outcomes.remove(&old);
        }
        self.ids_in_log_order.push_back((index, request));
        self.outcomes.insert(request, outcome);
    }
}

/// Number of log entries for which the result of a proposal is remembered.
pub const DEDUP_WINDOW_ENTRIES: u64 = 4096;
