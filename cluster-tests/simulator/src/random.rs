//! The only source of randomness in a run: SplitMix64, so that the seed determines everything.

use policy::balance;

/// A seeded pseudorandom number generator.
#[derive(Clone, Debug)]
pub(super) struct Random(balance::Random);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(balance::Random::new(mix(seed, 0x686f_6d69_6e67)))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next_bits()
    }

    /// Returns a number below `end`, which must not be 0.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns a number in `start..end`.
    pub(super) fn in_range(&mut self, start: u64, end: u64) -> u64 {
        start + self.below(end - start)
    }

    /// Returns true with a probability of `permille` in 1000.
    pub(super) fn with_permille(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }
}

/// Hashes two numbers into one.
pub(super) fn mix(first: u64, second: u64) -> u64 {
    let state = first.rotate_left(23).wrapping_add(GOLDEN_GAMMA) ^ second;
    balance::Random::new(state.wrapping_sub(GOLDEN_GAMMA)).next_bits()
}

/// The increment that SplitMix64 adds to its state before each output.
const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
