//! Sums the progress of the migrations that empty a node.

use std::collections::BTreeMap;

use protocol::view::{ProcessRef, View};

use super::Progress;
use crate::table::format_count;

/// The bytes that have left a node since the command started to wait for it.
#[derive(Debug, Default)]
pub(crate) struct DrainProgress {
    /// The bytes sent by each migration that was seen so far, by its process and start time.
    sent: BTreeMap<(ProcessRef, u64), u64>,
}

impl DrainProgress {
    /// Returns the progress according to a new view, or `None` if no guest process is left on `node`.
    pub(crate) fn update(&mut self, view: &View, node: &str, guests_left: usize) -> Option<Progress> {
        let moves: Vec<_> = view.moves.iter().filter(|one| one.from == node).collect();
        self.sent
            .extend(moves.iter().map(|one| ((one.process.clone(), one.started_unix_ms), one.bytes_sent)));
        let sending = sum(moves.iter().map(|one| one.bytes_sent));
        let announced = sum(moves.iter().filter_map(|one| one.bytes_total));
        // Programs leave a few at a time, and those that are waiting have no total yet.
        let guests = view.processes.iter().filter(|one| one.at == node && one.home != node);
        let resident = sum(guests.filter_map(|one| one.rss_bytes));
        let remaining = announced.max(resident).saturating_sub(sending);
        let bytes_sent = sum(self.sent.values().copied());
        (guests_left > 0).then(|| Progress {
            label: format!("{} left", format_count(guests_left as u64, "program", "s")),
            bytes_sent,
            bytes_total: Some(bytes_sent.saturating_add(remaining)),
        })
    }
}

/// Adds figures from other nodes, which may be arbitrarily large.
fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use protocol::view::{MoveInProgress, Process};

    use super::*;

    #[test]
    fn a_drain_counts_finished_running_and_waiting_migrations() {
        let moving = |pid, from: &str, bytes_sent| MoveInProgress {
            process: ProcessRef { home: "alpha".into(), pid },
            from: from.into(),
            to: "alpha".into(),
            round: 1,
            bytes_sent,
            bytes_total: Some(100),
            started_unix_ms: 5,
            reason: None,
        };
        let guest =
            Process { home: "alpha".into(), at: "bravo".into(), rss_bytes: Some(100), ..Process::default() };
        let mut drain = DrainProgress::default();
        let mut update = |moves, left| {
            let view = View { moves, processes: vec![guest.clone(); left], ..View::default() };
            drain.update(&view, "bravo", left)
        };
        let shown = |label: &str, bytes_sent, total| {
            Some(Progress { label: label.into(), bytes_sent, bytes_total: Some(total) })
        };
        let moves = vec![moving(1, "bravo", 100), moving(2, "bravo", 30), moving(9, "charlie", 50)];
        assert_eq!(update(moves, 3), shown("3 programs left", 130, 300));
        assert_eq!(update(vec![moving(2, "bravo", 60)], 2), shown("2 programs left", 160, 300));
        assert_eq!(update(vec![], 0), None);
    }
}
