//! The state of any table: its filter, its sort order, its nested rows and its selection.

pub(crate) mod filter;
pub(crate) mod spec;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use itertools::Itertools;

use self::filter::Filter;
use self::spec::{NEVER_SHOWN, Row, RowOptions, TableSpec, Value};
use crate::data::{Data, Subject};
use crate::scroll::Step;

/// Deeper rows are indented no further.
const DEPTH_MAX: u8 = 8;

/// A table. Its rows point into the [`Data`], so it must be [refreshed](Table::refresh) before they are used.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) spec: &'static TableSpec,
    settings: Settings,
    rows: Vec<Row>,
    /// Number of rows before filtering.
    pub(crate) total: usize,
    /// Revision of the data that `rows` were built from; `None` after a change of the settings.
    revision: Option<u64>,
    /// Key of the selected row. While it is `None`, the first row is selected, whichever that is.
    selected_key: Option<u64>,
    position: usize,
    /// Whether the selection moves to the first child of the selected row as soon as there is one.
    awaits_child: bool,
    pub(crate) viewport: Viewport,
}

/// The user's choices for a table.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) filter: Filter,
    /// Index of the column to sort by; `None` for the table's default order.
    pub(crate) sort_column: Option<usize>,
    pub(crate) is_reversed: bool,
    pub(crate) is_flat: bool,
    pub(crate) only_mine: bool,
    /// Key of the row whose children are shown, in a table that folds them.
    pub(crate) unfolded: Option<u64>,
}

/// A table's layout in the last frame, so that rows and columns keep their places.
#[derive(Debug, Default)]
pub(crate) struct Viewport {
    pub(crate) top: Cell<usize>,
    pub(crate) height: Cell<usize>,
    /// The widest cell of each column since the settings last changed.
    pub(crate) widest: RefCell<Vec<usize>>,
}

impl Table {
    pub(crate) fn new(spec: &'static TableSpec, is_flat: bool) -> Table {
        Table {
            spec,
            settings: Settings { is_flat, ..Settings::default() },
            rows: Vec::new(),
            total: 0,
            revision: None,
            selected_key: None,
            position: 0,
            awaits_child: false,
            viewport: Viewport::default(),
        }
    }

    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(crate) fn position(&self) -> usize {
        self.position
    }

    pub(crate) fn selected(&self) -> Option<Row> {
        self.rows.get(self.position).copied()
    }

    pub(crate) fn subject<'a>(&self, data: &'a Data) -> Subject<'a> {
        self.selected().map_or(Subject::Nothing, |row| (self.spec.subject)(data, row.index))
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the settings for a change, which takes effect at the next refresh.
    pub(crate) fn change(&mut self) -> &mut Settings {
        self.revision = None;
        self.viewport.widest.get_mut().clear();
        &mut self.settings
    }

    pub(crate) fn step(&mut self, step: Step) {
        self.position =
            step.apply(self.position, self.rows.len().saturating_sub(1), self.viewport.height.get());
        self.selected_key = self.selected().map(|row| row.key).filter(|_| step != Step::First);
        self.awaits_child = false;
    }

    /// Selects the row with this key, and returns whether there is one.
    pub(crate) fn select(&mut self, key: u64) -> bool {
        let Some(position) = self.rows.iter().position(|row| row.key == key) else { return false };
        (self.position, self.selected_key, self.awaits_child) = (position, Some(key), false);
        true
    }

    /// Shows the children of the selected row, and selects the first.
    pub(crate) fn unfold(&mut self) {
        let key = self.selected().map(|row| row.key);
        self.change().unfolded = key;
        (self.selected_key, self.awaits_child) = (key, true);
    }

    /// Hides the children of the unfolded row, and selects it.
    pub(crate) fn fold(&mut self) {
        self.selected_key = self.change().unfolded.take();
        self.awaits_child = false;
    }

    /// Sorts by the next column, and after the last one in the default order again.
    pub(crate) fn sort_by_next_column(&mut self) {
        let columns = self.spec.columns;
        let first = self.settings.sort_column.map_or(0, |column| column + 1);
        let settings = self.change();
        settings.sort_column =
            (first..columns.len()).find(|&column| columns[column].hide_rank != NEVER_SHOWN);
        settings.is_reversed = false;
    }

    /// Returns whether sorting by a column puts its lowest value first. Unless reversed, only names and IDs do.
    pub(crate) fn is_ascending(&self, data: &Data, column: usize) -> bool {
        let value = self.spec.columns[column].value;
        let mut values = self.rows.iter().map(|row| value(data, row.index));
        values.any(|value| matches!(value, Value::Text(_) | Value::Id(_))) != self.settings.is_reversed
    }

    /// Rebuilds the rows if the data or the settings have changed. With `keeps_order`, new data does not reorder them.
    pub(crate) fn refresh(&mut self, data: &Data, keeps_order: bool) {
        let revision = (self.spec.revision)(data);
        let previous = self.revision.replace(revision);
        if previous == Some(revision) {
            return;
        }
        let Settings { unfolded, is_flat, .. } = self.settings;
        let options = RowOptions {
            unfolded,
            is_flat,
            is_filtered: !self.settings.filter.is_empty() || self.settings.only_mine,
        };
        let mut rows = (self.spec.rows)(data, options);
        if !rows.iter().any(|row| Some(row.key) == unfolded) {
            self.settings.unfolded = None;
        }
        self.total = rows.len();
        self.apply_filter(data, &mut rows);
        self.apply_sort(data, &mut rows);
        if keeps_order && previous.is_some() {
            restore_order(&mut rows, &self.rows);
        }
        self.rows = if is_flat { rows } else { nest(&rows) };
        self.restore_selection();
    }

    fn apply_filter(&self, data: &Data, rows: &mut Vec<Row>) {
        let columns = self.spec.columns;
        if let Some(owner) = columns.iter().find(|column| self.settings.only_mine && column.title == "USER") {
            rows.retain(
                |row| !matches!((owner.value)(data, row.index), Value::Text(user) if !data.is_viewer(user)),
            );
        }
        if !self.settings.filter.is_empty() {
            rows.retain(|row| self.settings.filter.matches(columns, data, row.index));
        }
    }

    fn apply_sort(&self, data: &Data, rows: &mut Vec<Row>) {
        if let Some(column) = self.settings.sort_column {
            let value = self.spec.columns[column].value;
            let keyed = rows.iter().map(|row| (value(data, row.index).sort_key(), *row));
            *rows = keyed.sorted_by(|left, right| left.0.compare(&right.0)).map(|(_, row)| row).collect();
        }
        if self.settings.is_reversed {
            rows.reverse();
        }
    }

    /// Finds the selected row again, on the same line of the screen. If it is gone, its neighbour is selected.
    fn restore_selection(&mut self) {
        let Some(key) = self.selected_key else {
            self.position = 0;
            return;
        };
        let line = self.position.saturating_sub(self.viewport.top.get());
        let found = self.rows.iter().position(|row| row.key == key);
        self.position = found.unwrap_or(self.position).min(self.rows.len().saturating_sub(1));
        self.viewport.top.set(self.position.saturating_sub(line));
        if self.awaits_child && self.rows.get(self.position + 1).is_some_and(|row| row.depth > 0) {
            (self.position, self.awaits_child) = (self.position + 1, false);
        }
        self.selected_key = self.selected().map(|row| row.key);
    }
}

