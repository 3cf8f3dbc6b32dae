//! Tracks the load sent to each node since its last load report. Without this, all programs that start at the same
//! moment would go to the same node.

use std::time::Duration;

use super::load::{NodeLoad, NodeNumber};
use crate::gossip::table::LOAD_ENTRY_TTL;

#[derive(Clone, Copy, Debug, PartialEq)]
struct SentProcessLoad {
    to: NodeNumber,
    demand: f64,
    mem_mib: f64,
    sent_at: Duration,
}

/// The CPU demand and memory of the processes that this node has recently sent to other nodes, whose gossip may not
/// include them yet.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecentlySentLoad {
    processes: Vec<SentProcessLoad>,
}

impl RecentlySentLoad {
    /// Records that a process or a new program was sent to node `to`.
    pub fn record(&mut self, to: NodeNumber, demand: f64, mem_mib: f64, now: Duration) {
        self.processes.retain(|sent| now.saturating_sub(sent.sent_at) < LOAD_ENTRY_TTL);
        if self.processes.len() == SENT_PROCESSES_MAX {
            self.processes.remove(0);
        }
        self.processes.push(SentProcessLoad { to, demand, mem_mib, sent_at: now });
    }

    /// Returns `load`, which was reported `age` ago, plus the load sent to that node since then.
    #[must_use]
    pub fn add_unreported(&self, load: &NodeLoad, age: Duration, now: Duration) -> NodeLoad {
        let seen_at = now.saturating_sub(age);
        let since = self.processes.iter().filter(|sent| sent.to == load.node && sent.sent_at >= seen_at);
        since.fold(*load, |load, sent| load.plus_load(sent.demand, sent.mem_mib))
    }
}

/// Maximum number of sent processes that are remembered; the oldest is dropped first.
const SENT_PROCESSES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_load_counts_until_the_next_load_report() {
        let load = NodeLoad::new(NodeNumber(1), 4.0, 1.0, 1000.0).unwrap();
        let mut sent_load = RecentlySentLoad::default();
        sent_load.record(NodeNumber(1), 1.0, 100.0, Duration::from_secs(10));
        let corrected =
            |age_s| sent_load.add_unreported(&load, Duration::from_secs(age_s), Duration::from_secs(12));
        assert_eq!(corrected(3).demand(), 1.0);
        assert_eq!(corrected(1).demand(), 0.0);
        let other = NodeLoad::new(NodeNumber(2), 4.0, 1.0, 1000.0).unwrap();
        assert_eq!(sent_load.add_unreported(&other, Duration::from_secs(3), Duration::from_secs(12)), other);
    }
}
