//! Text output and number formatting. All text that is drawn goes through here, to be clipped and escaped.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::Span;

/// Maximum number of characters of a text that are processed; no terminal line shows more.
const TEXT_CHARACTERS_MAX: usize = 1_000;

/// Writes text into the first row of `area`, truncated with `…` if necessary, and returns the area to its right.
pub(super) fn put_text(buffer: &mut Buffer, area: Rect, text: &str, style: Style) -> Rect {
    let row = area.intersection(buffer.area);
    if row.is_empty() {
        return row;
    }
    let text = sanitize(text);
    let width = usize::from(row.width);
    let fits = display_width(&text) <= width;
    let (mut end, _) = buffer.set_stringn(row.x, row.y, &text, if fits { width } else { width - 1 }, style);
    if !fits {
        (end, _) = buffer.set_stringn(end, row.y, "…", 1, style);
    }
    Rect { x: end, width: row.right().saturating_sub(end), height: row.height, y: row.y }
}

/// Writes text right-aligned into the first row of `area`, and returns the area to its left.
pub(super) fn put_text_right(buffer: &mut Buffer, area: Rect, text: &str, style: Style) -> Rect {
    let used = clamp_to_u16(display_width(&sanitize(text))).min(area.width);
    put_text(buffer, Rect { x: area.right() - used, width: used, ..area }, text, style);
    Rect { width: area.width - used, ..area }
}

/// Writes one line of text into each row of `area`, as far as they fit.
pub(super) fn put_lines(buffer: &mut Buffer, area: Rect, lines: &[String], style: Style) {
    for (row, line) in area.rows().zip(lines) {
        put_text(buffer, row, line, style);
    }
}

/// Converts a number of columns or rows to the type of screen coordinates, saturating at its maximum.
pub(super) fn clamp_to_u16(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

/// Returns the text of a value, or `-` if the value is unknown.
pub(super) fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

/// Returns the display width of a text, in terminal columns.
pub(super) fn display_width(text: &str) -> usize {
    Span::raw(text).width()
}

/// Truncates a text to `TEXT_CHARACTERS_MAX` and [escapes](crate::escape::line) its control characters.
pub(super) fn sanitize(text: &str) -> String {
    let end = text.char_indices().nth(TEXT_CHARACTERS_MAX).map_or(text.len(), |(at, _)| at);
    crate::escape::line(&text[..end])
}

/// Wraps text at spaces into lines of at most `width` columns; a longer word gets its own line. Leading spaces of a
/// paragraph indent its first line.
pub(super) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.lines() {
        let paragraph = sanitize(paragraph);
        let words = paragraph.trim_start_matches(' ');
        let mut line = " ".repeat(paragraph.len() - words.len());
        for (index, word) in words.split(' ').enumerate() {
            if index > 0 && display_width(&line) + 1 + display_width(word) > width {
                lines.push(std::mem::take(&mut line));
            } else if index > 0 {
                line.push(' ');
            }
            line.push_str(word);
        }
        lines.push(line);
    }
    lines
}

/// Formats a byte count in at most four characters: `812`, `1.2K`, `690M`, `2.1G`.
pub(super) fn format_bytes(amount: u64) -> String {
    format_with_unit(amount as f64, 1024.0, &["", "K", "M", "G", "T", "P", "E"])
}

/// Formats a rate in at most four characters: `18`, `2.1k`, `91k`.
pub(super) fn format_count(amount: f32) -> String {
    format_with_unit(f64::from(amount), 1000.0, &["", "k", "M", "G", "T"])
}

/// Formats bytes per second like [`format_bytes`].
pub(super) fn format_byte_rate(amount: f32) -> String {
    format_with_unit(f64::from(amount), 1024.0, &["", "K", "M", "G", "T"])
}

/// Formats the downtime of a migration, given in microseconds: `850us`, `11ms`, `1.2s`.
pub(super) fn format_downtime(microseconds: u64) -> String {
    match microseconds {
        0..1_000 => format!("{microseconds}us"),
        1_000..10_000 => format!("{:.1}ms", microseconds as f64 / 1e3),
        10_000..1_000_000 => format!("{}ms", microseconds / 1_000),
        1_000_000.. => format!("{:.1}s", microseconds as f64 / 1e6),
    }
}

