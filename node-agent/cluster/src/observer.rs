//! Checks Raft's safety invariants across all servers, for simulators: at most one leader per term, a single history
//! without gaps, and one outcome for each request.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::raft::{CommittedEntry, RaftCore, RaftOutput};
use super::request::{Proposal, ProposalId};
use super::state::Outcome;

/// Checks Raft's safety invariants against the leaders, entries and outcomes seen on all servers so far.
#[derive(Debug, Default)]
pub struct RaftSafetyChecker {
    leader_by_term: BTreeMap<u64, u64>,
    proposal_by_index: BTreeMap<u64, Option<Proposal>>,
    outcomes: BTreeMap<ProposalId, Outcome>,
    /// The applied index of each server.
    applied_by_server: BTreeMap<u64, u64>,
}

/// A violated safety invariant of Raft.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum Violation {
    #[error("servers {first} and {second} are both leader in term {term}")]
    TwoLeaders { first: u64, second: u64, term: u64 },
    #[error("the applied index of server {id} went back from {from} to {to}")]
    AppliedIndexDecreased { id: u64, from: u64, to: u64 },
    #[error("server {id} applied {applied:?} but reported {reported:?}")]
    WrongEntries { id: u64, applied: RangeInclusive<u64>, reported: Vec<CommittedEntry> },
    #[error("server {id} has a conflicting entry {index}: {proposal:?} instead of {previous:?}")]
    ConflictingEntry { id: u64, index: u64, proposal: Option<Box<Proposal>>, previous: Option<Box<Proposal>> },
    #[error("{request:?} had the outcome {outcome:?} at server {id}, but {previous:?} earlier")]
    ConflictingOutcome { id: u64, request: ProposalId, outcome: Outcome, previous: Outcome },
}

impl RaftSafetyChecker {
    /// Returns the outcome of each committed request.
    #[must_use]
    pub fn outcomes(&self) -> &BTreeMap<ProposalId, Outcome> {
        &self.outcomes
    }

    /// Returns the highest index that any server has applied.
    #[must_use]
    pub fn highest_applied_index(&self) -> u64 {
        self.applied_by_server.values().copied().max().unwrap_or(0)
    }

    /// Registers a server that has started from the state on its disk.
    pub fn on_server_start(&mut self, id: u64, core: &RaftCore) {
        self.applied_by_server.insert(id, core.state().applied());
    }

    /// Checks a server's output against the invariants.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn check_output(&mut self, id: u64, core: &RaftCore, out: &RaftOutput) -> Result<(), Box<Violation>> {
        let term = core.status().term;
        if core.is_leader()
            && let other = *self.leader_by_term.entry(term).or_insert(id)
            && other != id
        {
            return Err(Violation::TwoLeaders { first: other, second: id, term }.into());
        }
        let (applied_now, previous) = (core.state().applied(), self.applied_by_server.entry(id).or_default());
        if applied_now < *previous {
            return Err(Violation::AppliedIndexDecreased { id, from: *previous, to: applied_now }.into());
        }
        if out.snapshot_installed {
            *previous = applied_now.saturating_sub(out.committed.len() as u64);
        }
        let expected = *previous + 1..=applied_now;
        *previous = applied_now;
        if !out.committed.iter().map(|entry| entry.index).eq(expected.clone()) {
            let reported = out.committed.clone();
            return Err(Violation::WrongEntries { id, applied: expected, reported }.into());
        }
        out.committed.iter().try_for_each(|entry| self.check_entry(id, entry))
    }

    fn check_entry(&mut self, id: u64, entry: &CommittedEntry) -> Result<(), Box<Violation>> {
        let CommittedEntry { index, proposal, outcome } = entry;
        let previous = self.proposal_by_index.entry(*index).or_insert_with(|| proposal.clone());
        if previous != proposal {
            let (index, proposal, previous) =
                (*index, proposal.clone().map(Box::new), previous.clone().map(Box::new));
            return Err(Violation::ConflictingEntry { id, index, proposal, previous }.into());
        }
        let Some((request, outcome)) = outcome else { return Ok(()) };
        let previous = self.outcomes.entry(*request).or_insert_with(|| outcome.clone());
        if previous != outcome {
            let (request, outcome, previous) = (*request, outcome.clone(), previous.clone());
            return Err(Violation::ConflictingOutcome { id, request, outcome, previous }.into());
        }
        Ok(())
    }
}
