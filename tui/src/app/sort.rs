//! Sort order of the process table.

use std::cmp::Ordering;

use protocol::view::Process;

/// The column and direction by which the process table is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SortOrder {
    pub(crate) by: SortKey,
    pub(crate) reversed: bool,
}

/// The columns that the process table can be sorted by, in the order in which the `s` key cycles through them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum SortKey {
    #[default]
    Cpu,
    #[strum(to_string = "rss")]
    Memory,
    Calls,
    Moves,
    Pid,
    Command,
}

impl SortOrder {
    /// Sorts quantities in descending order, and PIDs and commands in ascending order. Ties are broken by PID and home,
    /// so that rows do not jump around.
    pub(crate) fn sort(self, processes: &mut [&Process]) {
        processes.sort_by(|a, b| {
            let order = match self.by {
                SortKey::Cpu => compare_percent(b.cpu_percent, a.cpu_percent),
                SortKey::Memory => b.rss_bytes.cmp(&a.rss_bytes),
                SortKey::Calls => b.calls_per_s.total_cmp(&a.calls_per_s),
                SortKey::Moves => b.moves.cmp(&a.moves),
                SortKey::Pid => a.pid.cmp(&b.pid),
                SortKey::Command => a.command.cmp(&b.command),
            };
            let order = if self.reversed { order.reverse() } else { order };
            order.then_with(|| (a.pid, &a.home).cmp(&(b.pid, &b.home)))
        });
    }
}

/// Compares CPU usage in whole percent, as displayed, so that noise in the decimals does not swap rows.
fn compare_percent(a: Option<f32>, b: Option<f32>) -> Ordering {
    a.unwrap_or(-1.0).round().total_cmp(&b.unwrap_or(-1.0).round())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample;

    #[test]
    fn rows_are_sorted_by_the_chosen_column() {
        let mut small = sample::sample_process(3, "b", "n1", "n1");
        let mut large = sample::sample_process(2, "c", "n1", "n1");
        let mut unknown = sample::sample_process(1, "a", "n1", "n1");
        (small.cpu_percent, large.cpu_percent, unknown.cpu_percent) = (Some(5.0), Some(99.6), None);
        (small.rss_bytes, large.rss_bytes, unknown.rss_bytes) = (Some(9), Some(7), None);
        (small.calls_per_s, large.calls_per_s, unknown.calls_per_s) = (0.0, 1.0, 2.0);
        (small.moves, large.moves, unknown.moves) = (1, 0, 2);
        for (by, expected) in [
            (SortKey::Cpu, [2, 3, 1]),
            (SortKey::Memory, [3, 2, 1]),
            (SortKey::Calls, [1, 2, 3]),
            (SortKey::Moves, [1, 3, 2]),
            (SortKey::Pid, [1, 2, 3]),
            (SortKey::Command, [1, 3, 2]),
        ] {
            let mut rows = [&small, &large, &unknown];
            SortOrder { by, reversed: false }.sort(&mut rows);
            assert_eq!(rows.map(|row| row.pid), expected, "{by:?}");
            let mut backwards = expected;
            backwards.reverse();
            SortOrder { by, reversed: true }.sort(&mut rows);
            assert_eq!(rows.map(|row| row.pid), backwards, "{by:?} reversed");
        }
    }

    #[test]
    fn noise_does_not_swap_rows() {
        let mut first = sample::sample_process(1, "a", "n1", "n1");
        let mut second = sample::sample_process(2, "a", "n1", "n1");
        (first.cpu_percent, second.cpu_percent) = (Some(99.8), Some(100.1));
        let mut rows = [&second, &first];
        SortOrder::default().sort(&mut rows);
        assert_eq!(rows.map(|row| row.pid), [1, 2]);
    }
}
