//! Tables that drop their less important columns when space is tight.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;

use crate::draw::text::{clamp_to_u16, display_width, put_text, put_text_right, sanitize};
use crate::theme::{PLAIN, SELECTED_STYLE, Theme};

/// Spaces between two columns.
const COLUMN_GAP: u16 = 1;

/// Width of the selection marker and the space after it.
const CURSOR_WIDTH: u16 = 2;

/// Space between the last column and the border.
const RIGHT_MARGIN: u16 = 1;

/// Columns whose `hide_rank` is at least this are optional: a narrow table hides them before it shrinks its
/// variable-width column.
const OPTIONAL_COLUMN_RANK_MIN: u8 = 7;

/// One column of a table.
pub(super) struct Column {
    title: &'static str,
    width: Width,
    align_right: bool,
    /// Decides which columns are hidden in a narrow table: the highest rank first, and rank 0 never.
    hide_priority: u8,
}

/// Sizing rule of a column.
#[derive(Clone, Copy)]
enum Width {
    /// Exactly this width.
    Fixed(u16),
    /// The width of the longest cell, up to this maximum.
    FitUpTo(u16),
    /// All remaining space, with a minimum and a preferred width. Optional columns are dropped to reach the latter.
    Flexible(u16, u16),
}

/// The text and style of one table cell.
pub(super) type Cell = (String, Style);

impl Column {
    /// Creates a column that is always `width` wide.
    pub(super) const fn fixed(title: &'static str, width: u16, hide_rank: u8) -> Column {
        Column { title, width: Width::Fixed(width), align_right: false, hide_priority: hide_rank }
    }

    /// Creates a column as wide as its longest cell, up to `max_width`.
    pub(super) const fn fit_up_to(title: &'static str, max_width: u16, hide_rank: u8) -> Column {
        Column { title, width: Width::FitUpTo(max_width), align_right: false, hide_priority: hide_rank }
    }

    /// Creates a column that takes all remaining space and is never dropped. It is at least `min_width` wide, and
    /// optional columns are dropped to give it `preferred`.
    pub(super) const fn flexible(title: &'static str, min_width: u16, preferred: u16) -> Column {
        Column { title, width: Width::Flexible(min_width, preferred), align_right: false, hide_priority: 0 }
    }

    /// Right-aligns the column's cells, as suits numbers.
    pub(super) const fn align_right(mut self) -> Column {
        self.align_right = true;
        self
    }
}

/// Draws the column titles and as many rows as fit, always including the selected row.
pub(super) fn draw_table(
    buffer: &mut Buffer,
    area: Rect,
    columns: &[Column],
    rows: &[Vec<Cell>],
    selected: Option<usize>,
    focused: bool,
    theme: Theme,
) {
    let widths = column_widths(columns, rows, area.width.saturating_sub(CURSOR_WIDTH + RIGHT_MARGIN));
    let titles: Vec<Cell> = columns.iter().map(|column| (column.title.to_owned(), theme.heading())).collect();
    draw_row(buffer, area, columns, &widths, &titles);
    let body = Rect { y: area.y.saturating_add(1), height: area.height.saturating_sub(1), ..area };
    let first = first_visible_row(rows.len(), usize::from(body.height), selected.unwrap_or(0));
    for ((line, row), index) in body.rows().zip(&rows[first..]).zip(first..) {
        draw_row(buffer, line, columns, &widths, row);
        if selected == Some(index) {
            put_text(buffer, line, ">", PLAIN);
            if focused {
                buffer.set_style(line, SELECTED_STYLE);
            }
        }
    }
}

/// Returns the first row to show so that the selected row is centred, as far as the ends of the list allow.
pub(super) fn first_visible_row(rows: usize, height: usize, selected: usize) -> usize {
    selected.saturating_sub(height / 2).min(rows.saturating_sub(height))
}

fn draw_row(buffer: &mut Buffer, line: Rect, columns: &[Column], widths: &[u16], cells: &[Cell]) {
    let mut x = line.x.saturating_add(CURSOR_WIDTH);
    for ((column, &width), (text, style)) in columns.iter().zip(widths).zip(cells) {
        if width == 0 {
            continue;
        }
        let cell_area = Rect { x, width, ..line }.intersection(line);
        if column.align_right {
            put_text_right(buffer, cell_area, text, *style);
        } else {
            put_text(buffer, cell_area, text, *style);
        }
        x = x.saturating_add(width + COLUMN_GAP);
    }
}

