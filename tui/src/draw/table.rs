//! Draws any table, without its less important columns if space is tight.

use ratatui::layout::Rect;

use super::canvas::{Canvas, take_bottom, take_left, take_right, take_top};
use crate::app::App;
use crate::app::mouse::Hit;
use crate::data::Data;
use crate::table::Table;
use crate::table::spec::{Column, NEVER_SHOWN, Row, Width};
use crate::tables::Pane;
use crate::text::Text;
use crate::theme::Tone;

/// Width of the selection marker and the space after it.
const MARKER_WIDTH: usize = 2;

/// From this width of a table, two spaces separate its columns.
const WIDE_GAP_COLUMNS_MIN: usize = 96;

/// Draws the column titles and as many rows as fit, always including the selected row.
pub(super) fn draw_table(canvas: &mut Canvas<'_>, mut area: Rect, app: &App, pane: Pane) {
    let table = app.table(pane);
    if table.rows().is_empty() {
        let text = match table.total {
            _ if (table.spec.revision)(&app.data) == 0 => "loading…",
            0 => table.spec.placeholder,
            _ if table.settings().filter.is_empty() => "none of these is yours; `u` shows all",
            _ => "nothing matches the filter; Esc clears it",
        };
        canvas.put(area, &Text::new(format!("  {text}"), Tone::Dim));
        return;
    }
    let title_rows = usize::from(area.height > 1);
    let mut titles = take_top(&mut area, title_rows);
    let scrollbar = take_right(&mut area, 1);
    take_right(&mut area, 1);
    let height = usize::from(area.height);
    let top = scroll_to_selection(table, height);
    let rows = &table.rows()[top..table.rows().len().min(top + height)];
    let columns = table.spec.columns;
    let available = usize::from(area.width).saturating_sub(MARKER_WIDTH);
    let widths = steady_widths(table, natural_widths(table, &app.data, rows), available);
    let shown: Vec<(usize, usize)> = widths.into_iter().enumerate().filter(|(_, width)| *width > 0).collect();

    let gap = gap_within(available);
    take_left(&mut titles, MARKER_WIDTH);
    for &(index, width) in &shown {
        let tone = if table.settings().sort_column == Some(index) { Tone::Heading } else { Tone::Title };
        let cell = put_cell(
            canvas,
            &mut titles,
            &columns[index],
            (width, gap),
            &Text::new(columns[index].title, tone),
        );
        canvas.hits.push((cell, Hit::Title(pane, index)));
    }
    for ((line, row), position) in area.rows().zip(rows).zip(top..) {
        let is_selected = pane == app.focus && position == table.position();
        let mut rest = line;
        canvas.put(
            take_left(&mut rest, MARKER_WIDTH),
            &Text::new(if is_selected { ">" } else { "" }, Tone::Heading),
        );
        for &(index, width) in &shown {
            put_cell(
                canvas,
                &mut rest,
                &columns[index],
                (width, gap),
                &cell_text(table, &app.data, row, index, width),
            );
        }
        if is_selected {
            canvas.highlight(line);
        }
        canvas.hits.push((line, Hit::Row(pane, row.key)));
    }
    draw_scrollbar(canvas, scrollbar, top, table.rows().len());
}

/// Draws an arrow at each end of `area` beyond which there are more lines.
pub(super) fn draw_scrollbar(canvas: &mut Canvas<'_>, mut area: Rect, top: usize, lines: usize) {
    if top > 0 {
        canvas.put(area, &Text::new("▲", Tone::Dim));
    }
    if top + usize::from(area.height) < lines {
        canvas.put(take_bottom(&mut area, 1), &Text::new("▼", Tone::Dim));
    }
}

/// Returns the first row to show. It changes only as far as needed to keep the selection visible.
fn scroll_to_selection(table: &Table, height: usize) -> usize {
    let position = table.position();
    let lowest = (position + 1).saturating_sub(height);
    let highest = position.min(table.rows().len().saturating_sub(height));
    let top = highest.min(table.viewport.top.get().max(lowest));
    table.viewport.top.set(top);
    table.viewport.height.set(height);
    top
}

/// Writes a cell at the left of `line`, removes it and the gap after it from `line`, and returns its area.
fn put_cell(
    canvas: &mut Canvas<'_>,
    line: &mut Rect,
    column: &Column,
    (width, gap): (usize, usize),
    text: &Text,
) -> Rect {
    let area = take_left(line, width);
    take_left(line, gap);
    if column.is_right_aligned {
        canvas.put_right(area, text);
    } else {
        canvas.put(area, text);
    }
    area
}

