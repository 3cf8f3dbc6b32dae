//! The table of the most recent load entries that a node has received.

use std::cmp::Reverse;
use std::time::Duration;

use super::entry::LoadEntry;
use crate::balance::NodeNumber;

#[derive(Clone, Copy, Debug)]
struct StoredEntry {
    entry: LoadEntry,
    /// When the entry was created, in milliseconds on this node's clock; negative if before the clock's origin.
    created_ms: i64,
}

/// Up to [`LOAD_ENTRIES_MAX`] load entries, none older than [`LOAD_ENTRY_TTL`], sorted by node number.
#[derive(Clone, Debug, Default)]
pub struct LoadTable {
    rows: Vec<StoredEntry>,
    /// The node numbers of `rows`, kept separately so that a binary search touches only a few cache lines.
    row_node_numbers: Vec<u32>,
}

impl LoadTable {
    /// Merges received entries, keeping the newer one for each node. An entry's age decreases only when a newer entry
    /// replaces it.
    pub fn merge<'a>(&mut self, entries: impl Iterator<Item = &'a LoadEntry>, now: Duration) {
        let now_ms = to_millis(now);
        let previous_len = self.rows.len();
        for entry in entries.take(super::message::LOAD_ENTRIES_MAX) {
            let row = StoredEntry { entry: *entry, created_ms: now_ms - to_millis(entry.age()) };
            if now_ms - row.created_ms > to_millis(LOAD_ENTRY_TTL) {
                continue;
            }
            if let Ok(index) = self.row_node_numbers.binary_search(&entry.node) {
                self.rows[index].replace_if_newer(row);
            } else if let Some(new) =
                self.rows[previous_len..].iter_mut().find(|new| new.entry.node == entry.node)
            {
                new.replace_if_newer(row);
            } else {
                self.rows.push(row);
            }
        }
        if self.rows.len() > previous_len {
            if self.rows.len() > LOAD_ENTRIES_MAX {
                self.rows.select_nth_unstable_by_key(LOAD_ENTRIES_MAX, |row| Reverse(row.created_ms));
                self.rows.truncate(LOAD_ENTRIES_MAX);
            }
            self.sort_rows();
        }
    }

    fn sort_rows(&mut self) {
        self.rows.sort_unstable_by_key(|row| row.entry.node);
        self.row_node_numbers.clear();
        self.row_node_numbers.extend(self.rows.iter().map(|row| row.entry.node));
    }

    /// Removes the entries older than [`LOAD_ENTRY_TTL`].
    pub fn remove_expired(&mut self, now: Duration) {
        let now_ms = to_millis(now);
        let previous_len = self.rows.len();
        self.rows.retain(|row| now_ms - row.created_ms <= to_millis(LOAD_ENTRY_TTL));
        if self.rows.len() < previous_len {
            self.sort_rows();
        }
    }

    /// Removes the entry of a node.
    pub fn remove_node(&mut self, node: NodeNumber) {
        self.rows.retain(|row| row.entry.node != node.0);
        self.sort_rows();
    }

    /// Returns the entry of a node, with its current age.
    #[must_use]
    pub fn get(&self, node: NodeNumber, now: Duration) -> Option<LoadEntry> {
        let index = self.row_node_numbers.binary_search(&node.0).ok()?;
        Some(self.rows[index].with_current_age(to_millis(now)))
    }

    /// Returns up to `count` of the most recent entries, with their current ages, in no particular order.
    #[must_use]
    pub fn freshest(&self, now: Duration, count: usize) -> Vec<LoadEntry> {
        let now_ms = to_millis(now);
        if self.rows.len() <= count {
            return self.rows.iter().map(|row| row.with_current_age(now_ms)).collect();
        }
        let mut order: Vec<(i64, usize)> = self.rows.iter().map(|row| -row.created_ms).zip(0..).collect();
        order.select_nth_unstable(count);
        order.iter().take(count).map(|(_, index)| self.rows[*index].with_current_age(now_ms)).collect()
    }
}

impl StoredEntry {
    fn replace_if_newer(&mut self, other: StoredEntry) {
        if (other.entry.incarnation, other.created_ms) > (self.entry.incarnation, self.created_ms) {
            *self = other;
        }
    }

    fn with_current_age(&self, now_ms: i64) -> LoadEntry {
        let age_10ms = u16::try_from((now_ms - self.created_ms) / 10).unwrap_or(u16::MAX);
        LoadEntry { age_10ms, ..self.entry }
    }
}

fn to_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Maximum number of entries in the table; the oldest are dropped first.
pub const LOAD_ENTRIES_MAX: usize = 256;

/// Age after which a node's load entry is discarded.
pub const LOAD_ENTRY_TTL: Duration = Duration::from_secs(30);