/// Puts the rows that are in `previous` into the order that they had there. A new row stays behind its predecessor.
fn restore_order(rows: &mut Vec<Row>, previous: &[Row]) {
    let ranks: HashMap<u64, usize> = previous.iter().map(|row| row.key).zip(1..).collect();
    let mut rank = 0;
    let mut ranked = Vec::with_capacity(rows.len());
    for row in rows.iter() {
        rank = ranks.get(&row.key).copied().unwrap_or(rank);
        ranked.push((rank, *row));
    }
    *rows = ranked.into_iter().sorted_by_key(|(rank, _)| *rank).map(|(_, row)| row).collect();
}

/// Moves each row below its parent, keeping the order of siblings. A row whose parent is missing stays at the top level.
fn nest(rows: &[Row]) -> Vec<Row> {
    let mut positions = vec![None; rows.iter().map(|row| row.index + 1).max().unwrap_or(0)];
    for (position, row) in rows.iter().enumerate() {
        positions[row.index] = Some(position);
    }
    let mut first_root: Option<usize> = None;
    let mut first_child: Vec<Option<usize>> = vec![None; rows.len()];
    let mut next_sibling: Vec<Option<usize>> = vec![None; rows.len()];
    for (position, row) in rows.iter().enumerate().rev() {
        let first = match row.parent.and_then(|parent| positions.get(parent).copied().flatten()) {
            Some(parent) => &mut first_child[parent],
            None => &mut first_root,
        };
        next_sibling[position] = first.replace(position);
    }
    let mut nested = Vec::with_capacity(rows.len());
    let mut is_placed = vec![false; rows.len()];
    let mut stack: Vec<(usize, u8, u32)> = first_root.map(|root| (root, 0, 0)).into_iter().collect();
    while let Some((position, depth, inherited)) = stack.pop() {
        let branches = inherited | (u32::from(next_sibling[position].is_some()) << depth);
        nested.push(Row { depth, branches, ..rows[position] });
        is_placed[position] = true;
        stack.extend(next_sibling[position].map(|sibling| (sibling, depth, inherited)));
        stack.extend(first_child[position].map(|child| (child, (depth + 1).min(DEPTH_MAX), branches)));
    }
    // Reused PIDs can make a cycle of parents, which no root leads to.
    nested.extend(rows.iter().zip(is_placed).filter(|(_, is_placed)| !is_placed).map(|(row, _)| *row));
    nested
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(keys: &[u64]) -> Vec<Row> {
        keys.iter().enumerate().map(|(index, key)| Row::new(*key, index, None)).collect()
    }

    #[test]
    fn children_follow_their_parents_and_no_row_is_lost() {
        let parents = [Some(2), None, Some(1), Some(4), Some(3), Some(99), Some(1)];
        let flat: Vec<Row> =
            parents.into_iter().enumerate().map(|(index, parent)| Row::new(0, index, parent)).collect();
        let nested: Vec<(usize, u8)> = nest(&flat).iter().map(|row| (row.index, row.depth)).collect();
        assert_eq!(nested, [(1, 0), (2, 1), (0, 2), (6, 1), (5, 0), (3, 0), (4, 0)]);
    }

    #[test]
    fn known_rows_keep_their_order_among_new_ones() {
        let mut fresh = rows(&[9, 3, 8, 1]);
        restore_order(&mut fresh, &rows(&[1, 2, 3]));
        assert_eq!(fresh.iter().map(|row| row.key).collect::<Vec<_>>(), [9, 1, 3, 8]);
    }
}
