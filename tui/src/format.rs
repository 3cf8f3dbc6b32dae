//! Formats numbers, times and command lines for table cells.

/// Formats a byte count in at most four characters: `812`, `1.2K`, `690M`, `2.1G`.
pub(crate) fn format_bytes(amount: u64) -> String {
    format_with_unit(amount as f64, 1024.0, &["", "K", "M", "G", "T", "P", "E"])
}

/// Formats a rate in at most four characters: `18`, `2.1k`, `91k`.
pub(crate) fn format_count(amount: f32) -> String {
    format_with_unit(f64::from(amount), 1000.0, &["", "k", "M", "G", "T"])
}

/// Formats bytes per second, such as `41M/s`.
pub(crate) fn format_byte_rate(amount: f32) -> String {
    format_with_unit(f64::from(amount), 1024.0, &["B", "K", "M", "G", "T"]) + "/s"
}

/// Formats the downtime of a migration, given in microseconds: `850us`, `11ms`, `1.2s`.
pub(crate) fn format_downtime(microseconds: u64) -> String {
    match microseconds {
        0..1_000 => format!("{microseconds}us"),
        1_000..10_000 => format!("{:.1}ms", microseconds as f64 / 1e3),
        10_000..1_000_000 => format!("{}ms", microseconds / 1_000),
        1_000_000.. => format!("{:.1}s", microseconds as f64 / 1e6),
    }
}

/// Formats a duration given in milliseconds: `41s`, `2m03s`, `3h12m`.
pub(crate) fn format_age(milliseconds: u64) -> String {
    let seconds = milliseconds / 1_000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
        86_400.. => format!("{}d{:02}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats the time of day as `HH:MM:SS`, `utc_offset_s` seconds east of UTC.
pub(crate) fn format_time(unix_ms: u64, utc_offset_s: i32) -> String {
    let second_of_day =
        (i64::try_from(unix_ms / 1_000).unwrap_or(0) + i64::from(utc_offset_s)).rem_euclid(86_400);
    format!("{:02}:{:02}:{:02}", second_of_day / 3_600, second_of_day / 60 % 60, second_of_day % 60)
}

/// Formats a duration that is still growing. It has no seconds, which would redraw an otherwise idle screen.
pub(crate) fn format_elapsed(milliseconds: u64) -> String {
    match milliseconds / 60_000 {
        0 => "<1m".to_owned(),
        minutes @ 1..60 => format!("{minutes}m"),
        60.. => format_age(milliseconds),
    }
}

/// Formats a speed-up that is given in percent, such as `2.5x`.
pub(crate) fn format_gain(percent: u32) -> String {
    format!("{:.1}x", f64::from(percent) / 100.0)
}

/// Formats a number of cores: whole, except for a fraction of one.
pub(crate) fn format_cores(cores: f32) -> String {
    if (0.05..0.95).contains(&cores) { format!("{cores:.1}") } else { format!("{:.0}", cores.max(0.0).abs()) }
}

/// Formats a number with its noun, such as `1 task` or `3 tasks`.
pub(crate) fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns a command line without the directory of its program.
pub(crate) fn short_command(command: &str) -> &str {
    let program = command.split(' ').next().unwrap_or_default();
    program
        .rfind('/')
        .filter(|slash| slash + 1 < program.len())
        .map_or(command, |slash| &command[slash + 1..])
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
    fn a_growing_duration_changes_once_a_minute() {
        assert_eq!(
            [1_000, 59_000, 61_000, 119_000, 3_720_000].map(format_elapsed),
            ["<1m", "<1m", "1m", "1m", "1h02m"]
        );
    }

    #[test]
    fn only_the_program_loses_its_directory() {
        assert_eq!(short_command("/usr/bin/python3 /srv/fit.py"), "python3 /srv/fit.py");
        assert_eq!(short_command("tar c a/b"), "tar c a/b");
        assert_eq!(short_command("odd/"), "odd/");
    }
}