fn cell_text(table: &Table, data: &Data, row: &Row, index: usize, width: usize) -> Text {
    let column = &table.spec.columns[index];
    if index != table.spec.tree_column || row.depth == 0 {
        return column.cell(data, row.index, width);
    }
    let branch = |depth: u8| match (depth == row.depth, row.branches & (1 << depth) != 0) {
        (true, true) => "├ ",
        (true, false) => "└ ",
        (false, true) => "│ ",
        (false, false) => "  ",
    };
    let branches = Text::new((1..=row.depth).map(branch).collect::<String>(), Tone::Dim);
    let width = width.saturating_sub(branches.width());
    branches.then(column.cell(data, row.index, width))
}

/// Returns the width that each column needs for these rows. An optional column that is empty needs none.
fn natural_widths(table: &Table, data: &Data, rows: &[Row]) -> Vec<usize> {
    let natural = |(index, column): (usize, &Column)| {
        let width = match column.width {
            _ if column.hide_rank == NEVER_SHOWN => 0,
            Width::Fixed(width) | Width::Flexible(width) => width,
            Width::Fit(limit) => rows
                .iter()
                .map(|row| cell_text(table, data, row, index, limit).width().min(limit))
                .max()
                .unwrap_or(0),
        };
        if width == 0 && column.hide_rank > 0 { 0 } else { width.max(column.title.chars().count()) }
    };
    table.spec.columns.iter().enumerate().map(natural).collect()
}

/// Fits the columns. They keep their earlier widths, so that scrolling does not shift the table, unless that hides one.
fn steady_widths(table: &Table, natural: Vec<usize>, available: usize) -> Vec<usize> {
    let mut widest = table.viewport.widest.borrow_mut();
    widest.resize(natural.len(), 0);
    for (widest, &width) in widest.iter_mut().zip(&natural) {
        *widest = width.max(*widest);
    }
    let [steady, tight] =
        [widest.to_vec(), natural.clone()].map(|widths| fit_columns(table.spec.columns, widths, available));
    if steady.iter().zip(&tight).any(|(&steady, &tight)| steady == 0 && tight > 0) {
        *widest = natural;
        return tight;
    }
    steady
}

/// Hides columns, by giving them the width 0, until the rest fit. The flexible ones share what is left over.
fn fit_columns(columns: &[Column], mut widths: Vec<usize>, available: usize) -> Vec<usize> {
    let gap = gap_within(available);
    while total_width(&widths, gap) > available {
        let optional = (0..columns.len()).filter(|&index| widths[index] > 0 && columns[index].hide_rank > 0);
        let Some(hidden) = optional.max_by_key(|&index| columns[index].hide_rank) else { break };
        widths[hidden] = 0;
    }
    let is_flexible =
        |&index: &usize| widths[index] > 0 && matches!(columns[index].width, Width::Flexible(_));
    let flexible: Vec<usize> = (0..columns.len()).filter(is_flexible).collect();
    let total = total_width(&widths, gap);
    let (spare, missing) = (available.saturating_sub(total), total.saturating_sub(available));
    for &index in &flexible {
        widths[index] = (widths[index] + spare / flexible.len()).saturating_sub(missing).max(1);
    }
    widths
}

fn total_width(widths: &[usize], gap: usize) -> usize {
    widths.iter().filter(|width| **width > 0).map(|width| width + gap).sum::<usize>().saturating_sub(gap)
}

fn gap_within(available: usize) -> usize {
    if available >= WIDE_GAP_COLUMNS_MIN { 2 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::spec::Value;

    #[test]
    fn columns_go_by_rank_and_the_flexible_one_takes_the_rest() {
        let column = |width, hide_rank| Column::text("", width, hide_rank, "", |_, _| Value::None);
        let columns = [
            column(Width::Fixed(4), 0),
            column(Width::Flexible(10), 0),
            column(Width::Fixed(5), 2),
            column(Width::Fixed(5), 1),
        ];
        for (available, expected) in
            [(30, [4, 13, 5, 5]), (26, [4, 15, 0, 5]), (15, [4, 10, 0, 0]), (9, [4, 4, 0, 0])]
        {
            assert_eq!(fit_columns(&columns, vec![4, 10, 5, 5], available), expected, "in {available}");
        }
    }
}
