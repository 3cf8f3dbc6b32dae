//! Plain-text tables, and formatting of sizes, times and counts.

use std::time::Duration;

use time::{OffsetDateTime, UtcOffset};
use transport::escape;

use super::output::{Printable, terminal_width};
use layout::Layout;

mod layout;

pub(super) use layout::Narrowing;

/// A table with a row for each item. Its cells are escaped, since users choose the names of their programs, so its only
/// escape sequences are those of the column titles.
#[derive(Debug)]
pub(super) struct Table<T> {
    heading: Option<String>,
    columns: Vec<Column>,
    /// The titles, followed by the cells of each item.
    rows: Vec<Vec<String>>,
    items: Vec<T>,
    narrowing: &'static [Narrowing],
    is_bold: bool,
}

impl<T: Copy> Table<T> {
    /// Creates a table without columns, whose titles are bold if `is_bold`.
    pub(super) fn new(items: impl IntoIterator<Item = T>, is_bold: bool) -> Self {
        let items = Vec::from_iter(items);
        let rows = vec![Vec::new(); 1 + items.len()];
        Table { heading: None, columns: Vec::new(), rows, items, narrowing: &[], is_bold }
    }

    /// Appends a left-aligned column.
    pub(super) fn left<V: ToString>(self, title: &'static str, value: impl Fn(T) -> V) -> Self {
        self.with_column((title, Align::Left), &|item| value(item).to_string())
    }

    /// Appends a right-aligned column.
    pub(super) fn right<V: ToString>(self, title: &'static str, value: impl Fn(T) -> V) -> Self {
        self.with_column((title, Align::Right), &|item| value(item).to_string())
    }

    fn with_column(mut self, column: Column, text: &dyn Fn(T) -> String) -> Self {
        self.columns.push(column);
        self.rows[0].push(column.0.to_owned());
        for (row, item) in self.rows[1..].iter_mut().zip(&self.items) {
            row.push(escape::line(&text(*item)));
        }
        self
    }

    /// Prepends a heading line to the table.
    pub(super) fn with_heading(self, heading: &str) -> Self {
        Table { heading: Some(escape::line(heading)), ..self }
    }

    /// Sets the steps that fit the table into a narrow terminal, starting with the one that loses least.
    pub(super) fn with_narrowing(self, narrowing: &'static [Narrowing]) -> Self {
        Table { narrowing, ..self }
    }

    /// Returns the text for a terminal of this width. Without one, every cell is whole, since scripts read it.
    pub(super) fn to_text(&self, terminal_width: Option<usize>) -> String {
        let layout = match terminal_width {
            Some(width) => Layout::fitted(&self.columns, &self.rows, self.narrowing, width),
            None => Layout::whole(&self.columns, &self.rows),
        };
        let mut lines: Vec<String> = self.rows.iter().flat_map(|row| layout.format_row(row)).collect();
        if let Some(titles) = lines.first_mut().filter(|_| self.is_bold) {
            *titles = format!("\x1b[1m{titles}\x1b[0m");
        }
        self.heading.iter().cloned().chain(lines).map(|line| line + "\n").collect()
    }
}

impl<T: Copy> Printable for Table<T> {
    fn escaped(&self) -> String {
        self.to_text(terminal_width())
    }
}

/// A column's title and alignment.
type Column = (&'static str, Align);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Align {
    Left,
    Right,
}

/// Formats an optional value as a table cell, which is `-` for `None`.
pub(super) fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// Formats a size, such as `212 MiB`.
#[expect(clippy::cast_precision_loss, reason = "at most one decimal place is shown")]
pub(super) fn format_bytes(bytes: u64) -> String {
    let (mut value, mut unit) = (bytes as f64, "B");
    for next in ["KiB", "MiB", "GiB", "TiB"] {
        if value < 1024.0 {
            break;
        }
        (value, unit) = (value / 1024.0, next);
    }
    if unit == "B" || value >= 100.0 { format!("{value:.0} {unit}") } else { format!("{value:.1} {unit}") }
}

/// Formats a time of day in the time zone with this UTC offset.
pub(super) fn format_time_of_day(time: OffsetDateTime, offset: UtcOffset) -> String {
    let (hour, minute, second) = time.to_offset(offset).to_hms();
    format!("{hour:02}:{minute:02}:{second:02}")
}

/// Formats milliseconds since 1970-01-01 UTC as a date and time in the time zone with this UTC offset.
pub(super) fn format_date_and_time(unix_ms: u64, offset: UtcOffset) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(unix_ms) * 1_000_000).ok();
    let time = time.and_then(|time| time.checked_to_offset(offset));
    cell(time.map(|time| format!("{} {}", time.date(), format_time_of_day(time, offset))))
}

/// Formats the time from now until `unix_s`, which is in seconds since 1970-01-01 UTC.
pub(super) fn format_time_until(unix_s: u64) -> String {
    format_duration(Duration::from_secs(unix_s.saturating_sub(machine::clock::unix_ms() / 1000)))
}

/// Formats a count, such as `1 process` or `2 processes`. `plural_suffix` is appended unless the count is 1.
pub(super) fn format_count(number: impl Into<u64>, noun: &str, plural_suffix: &str) -> String {
    let number = number.into();
    format!("{number} {noun}{}", if number == 1 { "" } else { plural_suffix })
}

/// Formats a number of milliseconds as a duration.
pub(super) fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Formats a duration, such as `12 ms`, `1.9 s`, `2 m 03 s`, `1 h 05 m` or `3 d 04 h`.
pub(super) fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds {
        0 if time.subsec_millis() < 10 => format!("{:.1} ms", time.as_secs_f64() * 1000.0),
        0 => format!("{} ms", time.as_millis()),
        1..=59 => format!("{:.1} s", time.as_secs_f64()),
        60..=3599 => format!("{} m {:02} s", seconds / 60, seconds % 60),
        3600..=172_799 => format!("{} h {:02} m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {:02} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_content() {
        let table = |is_bold| {
            Table::new([(7, "ls"), (12345, "evil\x1b[2J")], is_bold)
                .right("PID", |(pid, _)| pid)
                .left("COMMAND", |(_, command)| command)
        };
        assert_eq!(table(false).to_text(None), "  PID  COMMAND\n    7  ls\n12345  evil?[2J\n");
        assert!(table(true).to_text(None).starts_with("\x1b[1m  PID"));
    }

    #[test]
    fn only_a_terminal_shortens_cells() {
        let table = Table::new(["./日本語 -x"], false).left("COMMAND", |command| command).right("PID", |_| 7);
        let table = table.with_narrowing(&[Narrowing::Shorten("COMMAND", 1)]);
        assert_eq!(table.to_text(None), "COMMAND      PID\n./日本語 -x    7\n");
        assert_eq!(table.to_text(Some(13)), "COMMAND   PID\n./日本…     7\n");
    }

    #[test]
    fn quantities_have_units() {
        for (count, text) in
            [(0, "0 B"), (1536, "1.5 KiB"), (212 << 20, "212 MiB"), (u64::MAX, "16777216 TiB")]
        {
            assert_eq!(format_bytes(count), text);
        }
        for (millis, text) in
            [(0, "0.0 ms"), (12, "12 ms"), (1900, "1.9 s"), (123_000, "2 m 03 s"), (3_900_000, "1 h 05 m")]
        {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }
        assert_eq!(format_duration(Duration::from_secs(3650 * 86_400 - 1)), "3649 d 23 h");
    }
}
