//! An explicit-state model checker that visits every reachable state once.

use std::collections::{HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A transition system that the checker can explore.
pub(crate) trait Model: Clone + Hash {
    /// A single transition.
    type Step: Copy + Debug;

    /// Returns all transitions that are enabled in this state.
    fn steps(&self) -> Vec<Self::Step>;

    /// Returns the state after `step`, or an error if an invariant is violated.
    fn take(&self, step: Self::Step) -> Result<Self, String>;

    /// Returns whether this is a final state.
    fn is_done(&self) -> bool;
}

/// The limit of a search and the properties that it checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope {
    pub(crate) states_max: usize,
    /// Whether to check that a final state is reachable from every state.
    pub(crate) liveness: bool,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub(crate) struct Found {
    pub(crate) states: usize,
    pub(crate) transitions: usize,
    pub(crate) depth: usize,
    /// The first violation found, and the steps that led to it.
    pub(crate) violation: Option<(String, Vec<String>)>,
    /// Whether every reachable state was visited.
    pub(crate) is_whole: bool,
}

/// Searches breadth first, so that a violation is reported with a shortest trace.
///
/// States are identified by a 64-bit hash. Among ten million states, the probability of any collision is three in a
/// million.
pub(crate) fn explore<M: Model>(start: &M, scope: Scope) -> Found {
    let mut search = Search::default();
    let mut found = Found::default();
    let mut queue = VecDeque::new();
    search.enter(start, None);
    queue.push_back((0, 0, start.clone()));
    while let Some((number, depth, state)) = queue.pop_front() {
        found.depth = depth;
        for step in state.steps() {
            found.transitions += 1;
            let next = match state.take(step) {
                Ok(next) => next,
                Err(wrong) => {
                    let mut way = search.way_to(start, number);
                    way.push(format!("{step:?}"));
                    return Found { states: search.origins.len(), violation: Some((wrong, way)), ..found };
                }
            };
            let (entered, is_new) = search.enter(&next, Some(number));
            if scope.liveness {
                search.before[entered as usize].push(number);
            }
            if is_new && search.origins.len() <= scope.states_max {
                queue.push_back((entered, depth + 1, next));
            }
        }
    }
    found.states = search.origins.len();
    found.is_whole = found.states <= scope.states_max;
    if scope.liveness && found.is_whole {
        let stuck = search.stuck();
        found.violation =
            stuck.map(|number| ("no final state is reachable".to_owned(), search.way_to(start, number)));
    }
    found
}

#[derive(Default)]
struct Search {
    known: HashMap<u64, u32, BuildHasherDefault<Mix>>,
    /// For each state, the state from which it was first reached.
    origins: Vec<Option<u32>>,
    /// For each state, all of its predecessors.
    before: Vec<Vec<u32>>,
    done: Vec<u32>,
}

impl Search {
    /// Registers a state. Returns its number and whether it is new.
    fn enter<M: Model>(&mut self, state: &M, origin: Option<u32>) -> (u32, bool) {
        let next = u32::try_from(self.origins.len()).expect("the number of states fits in a u32");
        let number = *self.known.entry(fingerprint(state)).or_insert(next);
        if number == next {
            self.origins.push(origin);
            self.before.push(Vec::new());
            if state.is_done() {
                self.done.push(number);
            }
        }
        (number, number == next)
    }

    /// Returns a state from which no final state is reachable, if there is one.
    fn stuck(&self) -> Option<u32> {
        let mut ends = vec![false; self.origins.len()];
        let mut queue = self.done.clone();
        while let Some(number) = queue.pop() {
            if !std::mem::replace(&mut ends[number as usize], true) {
                queue.extend(&self.before[number as usize]);
            }
        }
        ends.iter().position(|ends| !ends).and_then(|number| u32::try_from(number).ok())
    }

    /// Reconstructs the steps that lead to a state by replaying them.
    fn way_to<M: Model>(&self, start: &M, number: u32) -> Vec<String> {
        let origin = |number: &u32| self.origins[*number as usize];
        let mut numbers: Vec<u32> = std::iter::successors(Some(number), origin).collect();
        numbers.reverse();
        let (mut state, mut way) = (start.clone(), Vec::new());
        for next in numbers.into_iter().skip(1) {
            let leads_there = |step: &M::Step| {
                let successor = state.take(*step).ok()?;
                (self.known.get(&fingerprint(&successor)) == Some(&next)).then_some((*step, successor))
            };
            let Some((step, successor)) = state.steps().iter().find_map(leads_there) else { break };
            way.push(format!("{step:?}"));
            state = successor;
        }
        way
    }
}

fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = Mix::default();
    state.hash(&mut hasher);
    hasher.finish()
}

/// A hasher several times faster than the standard library's, without its resistance to deliberate collisions. Hashing
/// dominates the search time.
#[derive(Default)]
struct Mix(u64);

impl Mix {
    fn mix(&mut self, word: u64) {
        let mut mixed = (self.0.rotate_left(23) ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = mixed ^ mixed >> 31;
    }
}

impl Hasher for Mix {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, byte: u8) {
        self.mix(byte.into());
    }

    fn write_u64(&mut self, word: u64) {
        self.mix(word);
    }

    fn write_usize(&mut self, word: usize) {
        self.mix(word as u64);
    }

    fn write_isize(&mut self, word: isize) {
        self.mix(word.cast_unsigned() as u64);
    }
}
