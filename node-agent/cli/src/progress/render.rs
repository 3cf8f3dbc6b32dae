//! Formats the line of a progress bar.

use std::time::Duration;

use super::Progress;
use crate::table::{format_bytes, format_duration};

/// Returns a line of at most `columns` characters. A narrow line loses the bar first, and then fields from the right.
pub(super) fn render(progress: &Progress, bytes_per_s: Option<u64>, columns: usize) -> String {
    let (label, sent) = (&progress.label, progress.bytes_sent);
    let total = progress.bytes_total.filter(|total| *total > 0).map(|total| total.max(sent));
    let bytes = match total {
        Some(total) => Some(format!("{} / {}", format_bytes(sent), format_bytes(total))),
        None => (sent > 0).then(|| format_bytes(sent)),
    };
    let rate = bytes_per_s.map(|rate| format!("{}/s", format_bytes(rate)));
    let remaining = total.map(|total| total - sent).filter(|remaining| *remaining > 0);
    let time_left = remaining.zip(bytes_per_s.filter(|rate| *rate > 0));
    let time_left = time_left.map(|(remaining, rate)| format_time_left(remaining.div_ceil(rate)));

    // The width of the bar does not depend on the fields, so that it stays the same while they change.
    let width = columns.saturating_sub(label.len() + "  []".len() + FIELDS_COLUMNS).min(BAR_COLUMNS_MAX);
    let bar = total.filter(|_| width >= BAR_COLUMNS_MIN).map(|total| {
        let filled = usize::try_from(u128::from(sent) * width as u128 / u128::from(total)).unwrap_or(width);
        format!("[{:-<width$}]", "#".repeat(filled))
    });

    let mut line: String = label.chars().take(columns).collect();
    for field in [bar, bytes, rate, time_left].into_iter().flatten() {
        if line.len() + "  ".len() + field.len() > columns {
            break;
        }
        line.extend(["  ", field.as_str()]);
    }
    line
}

fn format_time_left(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s left"),
        _ => format!("{} left", format_duration(Duration::from_secs(seconds))),
    }
}

/// The columns that are reserved for the fields after the bar.
const FIELDS_COLUMNS: usize = "  1023 MiB / 1023 MiB  1023 MiB/s  59 m 59 s left".len();

const BAR_COLUMNS_MIN: usize = 6;

const BAR_COLUMNS_MAX: usize = 30;

#[cfg(test)]
mod tests {
    use super::*;

    fn moving(bytes_sent: u64, bytes_total: Option<u64>) -> Progress {
        Progress { label: "moving 71".into(), bytes_sent, bytes_total }
    }

    #[test]
    fn a_narrow_line_loses_the_bar_and_then_fields() {
        let line = |columns| render(&moving(200 << 20, Some(800 << 20)), Some(110 << 20), columns);
        assert_eq!(line(74), "moving 71  [###---------]  200 MiB / 800 MiB  110 MiB/s  6 s left");
        assert_eq!(line(60), "moving 71  200 MiB / 800 MiB  110 MiB/s  6 s left");
        assert_eq!(line(30), "moving 71  200 MiB / 800 MiB");
        assert_eq!(line(6), "moving");
    }

    #[test]
    fn unknown_figures_are_left_out() {
        assert_eq!(render(&moving(0, None), None, 77), "moving 71");
        assert_eq!(render(&moving(200 << 20, None), Some(110 << 20), 77), "moving 71  200 MiB  110 MiB/s");
        assert_eq!(render(&moving(9, Some(9)), Some(3), 68), "moving 71  [######]  9 B / 9 B  3 B/s");
    }

    #[test]
    fn any_counters_fit_any_width() {
        let counts = [None, Some(0), Some(1), Some(1 << 30), Some(u64::MAX)];
        for (sent, total, rate, columns) in itertools::iproduct!(counts, counts, counts, 0..120_usize) {
            let line = render(&moving(sent.unwrap_or(0), total), rate, columns);
            assert!(line.len() <= columns, "{columns}: {line}");
        }
    }
}
