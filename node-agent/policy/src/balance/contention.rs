//! Keeps work that cannot be split from moving whole to an equal node.
//!
//! A family of many threads overloads any node of the same size. It gains only the CPU time that the other processes of its
//! node take from it, so their load counts only if it is large and lasts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::load::NodeLoad;
use super::role::COMPUTING_DEMAND_MIN;

/// Tracks since when other processes have competed with one family for its node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contention {
    since: Option<Duration>,
}

impl Contention {
    /// Adds a measurement. The load of `node` includes the family's `demand`.
    pub fn observe(&mut self, demand: f64, node: &NodeLoad, now: Duration) {
        self.since = has_competitors(demand, node).then(|| self.since.unwrap_or(now));
    }

    /// Returns whether the family causes most of its node's load, and the rest is too small or too recent to count.
    #[must_use]
    pub fn has_node_to_itself(&self, demand: f64, node: &NodeLoad, now: Duration) -> bool {
        let has_lasted = self.since.is_some_and(|since| now.saturating_sub(since) >= CONTENTION_TIME_MIN);
        demand >= DOMINANT_SHARE * node.demand() && !(has_lasted && has_competitors(demand, node))
    }
}

fn has_competitors(demand: f64, node: &NodeLoad) -> bool {
    node.demand() - demand >= COMPUTING_DEMAND_MIN.max(COMPETING_SHARE_MIN * node.cores())
}

/// Share of its node's load from which these rules apply to a family.
const DOMINANT_SHARE: f64 = 0.6;

/// Share of the node's cores that competitors must demand. Threaded programs lose about this much away from home.
const COMPETING_SHARE_MIN: f64 = 0.2;

/// Longer than the smoothed demand of a process takes to decay after it has gone to sleep.
const CONTENTION_TIME_MIN: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::NodeNumber;

    /// Takes the demand of the other processes in each second.
    fn has_node_to_itself(demand: f64, others: &[f64]) -> bool {
        let (mut contention, mut result) = (Contention::default(), false);
        for (now, others) in (0..).map(Duration::from_secs).zip(others) {
            let node =
                NodeLoad::new(NodeNumber(1), 4.0, 1.0, 1000.0).unwrap().plus_load(demand + others, 0.0);
            contention.observe(demand, &node, now);
            result = contention.has_node_to_itself(demand, &node, now);
        }
        result
    }

    #[test]
    fn only_a_large_and_lasting_load_counts_beside_a_dominant_family() {
        assert!(has_node_to_itself(8.0, &[0.7; 9]));
        assert!(has_node_to_itself(8.0, &[1.0, 1.0, 0.0, 1.0, 1.0, 1.0]));
        assert!(!has_node_to_itself(8.0, &[1.0; 4]));
        assert!(!has_node_to_itself(8.0, &[8.0]), "one of two equal families may leave at once");
    }
}
