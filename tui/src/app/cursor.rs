//! A list selection that tracks a row by key rather than by index, because lists are re-sorted constantly.

/// The selected row of a list whose rows are identified by keys of type `K`.
#[derive(Clone, Debug)]
pub(crate) struct Cursor<K> {
    selected_key: Option<K>,
    /// Last known index of the selected row, used if the row disappears.
    index: usize,
}

/// A movement of the selection or scroll position in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CursorStep {
    /// Down by this many rows, or up if negative.
    Rows(isize),
    First,
    Last,
}

impl CursorStep {
    /// Returns the index that this step leads to from `index`, in a list of `rows` rows.
    pub(crate) fn target_index(self, index: usize, rows: usize) -> usize {
        let last = rows.saturating_sub(1);
        match self {
            CursorStep::Rows(distance) => index.saturating_add_signed(distance).min(last),
            CursorStep::First => 0,
            CursorStep::Last => last,
        }
    }
}

impl<K> Default for Cursor<K> {
    fn default() -> Cursor<K> {
        Cursor { selected_key: None, index: 0 }
    }
}

impl<K: Clone + PartialEq> Cursor<K> {
    /// Returns the index of the selected row in `rows`; `None` only if `rows` is empty.
    pub(crate) fn selected_index(&self, rows: &[K]) -> Option<usize> {
        let last = rows.len().checked_sub(1)?;
        let found = self.selected_key.as_ref().and_then(|key| rows.iter().position(|row| row == key));
        Some(found.unwrap_or(self.index.min(last)))
    }

    /// Moves the selection within `rows`.
    pub(crate) fn move_selection(&mut self, rows: &[K], step: CursorStep) {
        let Some(index) = self.selected_index(rows) else { return };
        self.index = step.target_index(index, rows.len());
        self.selected_key = rows.get(self.index).cloned();
    }

    /// Records the current index of the selected row, so that a neighbour is selected if the row disappears.
    pub(crate) fn remember_position(&mut self, rows: &[K]) {
        self.move_selection(rows, CursorStep::Rows(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_selection_follows_its_row_and_stays_near_when_the_row_is_removed() {
        let mut cursor = Cursor::default();
        assert_eq!(cursor.selected_index(&[] as &[char]), None);
        cursor.move_selection(&['a', 'b', 'c'], CursorStep::Rows(1));
        assert_eq!(cursor.selected_index(&['a', 'b', 'c']), Some(1));
        assert_eq!(
            cursor.selected_index(&['b', 'c', 'a']),
            Some(0),
            "the selection must follow its row after re-sorting"
        );
        cursor.remember_position(&['c', 'a', 'b']);
        assert_eq!(
            cursor.selected_index(&['c', 'a']),
            Some(1),
            "removing the selected last row must select the new last row"
        );
    }

    #[test]
    fn steps_stop_at_both_ends() {
        let rows = ['a', 'b', 'c'];
        for (step, expected) in [
            (CursorStep::Rows(10), 2),
            (CursorStep::Rows(-10), 0),
            (CursorStep::Last, 2),
            (CursorStep::First, 0),
            (CursorStep::Rows(isize::MIN), 0),
        ] {
            let mut cursor = Cursor::default();
            cursor.move_selection(&rows, CursorStep::Rows(1));
            cursor.move_selection(&rows, step);
            assert_eq!(cursor.selected_index(&rows), Some(expected), "{step:?}");
        }
    }
}
