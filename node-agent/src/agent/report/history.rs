//! The recent CPU load of one node.

use protocol::view::LOAD_HISTORY_MAX;

/// The latest load samples of a node, oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct LoadHistory {
    pub(in crate::agent) samples: Vec<f32>,
    /// Number of samples ever recorded, by which a dashboard says which ones it has.
    pub(in crate::agent) count: u64,
}

impl LoadHistory {
    /// Appends a sample, dropping the oldest one if the history is full.
    pub(in crate::agent) fn push(&mut self, cpu_percent: f32) {
        if self.samples.len() >= LOAD_HISTORY_MAX {
            self.samples.remove(0);
        }
        self.samples.push(cpu_percent);
        self.count += 1;
    }
}
