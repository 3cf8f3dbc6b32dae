//! Plain-text tables, and formatting of sizes, times and counts.

use std::time::Duration;

use time::{OffsetDateTime, UtcOffset};
use transport::escape;

use super::output::{Printable, terminal_width};
use layout::Layout;

mod layout;

pub(super) use layout::Narrowing;

/// A table that is ready to print. Its cells are already escaped, and its only escape sequences are those of the column
/// titles.
#[derive(Debug, Default)]
pub(super) struct RenderedTable {
    heading: Option<String>,
    columns: Vec<Column>,
    /// The titles, followed by the rows.
    rows: Vec<Vec<String>>,
    narrowing: &'static [Narrowing],
    is_bold: bool,
}

impl RenderedTable {
    /// Prepends a heading line to the table.
    pub(super) fn with_heading(self, heading: &str) -> RenderedTable {
        RenderedTable { heading: Some(escape::line(heading)), ..self }
    }

    /// Sets the steps that fit the table into a narrow terminal, starting with the one that loses least.
    pub(super) fn with_narrowing(self, narrowing: &'static [Narrowing]) -> RenderedTable {
        RenderedTable { narrowing, ..self }
    }

    /// Returns the text for a terminal of this width. Without one, every cell is whole, since scripts read it.
    pub(super) fn to_text(&self, terminal_width: Option<usize>) -> String {
        let layout = match terminal_width {
            Some(width) => Layout::fitted(&self.columns, &self.rows, self.narrowing, width),
            None => Layout::whole(&self.columns, &self.rows),
        };
        let lines = self.rows.iter().flat_map(|row| layout.format_row(row)).enumerate();
        let lines =
            lines.map(
                |(number, line)| {
                    if self.is_bold && number == 0 { format!("\x1b[1m{line}\x1b[0m") } else { line }
                },
            );
        self.heading.iter().cloned().chain(lines).map(|line| line + "\n").collect()
    }
}

impl Printable for RenderedTable {
    fn escaped(&self) -> String {
        self.to_text(terminal_width())
    }
}

/// A column's title and alignment.
pub(super) type Column = (&'static str, Align);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Align {
    Left,
    Right,
}

/// Renders a table, with bold titles if `is_bold`. The cells are escaped, since users choose the names of their
/// programs.
pub(super) fn render(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
    is_bold: bool,
) -> RenderedTable {
    let mut lines: Vec<Vec<String>> = vec![columns.iter().map(|(title, _)| (*title).to_owned()).collect()];
    lines.extend(rows.into_iter().map(|row| row.iter().map(|cell| escape::line(cell)).collect()));
    RenderedTable { heading: None, columns: columns.to_vec(), rows: lines, narrowing: &[], is_bold }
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
        let columns = [("PID", Align::Right), ("COMMAND", Align::Left)];
        let rows = [vec!["7".into(), "ls".into()], vec!["12345".into(), "evil\x1b[2J".into()]];
        assert_eq!(
            render(&columns, rows.clone(), false).to_text(None),
            "  PID  COMMAND\n    7  ls\n12345  evil?[2J\n"
        );
        assert!(render(&columns, rows, true).to_text(None).starts_with("\x1b[1m  PID"));
    }

    #[test]
    fn only_a_terminal_shortens_cells() {
        let columns = [("COMMAND", Align::Left), ("PID", Align::Right)];
        let rows = [vec!["./日本語 -x".into(), "7".into()]];
        let table = render(&columns, rows, false).with_narrowing(&[Narrowing::Shorten("COMMAND", 1)]);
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
