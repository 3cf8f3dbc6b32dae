//! Movement in lists and texts.

use std::cell::Cell;

/// A movement of a selection or of a scroll position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Rows(isize),
    Pages(isize),
    First,
    Last,
}

impl Step {
    /// Returns the position after this step, from 0 to `last`.
    pub(crate) fn apply(self, position: usize, last: usize, page_rows: usize) -> usize {
        let target = match self {
            Step::Rows(rows) => position.saturating_add_signed(rows),
            Step::Pages(pages) => position.saturating_add_signed(pages * page_rows.max(1).cast_signed()),
            Step::First => 0,
            Step::Last => last,
        };
        target.min(last)
    }
}

/// The scroll position of a text. Its limits depend on the terminal's size, so drawing records them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scroll {
    top: usize,
    /// Whether the end stays visible as the text grows.
    follows: bool,
    last_top: Cell<usize>,
    page_rows: Cell<usize>,
}

impl Scroll {
    /// Creates a position at the end of a growing text.
    pub(crate) fn following() -> Scroll {
        Scroll { follows: true, ..Scroll::default() }
    }

    pub(crate) fn follows(&self) -> bool {
        self.follows
    }

    pub(crate) fn step(&mut self, step: Step) {
        let (last_top, page_rows) = (self.last_top.get(), self.page_rows.get());
        self.top = step.apply(self.top_line(last_top, page_rows), last_top, page_rows);
        self.follows = self.top == last_top && (self.follows || last_top > 0);
    }

    /// Makes a line the first visible one, or at least visible if the text ends soon after it.
    pub(crate) fn jump_to(&mut self, line: usize) {
        (self.top, self.follows) = (line, false);
    }

    /// Returns the first line of the last frame.
    pub(crate) fn last_top_line(&self) -> usize {
        self.top_line(self.last_top.get(), self.page_rows.get())
    }

    /// Returns the first line to draw, given the one with which the end of the text is visible.
    pub(crate) fn top_line(&self, last_top: usize, page_rows: usize) -> usize {
        self.last_top.set(last_top);
        self.page_rows.set(page_rows);
        if self.follows { last_top } else { self.top.min(last_top) }
    }
}
