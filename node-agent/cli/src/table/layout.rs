//! Lays out the cells of a table for a given width. Widths are in terminal columns, of which a character such as `日`
//! takes two.

use unicode_width::UnicodeWidthChar;

use super::{Align, Column};

/// One way to make a table narrower. Each names a column by its title.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Narrowing {
    /// Cuts the column's cells, but not below this width. It is for free text, never for identifiers or numbers.
    Shorten(&'static str, usize),
    /// Continues the column's cells on further lines, but keeps at least this width.
    Wrap(&'static str, usize),
    /// Omits the column.
    Hide(&'static str),
}

/// The space that one visible column gets.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The index of the column in the table.
    index: usize,
    align: Align,
    width: usize,
    /// How a wider cell is shortened. With `None`, it pushes the rest of its line to the right.
    narrowing: Option<Narrowing>,
}

/// The visible columns of a table and their widths.
#[derive(Debug)]
pub(super) struct Layout(Vec<Slot>);

impl Layout {
    /// Returns a layout that keeps every cell whole.
    pub(super) fn whole(columns: &[Column], rows: &[Vec<String>]) -> Layout {
        Layout::padded_up_to(PADDED_WIDTH_MAX, columns, rows)
    }

    fn padded_up_to(width_max: usize, columns: &[Column], rows: &[Vec<String>]) -> Layout {
        let slots = columns.iter().enumerate().map(|(index, (_, align))| {
            let widest = rows.iter().map(|row| text_width(&row[index])).max().unwrap_or(0);
            Slot { index, align: *align, width: widest.min(width_max), narrowing: None }
        });
        Layout(slots.collect())
    }

    /// Returns a layout that applies `steps` in order until the table is at most `available` wide. It is wider if all
    /// steps together are not enough.
    pub(super) fn fitted(
        columns: &[Column],
        rows: &[Vec<String>],
        steps: &[Narrowing],
        available: usize,
    ) -> Layout {
        let mut layout = Layout::padded_up_to(usize::MAX, columns, rows);
        let mut taken = Vec::new();
        for &step in steps {
            let excess = layout.width().saturating_sub(available);
            let (Narrowing::Shorten(title, _) | Narrowing::Wrap(title, _) | Narrowing::Hide(title)) = step;
            debug_assert!(columns.iter().any(|column| column.0 == title), "no column is titled {title}");
            let Some(at) = layout.0.iter().position(|slot| columns[slot.index].0 == title) else { continue };
            match step {
                Narrowing::Shorten(_, width_min) | Narrowing::Wrap(_, width_min) => {
                    let slot = &mut layout.0[at];
                    let cut = excess.min(slot.width.saturating_sub(width_min.max(title.len())));
                    slot.width -= cut;
                    slot.narrowing = Some(step);
                    taken.push((slot.index, cut));
                }
                Narrowing::Hide(_) if excess > 0 => {
                    layout.0.remove(at);
                }
                Narrowing::Hide(_) => {}
            }
        }
        // Hiding a column may free more than was needed. The most important cells get that space back first.
        for (index, cut) in taken.into_iter().rev() {
            let spare = available.saturating_sub(layout.width());
            if let Some(slot) = layout.0.iter_mut().find(|slot| slot.index == index) {
                slot.width += cut.min(spare);
            }
        }
        layout
    }

    /// Returns the lines of one row, of which there are several if a cell wraps.
    pub(super) fn format_row(&self, row: &[String]) -> Vec<String> {
        let cells: Vec<Vec<String>> = self.0.iter().map(|slot| slot.split(&row[slot.index])).collect();
        let format_line = |number: usize| {
            let parts = self.0.iter().zip(&cells);
            let parts = parts.map(|(slot, lines)| slot.pad(lines.get(number).map_or("", String::as_str)));
            parts.collect::<Vec<_>>().join(COLUMN_GAP).trim_end().to_owned()
        };
        (0..cells.iter().map(Vec::len).max().unwrap_or(0)).map(format_line).collect()
    }

    fn width(&self) -> usize {
        let with_gaps: usize = self.0.iter().map(|slot| slot.width + COLUMN_GAP.len()).sum();
        with_gaps.saturating_sub(COLUMN_GAP.len())
    }
}

impl Slot {
    /// Returns the lines of a cell.
    fn split(&self, cell: &str) -> Vec<String> {
        match self.narrowing.filter(|_| text_width(cell) > self.width) {
            Some(Narrowing::Shorten(..)) => vec![format!("{}…", prefix(cell, self.width.saturating_sub(1)))],
            Some(Narrowing::Wrap(..)) => wrap(cell, self.width),
            Some(Narrowing::Hide(_)) | None => vec![cell.to_owned()],
        }
    }

    fn pad(&self, text: &str) -> String {
        let padding = " ".repeat(self.width.saturating_sub(text_width(text)));
        match self.align {
            Align::Left => format!("{text}{padding}"),
            Align::Right => format!("{padding}{text}"),
        }
    }
}

/// Splits a text into lines at spaces. It splits a word only if that is longer than a line.
fn wrap(mut text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    while !text.is_empty() {
        let fitting = prefix(text, width);
        let ends_with_word = text[fitting.len()..].chars().next().is_none_or(|next| next == ' ');
        let end = if ends_with_word { fitting.len() } else { fitting.rfind(' ').unwrap_or(fitting.len()) };
        // Take at least one character, even if it is wider than the line.
        let (line, rest) = text.split_at(text.ceil_char_boundary(end.max(1)));
        lines.push(line.to_owned());
        text = rest.trim_start_matches(' ');
    }
    lines
}

/// Returns the longest start of `text` that is at most `width` wide.
fn prefix(text: &str, width: usize) -> &str {
    let mut used = 0;
    let end = text.find(|character: char| {
        used += character.width().unwrap_or(0);
        used > width
    });
    &text[..end.unwrap_or(text.len())]
}

/// Sums the widths of the characters, as terminals do.
fn text_width(text: &str) -> usize {
    text.chars().map(|character| character.width().unwrap_or(0)).sum()
}

const COLUMN_GAP: &str = "  ";

/// Maximum width to which cells are padded, so that one very long cell does not lengthen every line.
const PADDED_WIDTH_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &[Column] =
        &[("PID", Align::Right), ("COMMAND", Align::Left), ("THR", Align::Right), ("NOTE", Align::Left)];

    const STEPS: &[Narrowing] =
        &[Narrowing::Shorten("COMMAND", 8), Narrowing::Hide("THR"), Narrowing::Wrap("NOTE", 6)];

    fn lines(cells: [&str; 4], available: usize) -> Vec<String> {
        let rows = [cells.map(String::from).to_vec()];
        Layout::fitted(COLUMNS, &rows, STEPS, available).format_row(&rows[0])
    }

    #[test]
    fn the_least_important_cells_give_way_first() {
        let cells = ["1234567", "./render --fast", "128", "waits for job 71"];
        assert_eq!(lines(cells, 47), ["1234567  ./render --fast  128  waits for job 71"]);
        assert_eq!(lines(cells, 40), ["1234567  ./rende…  128  waits for job 71"]);
        assert_eq!(lines(cells, 39), ["1234567  ./render --…  waits for job 71"]);
        assert_eq!(lines(cells, 29), ["1234567  ./rende…  waits for", "                   job 71"]);
        assert!(lines(cells, 1)[0].starts_with("1234567  "));
    }

    #[test]
    fn wide_characters_fit_at_every_width() {
        let note = "ファイル/がありません e\u{301}e\u{301} 71";
        for available in 25..80 {
            let lines = lines(["1234567", "./日本語のプログラム", "128", note], available);
            assert!(lines.iter().all(|line| text_width(line) <= available), "{available}: {lines:?}");
            assert!(lines.concat().replace(' ', "").ends_with(&note.replace(' ', "")), "{lines:?}");
        }
    }

    #[test]
    fn a_very_long_cell_is_whole_but_does_not_widen_other_rows() {
        let long = "x".repeat(10_000);
        let rows =
            [["1", long.as_str(), "1", "a"], ["2", "ls", "1", "b"]].map(|row| row.map(String::from).to_vec());
        let layout = Layout::whole(COLUMNS, &rows);
        assert!(layout.format_row(&rows[0])[0].contains(&long));
        assert!(layout.format_row(&rows[1])[0].len() < 2 * PADDED_WIDTH_MAX);
    }
}
