//! An explicit-state model checker that visits every reachable state once.

use std::collections::{HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A transition system that the checker can explore.
pub(crate) trait Model: Clone + Eq + Hash {
    /// A single transition.
    type Step: Copy + Debug;

    /// Returns all transitions that are enabled in this state.
    fn steps(&self) -> Vec<Self::Step>;

    /// Returns the state after `step`, or an error if an invariant is violated.
    fn apply(&self, step: Self::Step) -> Result<Self, String>;

    /// Returns whether this is a final state.
    fn is_final(&self) -> bool;
}

/// The limit of a search and the properties that it checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchScope {
    pub(crate) states_max: usize,
    /// Whether to check that a final state is reachable from every state.
    pub(crate) liveness: bool,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub(crate) struct SearchResult {
    pub(crate) states: usize,
    pub(crate) transitions: usize,
    pub(crate) depth: usize,
    /// The first violation found, and the steps that led to it.
    pub(crate) violation: Option<(String, Vec<String>)>,
    /// Whether every reachable state was visited.
    pub(crate) is_exhaustive: bool,
}

/// Searches breadth first, so that a violation is reported with a shortest trace.
///
/// States are identified by a 64-bit hash. Among ten million states, the probability of any collision is three in a
/// million.
pub(crate) fn explore<M: Model>(start: &M, scope: SearchScope) -> SearchResult {
    let mut search = Search::default();
    let mut result = SearchResult::default();
    let mut queue = VecDeque::new();
    search.register(start, None);
    queue.push_back((0, 0, start.clone()));
    while let Some((number, depth, state)) = queue.pop_front() {
        result.depth = depth;
        for step in state.steps() {
            result.transitions += 1;
            let next = match state.apply(step) {
                Ok(next) => next,
                Err(violation) => {
                    let mut trace = search.trace_to(start, number);
                    trace.push(format!("{step:?}"));
                    return SearchResult {
                        states: search.origins.len(),
                        violation: Some((violation, trace)),
                        ..result
                    };
                }
            };
            // Delivering a packet again usually changes nothing, and comparing is cheaper than hashing.
            if next == state {
                continue;
            }
            let (next_number, is_new) = search.register(&next, Some(number));
            if scope.liveness {
                search.predecessors[next_number as usize].push(number);
            }
            if is_new && search.origins.len() <= scope.states_max {
                queue.push_back((next_number, depth + 1, next));
            }
        }
    }
    result.states = search.origins.len();
    result.is_exhaustive = result.states <= scope.states_max;
    if scope.liveness && result.is_exhaustive {
        let stuck = search.find_stuck_state();
        result.violation =
            stuck.map(|number| ("no final state is reachable".to_owned(), search.trace_to(start, number)));
    }
    result
}

#[derive(Default)]
struct Search {
    state_numbers: HashMap<u64, u32, BuildHasherDefault<FastHasher>>,
    /// For each state, the state from which it was first reached.
    origins: Vec<Option<u32>>,
    /// For each state, all of its predecessors.
    predecessors: Vec<Vec<u32>>,
    final_states: Vec<u32>,
}

impl Search {
    /// Registers a state. Returns its number and whether it is new.
    fn register<M: Model>(&mut self, state: &M, origin: Option<u32>) -> (u32, bool) {
        let next = u32::try_from(self.origins.len()).expect("the number of states fits in a u32");
        let number = *self.state_numbers.entry(fingerprint(state)).or_insert(next);
        if number == next {
            self.origins.push(origin);
            self.predecessors.push(Vec::new());
            if state.is_final() {
                self.final_states.push(number);
            }
        }
        (number, number == next)
    }

    /// Returns a state from which no final state is reachable, if there is one.
    fn find_stuck_state(&self) -> Option<u32> {
        let mut can_finish = vec![false; self.origins.len()];
        let mut queue = self.final_states.clone();
        while let Some(number) = queue.pop() {
            if !std::mem::replace(&mut can_finish[number as usize], true) {
                queue.extend(&self.predecessors[number as usize]);
            }
        }
        can_finish.iter().position(|can_finish| !can_finish).and_then(|number| u32::try_from(number).ok())
    }

    /// Reconstructs the steps that lead to a state by replaying them.
    fn trace_to<M: Model>(&self, start: &M, number: u32) -> Vec<String> {
        let origin = |number: &u32| self.origins[*number as usize];
        let mut numbers: Vec<u32> = std::iter::successors(Some(number), origin).collect();
        numbers.reverse();
        let (mut state, mut trace) = (start.clone(), Vec::new());
        for next in numbers.into_iter().skip(1) {
            let reaches_next = |step: &M::Step| {
                let successor = state.apply(*step).ok()?;
                (self.state_numbers.get(&fingerprint(&successor)) == Some(&next))
                    .then_some((*step, successor))
            };
            let Some((step, successor)) = state.steps().iter().find_map(reaches_next) else { break };
            trace.push(format!("{step:?}"));
            state = successor;
        }
        trace
    }
}

fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = FastHasher::default();
    state.hash(&mut hasher);
    hasher.finish()
}

/// A hasher several times faster than the standard library's, without its resistance to deliberate collisions. Hashing
/// dominates the search time.
#[derive(Default)]
struct FastHasher(u64);

impl FastHasher {
    fn mix(&mut self, word: u64) {
        let mut mixed = (self.0.rotate_left(23) ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = mixed ^ mixed >> 31;
    }
}

impl Hasher for FastHasher {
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
