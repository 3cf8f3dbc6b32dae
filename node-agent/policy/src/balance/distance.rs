//! Round-trip times between cluster members, as measured from this node.

use serde::{Deserialize, Serialize};

use super::NodeNumber;

/// Round-trip times to the other members, updated once a second. The time between two other nodes is unknown, and is
/// assumed to be the mean of the measured ones.
///
/// A busy node replies late, which says nothing about the network, so the minimum of the last few minutes is used.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RttEstimates {
    me: NodeNumber,
    rtts_from_here_s: Vec<(NodeNumber, f64)>,
    mean_rtt_s: f64,
}

impl RttEstimates {
    /// Creates the estimates of the node `me`, which assumes `rtt_s` until its first update.
    #[must_use]
    pub const fn new(me: NodeNumber, rtt_s: f64) -> RttEstimates {
        RttEstimates { me, rtts_from_here_s: Vec::new(), mean_rtt_s: rtt_s }
    }

    /// Records the latest round-trip times, in seconds. Nodes that are not listed are forgotten.
    pub fn update(&mut self, measured_s: impl Iterator<Item = (NodeNumber, f64)>) {
        let shortest = |(node, rtt_s): (NodeNumber, f64)| {
            let previous = self.rtts_from_here_s.iter().find(|(previous, _)| *previous == node);
            (node, previous.map_or(rtt_s, |(_, previous_s)| rtt_s.min(previous_s * RTT_GROWTH_PER_S_MAX)))
        };
        self.rtts_from_here_s = measured_s.map(shortest).collect();
        let count = u32::try_from(self.rtts_from_here_s.len().max(1)).unwrap_or(u32::MAX);
        self.mean_rtt_s =
            self.rtts_from_here_s.iter().map(|(_, rtt_s)| rtt_s).sum::<f64>() / f64::from(count);
    }

    /// Returns the round-trip time to the nearest other node, in seconds.
    pub fn nearest_rtt_s(&self) -> f64 {
        self.rtts_from_here_s.iter().map(|(_, rtt_s)| *rtt_s).reduce(f64::min).unwrap_or(0.0)
    }

    /// Returns the round-trip time between two nodes, in seconds.
    #[must_use]
    pub fn rtt_s(&self, a: NodeNumber, b: NodeNumber) -> f64 {
        let other = if a == self.me { b } else { a };
        let is_known = a == self.me || b == self.me;
        let measured = self.rtts_from_here_s.iter().find(|(node, _)| is_known && *node == other);
        measured.map_or(self.mean_rtt_s, |(_, rtt_s)| *rtt_s)
    }
}

/// Maximum factor by which the estimate of a round-trip time grows per second, so that a node that is briefly busy does
/// not appear distant. Doubling takes at least a minute.
const RTT_GROWTH_PER_S_MAX: f64 = 1.01;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rtt_ignores_spikes_but_follows_lasting_changes() {
        let (mut round_trips, node) = (RttEstimates::new(NodeNumber(1), 0.0), NodeNumber(7));
        round_trips.update([(node, 0.001)].into_iter());
        round_trips.update([(node, 3.0)].into_iter());
        assert!(round_trips.rtts_from_here_s[0].1 < 0.0011);
        (0..400).for_each(|_| round_trips.update([(node, 0.03)].into_iter()));
        assert_eq!(round_trips.rtts_from_here_s, [(node, 0.03)]);
        round_trips.update(std::iter::empty());
        assert!(round_trips.rtts_from_here_s.is_empty());
    }
}
