//! The recent CPU load of one node.

use protocol::view::LOAD_HISTORY_MAX;

/// The latest load samples of a node, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadHistory {
    pub(crate) samples: Vec<f32>,
    /// Number of samples ever recorded, by which a dashboard says which ones it has.
    pub(crate) count: u64,
}

impl LoadHistory {
    /// Appends a sample, dropping the oldest one if the history is full.
    pub(crate) fn push(&mut self, cpu_percent: f32) {
        if self.samples.len() >= LOAD_HISTORY_MAX {
            self.samples.remove(0);
        }
        self.samples.push(cpu_percent);
        self.count += 1;
    }
}