/// Returns the width of each column, 0 for a hidden one.
fn column_widths(table: &[Column], rows: &[Vec<Cell>], available: u16) -> Vec<u16> {
    let mut widths: Vec<u16> = (0..table.len()).map(|index| preferred_width(table, rows, index)).collect();
    hide_columns(table, &mut widths, available, OPTIONAL_COLUMN_RANK_MIN);
    let rest = table.iter().position(|column| matches!(column.width, Width::Flexible(..)));
    if let Some((rest, Width::Flexible(min_width, _))) = rest.map(|rest| (rest, table[rest].width)) {
        widths[rest] = min_width;
        hide_columns(table, &mut widths, available, 1);
        widths[rest] += available.saturating_sub(total_width(&widths));
    }
    hide_columns(table, &mut widths, available, 1);
    widths
}

/// Hides columns whose `hide_rank` is at least `from_rank`, highest first, until the rest fit in `available`.
fn hide_columns(table: &[Column], widths: &mut [u16], available: u16, from_rank: u8) {
    while total_width(widths) > available {
        let shown =
            (0..table.len()).filter(|&index| widths[index] > 0 && table[index].hide_priority >= from_rank);
        let Some(least_important) = shown.max_by_key(|&index| table[index].hide_priority) else { break };
        widths[least_important] = 0;
    }
}

fn preferred_width(table: &[Column], rows: &[Vec<Cell>], index: usize) -> u16 {
    match table[index].width {
        Width::Fixed(width) | Width::Flexible(_, width) => width,
        Width::FitUpTo(max_width) => {
            let cells =
                rows.iter().filter_map(|row| row.get(index)).map(|(text, _)| display_width(&sanitize(text)));
            let longest = cells.max().unwrap_or(0).max(display_width(table[index].title));
            clamp_to_u16(longest).min(max_width)
        }
    }
}

fn total_width(widths: &[u16]) -> u16 {
    let shown = widths.iter().filter(|&&width| width > 0);
    shown.fold(0, |sum: u16, &width| sum + width + COLUMN_GAP).saturating_sub(COLUMN_GAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] = &[
        Column::fixed("PID", 5, 0).align_right(),
        Column::flexible("COMMAND", 6, 10),
        Column::fit_up_to("AT", 8, 2),
        Column::fixed("RSS", 4, 1),
        Column::fixed("EPOCH", 5, OPTIONAL_COLUMN_RANK_MIN),
    ];

    fn rows() -> Vec<Vec<Cell>> {
        let cells = ["71", "blender", "charlie", "2.1G", "3"];
        vec![cells.iter().map(|text| ((*text).to_owned(), Style::new())).collect()]
    }

    #[test]
    fn columns_are_dropped_by_rank_and_spare_space_is_used() {
        for (available, expected) in [
            (36, [5, 11, 7, 4, 5]),
            (35, [5, 10, 7, 4, 5]),
            (34, [5, 15, 7, 4, 0]),
            (25, [5, 6, 7, 4, 0]),
            (24, [5, 13, 0, 4, 0]),
            (17, [5, 6, 0, 4, 0]),
            (16, [5, 10, 0, 0, 0]),
            (3, [5, 6, 0, 0, 0]),
        ] {
            assert_eq!(
                column_widths(COLUMNS, &rows(), available),
                expected,
                "with {available} columns available"
            );
        }
    }

    #[test]
    fn the_selected_row_is_always_visible() {
        for rows in 0..30 {
            for height in 1..12 {
                for selected in 0..rows {
                    let first = first_visible_row(rows, height, selected);
                    assert!(
                        (first..first + height).contains(&selected),
                        "selected row {selected} of {rows} is not visible at height {height}"
                    );
                    assert!(
                        first == 0 || first + height <= rows,
                        "there must be no empty lines while rows are hidden"
                    );
                }
            }
        }
    }
}
