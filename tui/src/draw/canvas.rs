//! The surface that all drawing goes through. It clips text, applies the theme and the character set, and records what
//! reacts to the mouse.

use ratatui::buffer::{Buffer, CellWidth};
use ratatui::layout::Rect;

use crate::app::mouse::Hit;
use crate::text::Text;
use crate::theme::{Charset, Theme, Tone, ascii_fallback};

pub(super) struct Canvas<'a> {
    buffer: &'a mut Buffer,
    theme: Theme,
    charset: Charset,
    pub(super) hits: Vec<(Rect, Hit)>,
}

impl<'a> Canvas<'a> {
    pub(super) fn new(buffer: &'a mut Buffer, theme: Theme, charset: Charset) -> Canvas<'a> {
        Canvas { buffer, theme, charset, hits: Vec::new() }
    }

    /// Writes text into the first row of `area`, cut with `…` if necessary, and returns the rest of that row.
    pub(super) fn put(&mut self, area: Rect, text: &Text) -> Rect {
        let row = Rect { height: area.height.min(1), ..area }.intersection(self.buffer.area);
        if row.is_empty() {
            return row;
        }
        let fits = text.width() <= usize::from(row.width);
        let end = row.right() - u16::from(!fits);
        let mut x = row.x;
        for (piece, tone) in text.pieces() {
            x = self.put_piece(x, row.y, piece, end - x, *tone);
        }
        if !fits {
            x = self.put_piece(x, row.y, "…", 1, Tone::Dim);
        }
        Rect { x, width: row.right() - x, ..row }
    }

    /// Writes text at the right end of the first row of `area`, and returns the area to its left.
    pub(super) fn put_right(&mut self, mut area: Rect, text: &Text) -> Rect {
        self.put(take_right(&mut area, text.width()), text);
        area
    }

    /// Writes text like [`Canvas::put`], and makes it react to a click.
    pub(super) fn put_button(&mut self, area: Rect, text: &Text, hit: Hit) -> Rect {
        let rest = self.put(area, text);
        self.hits.push((Rect { width: rest.x.saturating_sub(area.x), height: rest.height, ..area }, hit));
        rest
    }

    /// Writes one line into each row of `area`, as far as they fit.
    pub(super) fn put_lines(&mut self, area: Rect, lines: &[Text]) {
        for (row, line) in area.rows().zip(lines) {
            self.put(row, line);
        }
    }

    /// Takes the first row of `area` for a rule with a title and, as far as there is room, a note at its right.
    pub(super) fn put_heading(&mut self, area: &mut Rect, title: Text, note: &str) {
        let title = Text::new("─ ", Tone::Dim).then(title).and(" ", Tone::Plain);
        let mut rest = self.put(take_top(area, 1), &title);
        if !note.is_empty() && rest.width > 12 {
            rest = self.put_right(rest, &Text::plain(format!(" {note} ")).and("─", Tone::Dim));
        }
        self.put(rest, &Text::new("─".repeat(usize::from(rest.width)), Tone::Dim));
    }

    /// Marks an area as selected.
    pub(super) fn highlight(&mut self, area: Rect) {
        self.buffer.set_style(area, self.theme.selection());
    }

    /// Blanks an area, and any wide character that reaches into it from the left.
    pub(super) fn clear(&mut self, area: Rect) {
        let area = area.intersection(self.buffer.area);
        for row in area.rows() {
            if row.x > self.buffer.area.x && self.buffer[(row.x - 1, row.y)].symbol().cell_width() > 1 {
                self.buffer[(row.x - 1, row.y)].reset();
            }
            for x in row.left()..row.right() {
                self.buffer[(x, row.y)].reset();
            }
        }
    }

    fn put_piece(&mut self, x: u16, y: u16, piece: &str, width: u16, tone: Tone) -> u16 {
        let (width, style) = (usize::from(width), self.theme.style(tone));
        if self.charset == Charset::Ascii && !piece.is_ascii() {
            let piece: String = piece.chars().map(ascii_fallback).collect();
            return self.buffer.set_stringn(x, y, piece, width, style).0;
        }
        self.buffer.set_stringn(x, y, piece, width, style).0
    }
}

/// Splits off up to `rows` rows at the top of `area`.
pub(super) fn take_top(area: &mut Rect, rows: usize) -> Rect {
    let taken = Rect { height: at_most(rows, area.height), ..*area };
    area.y += taken.height;
    area.height -= taken.height;
    taken
}

/// Splits off up to `rows` rows at the bottom of `area`.
pub(super) fn take_bottom(area: &mut Rect, rows: usize) -> Rect {
    let height = at_most(rows, area.height);
    area.height -= height;
    Rect { y: area.bottom(), height, ..*area }
}

/// Splits off up to `columns` columns at the left of `area`.
pub(super) fn take_left(area: &mut Rect, columns: usize) -> Rect {
    let taken = Rect { width: at_most(columns, area.width), ..*area };
    area.x += taken.width;
    area.width -= taken.width;
    taken
}

/// Splits off up to `columns` columns at the right of `area`.
pub(super) fn take_right(area: &mut Rect, columns: usize) -> Rect {
    let width = at_most(columns, area.width);
    area.width -= width;
    Rect { x: area.right(), width, ..*area }
}

fn at_most(count: usize, limit: u16) -> u16 {
    u16::try_from(count).unwrap_or(limit).min(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_clipped_at_whole_characters() {
        for (text, width, expected) in [
            ("abc", 3, "abc"),
            ("abcd", 3, "ab…"),
            ("日本語", 5, "日本…"),
            ("日本語", 4, "日…"),
            ("x", 0, ""),
        ] {
            let mut buffer = Buffer::empty(Rect::new(0, 0, 8, 1));
            Canvas::new(&mut buffer, Theme::Mono, Charset::Unicode)
                .put(Rect::new(0, 0, width, 1), &Text::plain(text));
            let shown: String = buffer.content().iter().map(|cell| cell.symbol()).collect();
            assert_eq!(shown.replace(' ', ""), expected, "{text} in {width}");
        }
    }
}
