//! A seeded random number generator, so that the same seed gives the same decisions.

use std::convert::Infallible;

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

/// A pseudorandom number generator whose sequence depends on the seed alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Random(SplitMix64);

impl Random {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Random {
        Random(SplitMix64::seed_from_u64(seed))
    }

    /// Returns the next 64 random bits.
    pub fn next_bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a uniformly distributed number in [0, 1).
    pub fn next_fraction(&mut self) -> f64 {
        // 53 bits fit exactly in an `f64`.
        (self.next_bits() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a factor near 1 for an interval, so that nodes do not do their periodic work at the same moment.
    pub fn jitter(&mut self) -> f64 {
        1.0 + JITTER_FRACTION * (2.0 * self.next_fraction() - 1.0)
    }

    /// Returns a uniformly distributed number in `0..bound`.
    ///
    /// # Panics
    /// Panics if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        assert!(bound > 0, "bound must be positive");
        let wide = u128::from(self.next_bits()) * bound as u128;
        usize::try_from(wide >> 64).unwrap_or(0)
    }

    /// Moves `count` elements, chosen uniformly at random, to the front of `items`.
    pub fn partial_shuffle<T>(&mut self, items: &mut [T], count: usize) {
        for index in 0..count.min(items.len()) {
            let other = index + self.below(items.len() - index);
            items.swap(index, other);
        }
    }
}

/// Lets crates that take a `rand_core` generator use this one.
impl rand_core::TryRng for Random {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next_bits() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next_bits())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        self.0.try_fill_bytes(bytes)
    }
}

/// Maximum deviation of periodic work from its schedule, as a fraction of the interval.
const JITTER_FRACTION: f64 = 0.1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_the_same_sequence() {
        let numbers = |seed| {
            let mut random = Random::new(seed);
            (0..8).map(|_| random.next_bits()).collect::<Vec<_>>()
        };
        assert_eq!(numbers(7), numbers(7));
        assert_ne!(numbers(7), numbers(8));
    }

    #[test]
    fn output_is_uniform() {
        let mut random = Random::new(1);
        let mut counts = [0_u32; 7];
        for _ in 0..70_000 {
            counts[random.below(7)] += 1;
        }
        assert!(counts.iter().all(|count| (9_500..10_500).contains(count)), "{counts:?}");
        let mean = (0..10_000).map(|_| random.next_fraction()).sum::<f64>() / 10_000.0;
        assert!((0.49..0.51).contains(&mean), "{mean}");
    }

    #[test]
    fn elements_are_drawn_without_repetition() {
        let mut items = [0, 1, 2, 3, 4];
        Random::new(3).partial_shuffle(&mut items, 9);
        items.sort_unstable();
        assert_eq!(items, [0, 1, 2, 3, 4]);
    }
}
