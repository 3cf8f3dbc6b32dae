//! The recent load of each process and of the cluster, which the dashboard records itself.

use std::collections::{HashMap, VecDeque};

use protocol::view::View;

use crate::event::PROCESSES_MAX;

/// Maximum number of samples in a series; one is added with each view or flow snapshot.
const SAMPLES_MAX: usize = 120;

/// The last [`SAMPLES_MAX`] values of a figure.
#[derive(Debug, Default)]
pub(crate) struct Series(VecDeque<f32>);

impl Series {
    pub(super) fn push(&mut self, sample: f32) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Returns up to `count` of the newest samples, oldest first.
    pub(crate) fn newest(&self, count: usize) -> Vec<f32> {
        self.0.iter().skip(self.0.len().saturating_sub(count)).copied().collect()
    }
}

/// The history of one process.
#[derive(Debug, Default)]
pub(crate) struct Track {
    pub(crate) cpu_percent: Series,
    pub(crate) calls_per_s: Series,
    seen_at_unix_ms: u64,
}

/// The history of the processes of the last view, and of the cluster.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) busy_cores: Series,
    /// By row key.
    pub(crate) processes: HashMap<u64, Track>,
    recorded_at_unix_ms: Option<u64>,
}

impl History {
    /// Adds the samples of a view, unless it repeats the previous one, and forgets the processes that have ended.
    pub(super) fn record(&mut self, view: &View, keys: &[u64], busy_cores: f32) {
        let now = view.taken_at_unix_ms;
        if self.recorded_at_unix_ms.replace(now) == Some(now) {
            return;
        }
        self.busy_cores.push(busy_cores);
        for (process, key) in view.processes.iter().zip(keys).take(PROCESSES_MAX) {
            let track = self.processes.entry(*key).or_default();
            track.cpu_percent.push(process.cpu_percent.unwrap_or(0.0));
            track.calls_per_s.push(process.calls_per_s);
            track.seen_at_unix_ms = now;
        }
        self.processes.retain(|_, track| track.seen_at_unix_ms == now);
    }
}

#[cfg(test)]
mod tests {
    use protocol::view::Process;

    use super::*;

    #[test]
    fn history_is_bounded_and_ends_with_its_process() {
        let mut history = History::default();
        let mut view = View { processes: vec![Process::default()], ..View::default() };
        for second in 0..1_000 {
            view.taken_at_unix_ms = second * 1_000;
            history.record(&view, &[7], 1.0);
        }
        assert_eq!(history.processes[&7].cpu_percent.newest(usize::MAX).len(), SAMPLES_MAX);
        history.record(&View::default(), &[], 0.0);
        assert!(history.processes.is_empty());
    }
}
