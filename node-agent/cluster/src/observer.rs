//! Checks Raft's safety invariants across all servers, for simulators: at most one leader per term, a single history
//! without gaps, and one outcome for each request.

use std::collections::BTreeMap;

use super::raft::{Agreed, Core, Out};
use super::request::{Proposal, Request};
use super::state::Outcome;

/// The Raft history observed so far.
#[derive(Debug, Default)]
pub struct Observer {
    leaders: BTreeMap<u64, u64>,
    history: BTreeMap<u64, Option<Proposal>>,
    outcomes: BTreeMap<Request, Outcome>,
    /// The applied index of each server.
    applied: BTreeMap<u64, u64>,
}

impl Observer {
    /// Returns the outcome of each committed request.
    #[must_use]
    pub fn outcomes(&self) -> &BTreeMap<Request, Outcome> {
        &self.outcomes
    }

    /// Returns the highest index that any server has applied.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.applied.values().copied().max().unwrap_or(0)
    }

    /// Registers a server that has started from the state on its disk.
    pub fn begins(&mut self, id: u64, core: &Core) {
        self.applied.insert(id, core.state().applied());
    }

    /// Checks a server's output against the invariants.
    ///
    /// # Errors
    /// Returns a description of the violated invariant.
    pub fn look(&mut self, id: u64, core: &Core, out: &Out) -> Result<(), String> {
        let term = core.status().term;
        if core.leads()
            && let other = *self.leaders.entry(term).or_insert(id)
            && other != id
        {
            return Err(format!("servers {other} and {id} are both leader in term {term}"));
        }
        let (now, known) = (core.state().applied(), self.applied.entry(id).or_default());
        if now < *known {
            return Err(format!("the applied index of server {id} went back from {known} to {now}"));
        }
        if out.replaced {
            *known = now.saturating_sub(out.agreed.len() as u64);
        }
        let expected = *known + 1..=now;
        *known = now;
        if !out.agreed.iter().map(|agreed| agreed.index).eq(expected.clone()) {
            return Err(format!("server {id} applied {expected:?} but reported {:?}", out.agreed));
        }
        out.agreed.iter().try_for_each(|agreed| self.compare(id, agreed))
    }

    fn compare(&mut self, id: u64, agreed: &Agreed) -> Result<(), String> {
        let Agreed { index, proposal, outcome } = agreed;
        let known = self.history.entry(*index).or_insert_with(|| proposal.clone());
        if known != proposal {
            return Err(format!("server {id} has a conflicting entry {index}: {proposal:?} instead of {known:?}"));
        }
        let Some((request, outcome)) = outcome else { return Ok(()) };
        let known = self.outcomes.entry(*request).or_insert_with(|| outcome.clone());
        if known != outcome {
            return Err(format!("{request:?} had the outcome {outcome:?} at server {id}, but {known:?} earlier"));
        }
        Ok(())
    }
}
