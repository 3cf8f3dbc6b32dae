//! The sums of ended attempts by period, user and node. They are independent of the jobs, so they outlive them.
//!
//! An attempt counts in the hour in which it ended. When the ledger is full, old hours are merged into their UTC day,
//! and then the oldest days into one another. That loses detail, but never changes a total.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};

/// The resource usage of all attempts that have ended. Each change of the queue makes a copy of it, so its maps are
/// copied on write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Periods by their start, in milliseconds since the Unix epoch.
    periods: Arc<BTreeMap<u64, Arc<Period>>>,
    /// Names of the nodes that have left the cluster.
    former_nodes: Arc<BTreeMap<NodeNumber, String>>,
}

/// The totals of one period, by user ID and node.
type Period = BTreeMap<u32, Arc<BTreeMap<NodeNumber, Totals>>>;

/// Sums over attempts. CPU time counts at the node that did the work, and everything else at the attempt's home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Number of attempts.
    pub attempts: u64,
    /// Number of attempts that ended with anything but status 0.
    pub failed: u64,
    /// Time spent in the queue.
    pub wait_ms: u64,
    /// Time from start to end.
    pub run_ms: u64,
    /// CPU time.
    pub cpu_ms: u64,
    /// The highest peak memory of any attempt.
    pub peak_memory_bytes: u64,
    /// Number of migrations.
    pub migrations: u64,
    /// The reservations, which are recorded from storage format 3 on. `homing report` prints them as separate fields.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub reserved: ReservedTime,
}

/// The sums of reservations, each multiplied by the run time of its attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedTime {
    /// Cores times milliseconds.
    pub core_ms: u64,
    /// GPUs times milliseconds.
    pub gpu_ms: u64,
}

impl Totals {
    /// Adds other totals to these.
    pub fn merge(&mut self, other: &Totals) {
        self.attempts = self.attempts.saturating_add(other.attempts);
        self.failed = self.failed.saturating_add(other.failed);
        self.wait_ms = self.wait_ms.saturating_add(other.wait_ms);
        self.run_ms = self.run_ms.saturating_add(other.run_ms);
        self.cpu_ms = self.cpu_ms.saturating_add(other.cpu_ms);
        self.peak_memory_bytes = self.peak_memory_bytes.max(other.peak_memory_bytes);
        self.migrations = self.migrations.saturating_add(other.migrations);
        self.reserved.core_ms = self.reserved.core_ms.saturating_add(other.reserved.core_ms);
        self.reserved.gpu_ms = self.reserved.gpu_ms.saturating_add(other.reserved.gpu_ms);
    }
}

impl Ledger {
    /// Sums the periods that start within a time range, by user ID and node. Both bounds are rounded down to the hour,
    /// so adjacent ranges never share an attempt.
    #[must_use]
    pub fn totals(&self, unix_ms: Range<u64>) -> BTreeMap<(u32, NodeNumber), Totals> {
        let range = hour_start(unix_ms.start)..hour_start(unix_ms.end);
        let mut sums: BTreeMap<(u32, NodeNumber), Totals> = BTreeMap::new();
        for (_, period) in self.periods.iter().filter(|(start, _)| range.contains(*start)) {
            for (uid, node, totals) in rows(period) {
                sums.entry((uid, node)).or_default().merge(totals);
            }
        }
        sums
    }

    /// Returns the name of a node that has left the cluster.
    #[must_use]
    pub fn former_node_name(&self, node: NodeNumber) -> Option<&str> {
        self.former_nodes.get(&node).map(String::as_str)
    }

    pub(super) fn remember_name(&mut self, node: NodeNumber, name: String) {
        Arc::make_mut(&mut self.former_nodes).insert(node, name);
    }

    pub(super) fn add(&mut self, at_unix_ms: u64, uid: u32, node: NodeNumber, totals: &Totals) {
        let start = hour_start(at_unix_ms);
        if !self.periods.contains_key(&start) {
            self.make_room();
        }
        self.add_to_period(start, uid, node, totals);
    }

    fn add_to_period(&mut self, start: u64, uid: u32, node: NodeNumber, totals: &Totals) {
        let period = Arc::make_mut(Arc::make_mut(&mut self.periods).entry(start).or_default());
        Arc::make_mut(period.entry(uid).or_default()).entry(node).or_default().merge(totals);
    }

    fn make_room(&mut self) {
        while (self.periods.len() >= PERIODS_MAX || self.row_count() >= ROWS_MAX)
            && let Some((from, into)) = self.next_merge()
        {
            let period = Arc::make_mut(&mut self.periods).remove(&from).unwrap_or_default();
            for (uid, node, totals) in rows(&period) {
                self.add_to_period(into, uid, node, totals);
            }
        }
    }

    fn row_count(&self) -> usize {
        self.periods.values().flat_map(|period| period.values()).map(|nodes| nodes.len()).sum()
    }

    /// Returns the start of the period to merge next, and that of the earlier period that takes it up.
    fn next_merge(&self) -> Option<(u64, u64)> {
        let mut starts = self.periods.keys().copied();
        let mut old = starts.clone().take(self.periods.len().saturating_sub(PERIODS_KEPT_HOURLY));
        if let Some(hour) = old.find(|start| !start.is_multiple_of(DAY_MS)) {
            return Some((hour, hour - hour % DAY_MS));
        }
        let oldest = starts.next()?;
        Some((starts.next()?, oldest))
    }
}

fn rows(period: &Period) -> impl Iterator<Item = (u32, NodeNumber, &Totals)> {
    period.iter().flat_map(|(uid, nodes)| nodes.iter().map(move |(node, totals)| (*uid, *node, totals)))
}

/// Rounds a time down to the start of its hour in UTC.
#[must_use]
pub fn hour_start(unix_ms: u64) -> u64 {
    unix_ms - unix_ms % HOUR_MS
}

const HOUR_MS: u64 = 3_600_000;

const DAY_MS: u64 = 24 * HOUR_MS;

/// Maximum number of periods.
const PERIODS_MAX: usize = 1000;

/// Number of the newest periods that are merged last: a week of hours.
const PERIODS_KEPT_HOURLY: usize = 7 * 24;

/// Number of sums, one for each period, user and node, from which periods are merged. A sum takes about 30 bytes.
const ROWS_MAX: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_ledger_loses_detail_but_no_attempt() {
        let (mut ledger, node) = (Ledger::default(), NodeNumber(1));
        let hours: Vec<u64> = (0..4000).map(|step| step * 7 * HOUR_MS).collect();
        for at in &hours {
            ledger.add(at + 5, 1000, node, &Totals { attempts: 1, ..Totals::default() });
        }
        assert!(ledger.periods.len() <= PERIODS_MAX);
        let attempts = |range| ledger.totals(range).values().map(|totals| totals.attempts).sum::<u64>();
        for split in [0, 1, hours[10] + 1, hours[2000], hours[3999] + HOUR_MS - 1] {
            assert_eq!(attempts(0..split) + attempts(split..u64::MAX), 4000, "split at {split}");
        }
        assert_eq!(attempts(hours[3990]..hours[3990] + HOUR_MS), 1, "recent hours stay apart");
    }
}
