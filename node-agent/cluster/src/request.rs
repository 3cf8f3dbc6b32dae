//! Idempotent proposals: each has a unique ID and is applied once, however often it is retried.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};

use super::state::{Command, Outcome};

/// Unique ID of a proposal, the same in all retries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Request {
    id: [u8; 16],
    /// Length of the log that the proposer had seen. A retry that reaches the log more than [`DEDUP_WINDOW`] entries
    /// later is rejected, so that only the results of the last [`DEDUP_WINDOW`] entries must be remembered.
    born: u64,
}

/// Payload of a normal Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// ID by which retries are deduplicated.
    pub request: Request,
    /// Command to apply to the replicated state.
    pub command: Command,
}

impl Request {
    /// Creates a random ID for a proposer that has seen the first `base_index` entries of the log.
    #[must_use]
    pub fn new(born: u64) -> Request {
        let mut id = [0; 16];
        // `getrandom` never returns short for up to 256 bytes, and fails only before the entropy pool is initialized.
        getrandom(&mut id, GetRandomFlags::empty()).expect("getrandom failed");
        Request { id, born }
    }

    /// Creates an ID from a fixed number, for deterministic tests and the cluster's first entry.
    #[must_use]
    pub fn numbered(number: u128, born: u64) -> Request {
        Request { id: number.to_le_bytes(), born }
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Request({:032x}, {})", u128::from_le_bytes(self.id), self.born)
    }
}

/// Results of the proposals in the last [`DEDUP_WINDOW`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recent {
    outcomes: BTreeMap<Request, Outcome>,
    /// Proposal IDs with the index at which each was applied, oldest first.
    order: VecDeque<(u64, Request)>,
}

/// Result of checking whether a proposal is a duplicate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// The proposal has not been applied before.
    Never,
    /// The proposal was already applied, with this result.
    Applied(Outcome),
    /// The proposal is older than the deduplication window, so it may or may not have been applied.
    Late,
}

impl Recent {
    /// Checks whether the proposal at log position `index` was applied before.
    pub(super) fn seen(&self, index: u64, request: &Request) -> Seen {
        match self.outcomes.get(request) {
            Some(outcome) => Seen::Applied(outcome.clone()),
            None if index > request.born.saturating_add(WINDOW) => Seen::Late,
            None => Seen::Never,
        }
    }

    pub(super) fn remember(&mut self, index: u64, request: Request, outcome: Outcome) {
        while self.order.front().is_some_and(|(applied, _)| *applied + WINDOW < index) {
            if let Some((_, old)) = self.order.pop_front() {
                self.outcomes.remove(&old);
            }
        }
        self.order.push_back((index, request));
        self.outcomes.insert(request, outcome);
    }
}

/// Number of log entries for which the result of a proposal is remembered.
pub const WINDOW: u64 = 4096;
