//! The simulated network. It loses, duplicates, delays and thus reorders packets, and can be cut in one or both
//! directions.

use super::context::Time;
use super::random::Random;

#[derive(Clone, Debug)]
pub(super) struct Network {
    /// Probability that a packet is lost, in thousandths.
    pub(super) loss: u64,
    pub(super) duplicates: u64,
    /// Probability that a packet arrives very late, in thousandths.
    pub(super) stragglers: u64,
    /// Maximum normal delay, in microseconds.
    pub(super) delay: Time,
    /// `cuts[from][to]` is true if packets from `from` do not reach `to`.
    cuts: Vec<Vec<bool>>,
}

impl Network {
    pub(super) fn new(nodes: usize, random: &mut Random) -> Network {
        let mut zero_or_below = |max: u64| if random.with_permille(500) { random.below(max) } else { 0 };
        let (loss, duplicates, stragglers) = (zero_or_below(300), zero_or_below(200), zero_or_below(100));
        let delay = 1_000 + zero_or_below(200_000);
        Network { loss, duplicates, stragglers, delay, cuts: vec![vec![false; nodes]; nodes] }
    }

    pub(super) fn cut(&mut self, from: usize, to: usize, is_cut: bool) {
        self.cuts[from][to] = is_cut;
    }

    pub(super) fn heal(&mut self) {
        (self.loss, self.duplicates, self.stragglers, self.delay) = (0, 0, 0, 1_000);
        self.cuts.iter_mut().for_each(|row| row.fill(false));
    }

    /// Returns the delays after which up to two copies of a packet arrive. Within a node it arrives once and in order.
    pub(super) fn delivery_delays(&self, from: usize, to: usize, random: &mut Random) -> [Option<Time>; 2] {
        if from == to {
            return [Some(LOCAL_US), None];
        }
        if self.cuts[from][to] || random.with_permille(self.loss) {
            return [None, None];
        }
        let mut delay = || {
            let max = if random.with_permille(self.stragglers) { STRAGGLER_US_MAX } else { self.delay };
            200 + random.below(max)
        };
        let first = Some(delay());
        let second = delay();
        [first, random.with_permille(self.duplicates).then_some(second)]
    }
}

/// Maximum delay of a straggler, in microseconds.
const STRAGGLER_US_MAX: Time = 4_000_000;

/// Latency between two processes on one node, in microseconds.
const LOCAL_US: Time = 100;