/// Formats a duration given in milliseconds: `41s`, `2m03s`, `3h12m`.
pub(super) fn format_age(milliseconds: u64) -> String {
    let seconds = milliseconds / 1_000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
        86_400.. => format!("{}d{:02}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats the time of day as `HH:MM:SS`, `utc_offset_s` seconds east of UTC.
pub(super) fn format_time(unix_ms: u64, utc_offset_s: i32) -> String {
    let second_of_day =
        (i64::try_from(unix_ms / 1_000).unwrap_or(0) + i64::from(utc_offset_s)).rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}", second_of_day / 3_600, second_of_day / 60 % 60, second_of_day % 60)
}

/// Renders a percentage as a bar that is `width` columns wide.
pub(super) fn percent_bar(percent: f32, width: usize) -> String {
    let full = (percent.clamp(0.0, 100.0) / 100.0 * width as f32).round();
    (0..width).map(|column| if (column as f32) < full { '█' } else { '░' }).collect()
}

/// Renders percentages as a sparkline, newest on the right.
pub(super) fn sparkline(samples: &[f32], width: usize) -> String {
    let shown = &samples[samples.len().saturating_sub(width)..];
    let blank = std::iter::repeat_n(' ', width - shown.len());
    blank.chain(shown.iter().map(|&sample| block_char(sample / 100.0))).collect()
}

/// Returns the block character for a fill fraction from 0 to 1. It is never blank, so that a sample of zero is visible.
pub(super) fn block_char(fraction: f32) -> char {
    const BLOCK_CHARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let limits = [0.125, 0.25, 0.375, 0.5, 0.625, 0.75, 0.875];
    BLOCK_CHARS[limits.iter().take_while(|&&limit| fraction > limit).count()]
}

fn format_with_unit(amount: f64, step: f64, units: &[&str]) -> String {
    let mut value = if amount.is_finite() { amount.max(0.0) } else { 0.0 };
    let mut unit = 0;
    // A value that would round to 1000 takes the next unit, to stay within four characters.
    while value >= 999.5 && unit + 1 < units.len() {
        value /= step;
        unit += 1;
    }
    let decimals = if value < 9.95 && unit > 0 { 1 } else { 0 };
    format!("{value:.decimals$}{}", units[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_take_at_most_four_characters() {
        for (amount, expected) in [
            (0, "0"),
            (812, "812"),
            (1_023, "1.0K"),
            (10_189, "10K"),
            (690 << 20, "690M"),
            (1_023 << 20, "1.0G"),
            (2_254_857_830, "2.1G"),
            (u64::MAX, "16E"),
        ] {
            assert_eq!(format_bytes(amount), expected);
        }
        for (amount, expected) in [
            (0.4, "0"),
            (18.0, "18"),
            (999.6, "1.0k"),
            (2_104.0, "2.1k"),
            (91_000.0, "91k"),
            (f32::NAN, "0"),
            (-3.0, "0"),
        ] {
            assert_eq!(format_count(amount), expected);
        }
    }

    #[test]
    fn times_are_short() {
        assert_eq!(
            [
                format_downtime(850),
                format_downtime(1_250),
                format_downtime(11_400),
                format_downtime(1_200_000)
            ],
            ["850us", "1.2ms", "11ms", "1.2s"]
        );
        assert_eq!(
            [format_age(41_000), format_age(123_000), format_age(11_520_000), format_age(90_000_000)],
            ["41s", "2m03s", "3h12m", "1d01h"]
        );
        assert_eq!(format_time(1_000, -3_600), "23:00:01");
        assert_eq!(format_time(86_399_000, 0), "23:59:59");
        assert_eq!(format_time(u64::MAX, i32::MAX).len(), 8);
    }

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
            put_text(&mut buffer, Rect::new(0, 0, width, 1), text, Style::new());
            let shown: String = buffer.content().iter().map(|cell| cell.symbol()).collect();
            assert_eq!(shown.replace(' ', ""), expected, "{text} in {width}");
        }
    }

    #[test]
    fn control_characters_become_question_marks() {
        assert_eq!(sanitize("a\x1b[2J\u{9b}1m\u{202e}b\r\n\t\u{200b}"), "a?[2J?1m?b????");
        assert_eq!(sanitize("größe 日本 é"), "größe 日本 é");
    }

    #[test]
    fn lines_break_at_spaces() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("one\n  two", 20), ["one", "  two"]);
        assert_eq!(wrap("unbreakable x", 4), ["unbreakable", "x"]);
    }

    #[test]
    fn graphs_have_the_requested_width() {
        assert_eq!(percent_bar(0.0, 4), "░░░░");
        assert_eq!(percent_bar(50.0, 4), "██░░");
        assert_eq!(percent_bar(f32::NAN, 2), "░░");
        assert_eq!(percent_bar(1_000.0, 2), "██");
        assert_eq!(sparkline(&[0.0, 50.0, 100.0], 4), " ▁▄█");
        assert_eq!(sparkline(&[0.0, 50.0, 100.0], 2), "▄█");
    }
}
