//! A linearizability checker: tests whether one total order of operations explains all replies that clients received.
//!
//! A history is linearizable if each operation takes effect at one instant between its request and its reply (Herlihy
//! and Wing, 1990). The search tries orders one by one, and skips any that reaches the same state with the same set of
//! operations as an earlier one (Wing and Gong, 1993; Lowe, 2017). Independent objects are checked separately, which
//! keeps the search cheap.
//!
//! A *local read* is served by one server from its own copy, which may lag behind the committed state. It guarantees
//! less: it returns nothing from the future, nothing older than that server's earlier replies, and reflects all
//! operations completed on that server. Local reads are ordered among the operations of their server, and before
//! operations that start after them. A history that passes is linearizable if it has no local reads, and otherwise has
//! *ordered sequential consistency* (Lev-Ari et al., 2017).

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::hash::Hash;

/// An operation on an object, together with the reply that it received.
pub trait Action: fmt::Debug {
    /// State of the object.
    type State: Clone + Eq + Hash + fmt::Debug;

    /// Returns the state after this action, or `None` if the reply is impossible in `state`.
    fn apply(&self, state: &Self::State) -> Option<Self::State>;

    /// Returns whether this action leaves the object unchanged in every state that allows its reply.
    fn only_reads(&self) -> bool;
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Operation<A> {
    /// The action and its reply.
    pub action: A,
    /// Time of the request, on a clock that all clients share.
    pub begun: u64,
    /// When and whether the operation completed.
    pub end: End,
    /// ID of the server that replied. A restarted server gets a new ID.
    pub server: u64,
    /// Whether this is a local read, served from the server's own copy.
    pub is_look: bool,
}

/// When and whether an operation completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The client received the reply at this time.
    At(u64),
    /// The operation took effect at some unknown time after it started.
    Sometime,
    /// The operation may have taken effect at any time after it started, or not at all.
    Perhaps,
}

/// Error for a history that no order of operations explains.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("history is not linearizable: the longest valid order ends in state {state}, which allows none of \
 {stuck:#?}")]
pub struct Unexplained {
    /// State after the longest valid partial order.
    pub state: String,
    /// The operations that could come next but contradict that state.
    pub stuck: Vec<String>,
}

/// Searches for an order of `operations` that explains all replies.
///
/// # Errors
/// Returns [`NotLinearizable`] if there is no such order.
///
/// # Panics
/// Panics if the search needs more than [`STATES_MAX`] states.
pub fn explain<A: Action>(start: &A::State, operations: &[Operation<A>]) -> Result<(), Unexplained> {
    let nothing = Unexplained { state: format!("{start:?}"), stuck: Vec::new() };
    let mut search = Search { operations, seen: HashSet::new(), longest: (0, nothing) };
    let done = vec![false; operations.len()];
    if search.goes_on(done, start.clone()) { Ok(()) } else { Err(search.longest.1) }
}

struct Search<'a, A: Action> {
    operations: &'a [Operation<A>],
    /// Visited pairs of applied operations and resulting state; the rest of the search depends on nothing else.
    seen: HashSet<(Vec<bool>, A::State)>,
    /// Length of the longest valid order so far, and the error that describes its end.
    longest: (usize, Unexplained),
}

impl<A: Action> Search<'_, A> {
    /// Returns whether some order of the remaining operations explains their replies, starting from `state`.
    fn goes_on(&mut self, mut done: Vec<bool>, state: A::State) -> bool {
        // A read-only operation that is valid in the current state can be applied immediately without loss.
        let mut next = self.next(&done);
        loop {
            let reads = next.iter().copied().filter(|at| self.operations[*at].action.only_reads());
            let right: Vec<usize> =
                reads.filter(|at| self.operations[*at].action.apply(&state).is_some()).collect();
            if right.is_empty() {
                break;
            }
            right.into_iter().for_each(|at| done[at] = true);
            next = self.next(&done);
        }
        let is_over = |(at, done): (usize, &bool)| *done || self.operations[at].end == End::Perhaps;
        if done.iter().enumerate().all(is_over) {
            return true;
        }
        if !self.seen.insert((done.clone(), state.clone())) {
            return false;
        }
        assert!(self.seen.len() <= STATES_MAX, "this history cannot be decided with {STATES_MAX} states");
        self.remember(&done, &state, &next);
        next.into_iter().any(|at| {
            let operation = &self.operations[at];
            let after = operation.action.apply(&state);
            // Skip an indeterminate operation that would not change the state, since it need not have happened.
            let counts = |after: &A::State| operation.end != End::Perhaps || *after != state;
            after.filter(counts).is_some_and(|after| {
                let mut done = done.clone();
                done[at] = true;
                self.goes_on(done, after)
            })
        })
    }

    /// Returns the operations that may come next: those that no other remaining operation must precede.
    fn next(&self, done: &[bool]) -> Vec<usize> {
        let left = || self.operations.iter().enumerate().filter(|(at, _)| !done[*at]);
        let (mut first_end, mut first_ends) = (u64::MAX, BTreeMap::new());
        for (_, operation) in left() {
            if let End::At(end) = operation.end {
                first_end = first_end.min(end);
                let there = first_ends.entry(operation.server).or_insert(end);
                *there = end.min(*there);
            }
        }
        let is_next = |operation: &Operation<A>| {
            let there = first_ends.get(&operation.server).copied().unwrap_or(u64::MAX);
            operation.begun <= if operation.is_look { there } else { first_end }
        };
        left().filter(|(_, operation)| is_next(operation)).map(|(at, _)| at).collect()
    }

    fn remember(&mut self, done: &[bool], state: &A::State, next: &[usize]) {
        let count = done.iter().filter(|done| **done).count();
        if count >= self.longest.0 {
            let stuck = next.iter().map(|at| format!("{:?}", self.operations[*at])).collect();
            self.longest = (count, Unexplained { state: format!("{state:?}"), stuck });
        }
    }
}

/// Maximum number of states that one search may visit.
pub const STATES_MAX: usize = 200_000;

#[cfg(test)]
mod tests;
