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
    fn is_read_only(&self) -> bool;
}

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Operation<A> {
    /// The action and its reply.
    pub action: A,
    /// Time of the request, on a clock that all clients share.
    pub started: u64,
    /// When and whether the operation completed.
    pub end: Completion,
    /// ID of the server that replied. A restarted server gets a new ID.
    pub server: u64,
    /// Whether this is a local read, served from the server's own copy.
    pub is_local_read: bool,
}

/// When and whether an operation completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The client received the reply at this time.
    At(u64),
    /// The operation took effect at some unknown time after it started.
    UnknownTime,
    /// The operation may have taken effect at any time after it started, or not at all.
    Indeterminate,
}

/// Error for a history that no order of operations explains.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "history is not linearizable: the longest valid order ends in state {state}, which allows none of \
 {conflicting:#?}"
)]
pub struct NotLinearizable {
    /// State after the longest valid partial order.
    pub state: String,
    /// The operations that could come next but contradict that state.
    pub conflicting: Vec<String>,
}

/// Searches for an order of `operations` that explains all replies.
///
/// # Errors
/// Returns [`NotLinearizable`] if there is no such order.
///
/// # Panics
/// Panics if the search needs more than [`STATES_MAX`] states.
pub fn check_linearizable<A: Action>(
    start: &A::State,
    operations: &[Operation<A>],
) -> Result<(), NotLinearizable> {
    let empty_order = NotLinearizable { state: format!("{start:?}"), conflicting: Vec::new() };
    let mut search = Search { operations, seen: HashSet::new(), longest: (0, empty_order) };
    let done = vec![false; operations.len()];
    if search.can_complete(done, start.clone()) { Ok(()) } else { Err(search.longest.1) }
}

struct Search<'a, A: Action> {
    operations: &'a [Operation<A>],
    /// Visited pairs of applied operations and resulting state; the rest of the search depends on nothing else.
    seen: HashSet<(Vec<bool>, A::State)>,
    /// Length of the longest valid order so far, and the error that describes its end.
    longest: (usize, NotLinearizable),
}

impl<A: Action> Search<'_, A> {
    /// Returns whether some order of the remaining operations explains their replies, starting from `state`.
    fn can_complete(&mut self, mut done: Vec<bool>, state: A::State) -> bool {
        // A read-only operation that is valid in the current state can be applied immediately without loss.
        let mut next = self.candidates(&done);
        loop {
            let reads = next.iter().copied().filter(|index| self.operations[*index].action.is_read_only());
            let valid_reads: Vec<usize> =
                reads.filter(|index| self.operations[*index].action.apply(&state).is_some()).collect();
            if valid_reads.is_empty() {
                break;
            }
            valid_reads.into_iter().for_each(|index| done[index] = true);
            next = self.candidates(&done);
        }
        let is_settled =
            |(index, done): (usize, &bool)| *done || self.operations[index].end == Completion::Indeterminate;
        if done.iter().enumerate().all(is_settled) {
            return true;
        }
        if !self.seen.insert((done.clone(), state.clone())) {
            return false;
        }
        assert!(self.seen.len() <= STATES_MAX, "this history cannot be decided with {STATES_MAX} states");
        self.record_if_longest(&done, &state, &next);
        next.into_iter().any(|index| {
            let operation = &self.operations[index];
            let after = operation.action.apply(&state);
            // Skip an indeterminate operation that would not change the state, since it need not have happened.
            let counts = |after: &A::State| operation.end != Completion::Indeterminate || *after != state;
            after.filter(counts).is_some_and(|after| {
                let mut done = done.clone();
                done[index] = true;
                self.can_complete(done, after)
            })
        })
    }

    /// Returns the operations that may come next: those that no other remaining operation must precede.
    fn candidates(&self, done: &[bool]) -> Vec<usize> {
        let remaining = || self.operations.iter().enumerate().filter(|(index, _)| !done[*index]);
        let (mut first_end, mut first_ends) = (u64::MAX, BTreeMap::new());
        for (_, operation) in remaining() {
            if let Completion::At(end) = operation.end {
                first_end = first_end.min(end);
                let server_first_end = first_ends.entry(operation.server).or_insert(end);
                *server_first_end = end.min(*server_first_end);
            }
        }
        let is_next = |operation: &Operation<A>| {
            let server_first_end = first_ends.get(&operation.server).copied().unwrap_or(u64::MAX);
            operation.started <= if operation.is_local_read { server_first_end } else { first_end }
        };
        remaining().filter(|(_, operation)| is_next(operation)).map(|(index, _)| index).collect()
    }

    fn record_if_longest(&mut self, done: &[bool], state: &A::State, next: &[usize]) {
        let count = done.iter().filter(|done| **done).count();
        if count >= self.longest.0 {
            let conflicting = next.iter().map(|index| format!("{:?}", self.operations[*index])).collect();
            self.longest = (count, NotLinearizable { state: format!("{state:?}"), conflicting });
        }
    }
}

/// Maximum number of states that one search may visit.
pub const STATES_MAX: usize = 200_000;

#[cfg(test)]
mod tests;
