//! Counts the memory that this home's migrations send between each pair of nodes.

use std::collections::BTreeMap;

use ipc_home::traffic::{Counter, Reading};
use protocol::view::MoveInProgress;

/// The bytes of memory that have migrated, by source and target.
#[derive(Debug, Default)]
pub(crate) struct MigrationTraffic(BTreeMap<(String, String), Counter>);

impl MigrationTraffic {
    /// Records that a migration, whose previous report was `last`, has now sent `bytes_sent` in total.
    pub(super) fn record(&mut self, last: &MoveInProgress, bytes_sent: u64) {
        let nodes = (last.from.clone(), last.to.clone());
        if self.0.len() >= NODE_PAIRS_MAX && !self.0.contains_key(&nodes) {
            self.0.clear();
        }
        self.0.entry(nodes).or_default().add(bytes_sent.saturating_sub(last.bytes_sent));
    }

    pub(crate) fn read(&self) -> Vec<((String, String), Reading)> {
        self.0.iter().map(|(nodes, counter)| (nodes.clone(), counter.read())).collect()
    }
}

/// Number of pairs of nodes at which all counters restart.
const NODE_PAIRS_MAX: usize = 1024;
