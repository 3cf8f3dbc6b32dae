//! Slurm's ways to write amounts, signals and lists of nodes.

use std::str::FromStr;
use std::time::Duration;

use cluster::queue::limits::Limit;
use cluster::queue::{EarlySignal, SignalTarget};
use nix::sys::signal::Signal;

use super::getopt::ListError;

/// Parses a size into bytes. A number without a unit means MiB.
pub fn parse_memory(text: &str) -> Option<u64> {
    let unit = if text.contains(|c: char| c.is_ascii_alphabetic()) { "" } else { "M" };
    crate::values::parse_byte_size(&format!("{text}{unit}")).ok()
}

/// Formats a size in the largest unit of which it is a multiple of a half, from MiB on.
pub fn format_memory(bytes: u64) -> String {
    let mib = bytes.div_ceil(1 << 20);
    let mut units = [(1 << 20, 'T'), (1 << 10, 'G')].into_iter();
    match units.find(|(size, _)| mib >= *size && mib.is_multiple_of(size / 2)) {
        Some((size, unit)) if mib.is_multiple_of(size) => format!("{}{unit}", mib / size),
        Some((size, unit)) => format!("{}.50{unit}", mib / size),
        None => format_mebibytes(bytes),
    }
}

/// Formats a size as `--noconvert` requests.
pub fn format_mebibytes(bytes: u64) -> String {
    if bytes == 0 { "0".to_owned() } else { format!("{}M", bytes.div_ceil(1 << 20)) }
}

/// [`format_memory`] or [`format_mebibytes`].
pub type MemoryFormat = fn(u64) -> String;

/// Parses `MINUTES[:SECONDS]`, `HOURS:MINUTES:SECONDS` or `DAYS-HOURS[:MINUTES[:SECONDS]]`. Zero means no limit.
pub fn parse_time(text: &str) -> Option<Duration> {
    if ["unlimited", "infinite", "-1"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Some(Duration::ZERO);
    }
    let (days, clock) = text.split_once('-').map_or((None, text), |(days, clock)| (Some(days), clock));
    let fields: Vec<&str> = days.into_iter().chain(clock.split(':')).collect();
    let units: &[u64] = match (days, fields.len()) {
        (Some(_), 2..=4) => &[86_400, 3600, 60, 1],
        (None, 3) => &[3600, 60, 1],
        (None, 1..=2) => &[60, 1],
        _ => return None,
    };
    let parts =
        fields.iter().zip(units).map(|(field, unit)| Some(u64::from(field.parse::<u32>().ok()?) * unit));
    parts.sum::<Option<u64>>().map(Duration::from_secs)
}

/// Converts a time limit, which Slurm rounds up to whole minutes.
pub fn limit_ms(limit: Duration) -> u64 {
    limit.as_secs().div_ceil(60) * 60_000
}

/// Describes what [`parse_time`] accepts, for an error message.
pub const TIME_EXAMPLES: &str = "a time such as 30 (minutes), 1:30:00 or 2-12";

/// Formats a duration as `[DAYS-]HH:MM:SS`.
pub fn format_long_time(ms: u64) -> String {
    let seconds = ms / 1000;
    let days = if seconds >= 86_400 { format!("{}-", seconds / 86_400) } else { String::new() };
    format!("{days}{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

/// Formats a duration as `[[DAYS-]HOURS:]MINUTES:SS`.
pub fn format_short_time(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        seconds @ 3600..86_400 => format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
        _ => format_long_time(ms),
    }
}

/// Parses the name or number of a signal.
#[must_use]
pub fn parse_signal(text: &str) -> Option<i32> {
    let name = text.to_ascii_uppercase();
    let named = Signal::from_str(&format!("SIG{}", name.strip_prefix("SIG").unwrap_or(&name))).ok();
    named.or_else(|| Signal::try_from(text.parse::<i32>().ok()?).ok()).map(|signal| signal as i32)
}

/// Parses `[B:]SIGNAL[@SECONDS]`.
pub fn parse_early_signal(text: &str) -> Option<EarlySignal> {
    let (flags, rest) = text.split_once(':').unwrap_or(("", text));
    let target = match flags.to_ascii_uppercase().as_str() {
        "" | "R" => SignalTarget::Steps,
        "B" | "RB" | "BR" => SignalTarget::Shell,
        _ => return None,
    };
    let (signal, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let before_ms = u64::from(seconds.parse::<u16>().ok()?) * 1000;
    Some(EarlySignal { signal: parse_signal(signal)?, before_ms, target })
}

/// Expands a list such as `a,n[01-03,7]` to at most `limit` names.
pub fn expand_host_list(mut text: &str, limit: Limit) -> Result<Vec<String>, ListError> {
    let mut names = Vec::new();
    while !text.is_empty() {
        let (prefix, rest) = text.split_at(text.find([',', '[']).unwrap_or(text.len()));
        if let Some(bracketed) = rest.strip_prefix('[') {
            let (ranges, rest) = bracketed.split_once(']').ok_or(ListError::Malformed)?;
            let (suffix, rest) = rest.split_once(',').unwrap_or((rest, ""));
            // Slurm would expand a second range too.
            if suffix.contains('[') {
                return Err(ListError::Malformed);
            }
            for range in ranges.split(',') {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                HOST_NAME_BYTES.check(prefix.len() + first.len().max(last.len()) + suffix.len())?;
                let number = |digits: &str| digits.parse::<u32>().map_err(|_| ListError::Malformed);
                let (numbers, width) = (number(first)?..=number(last)?, first.len());
                if numbers.is_empty() {
                    return Err(ListError::Malformed);
                }
                limit
                    .extend(&mut names, numbers.map(|number| format!("{prefix}{number:0width$}{suffix}")))?;
            }
            text = rest;
        } else {
            HOST_NAME_BYTES.check(prefix.len())?;
            limit.extend(&mut names, [prefix.to_owned()])?;
            text = rest.get(1..).unwrap_or_default();
        }
    }
    Ok(names)
}

/// The limit of a host list that is no part of a job.
pub const HOSTS: Limit = Limit { max: 10_000, what: "names in a host list" };

const HOST_NAME_BYTES: Limit = Limit { max: 255, what: "bytes in a host name" };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_slurms_meaning() {
        for (text, seconds, short) in [
            ("5", 300, "5:00"),
            ("5:30", 330, "5:30"),
            ("1:00:05", 3605, "1:00:05"),
            ("1-2", 93_600, "1-02:00:00"),
            ("1-0:2", 86_520, "1-00:02:00"),
            ("1-0:0:2", 86_402, "1-00:00:02"),
            ("0", 0, "0:00"),
            ("UNLIMITED", 0, "0:00"),
        ] {
            assert_eq!(parse_time(text), Some(Duration::from_secs(seconds)), "{text}");
            assert_eq!(format_short_time(seconds * 1000), short);
        }
        assert_eq!(["1h", "1:2:3:4", "1-", "1-2:3:4:5", "99999999999"].map(parse_time), [None; 5]);
    }

    #[test]
    fn sizes_signals_and_host_lists_are_parsed() {
        assert_eq!(
            ["2", "100mb", "4GB", "-1"].map(parse_memory),
            [Some(2 << 20), Some(100 << 20), Some(4 << 30), None]
        );
        let early =
            |text| parse_early_signal(text).map(|early| (early.signal, early.before_ms, early.target));
        assert_eq!(early("B:USR1@4"), Some((libc::SIGUSR1, 4000, SignalTarget::Shell)));
        assert_eq!(early("12"), Some((libc::SIGUSR2, 60_000, SignalTarget::Steps)));
        assert_eq!(["X:USR1", "USR3", "0@5"].map(early), [None; 3]);
        let expand = |text: &str| expand_host_list(text, HOSTS);
        assert_eq!(expand("a,n[09-10,7]x,b").unwrap(), ["a", "n09x", "n10x", "n7x", "b"]);
        assert_eq!(
            ["n[1-", "n[3-1]", "r[1-2]n[1-2]"].map(|text| expand(text).unwrap_err()),
            [ListError::Malformed; 3]
        );
        assert_eq!(expand("n[1-10000]").unwrap().len(), HOSTS.max);
        assert_eq!(expand("n[0-4000000000]").unwrap_err(), HOSTS.check(usize::MAX).unwrap_err().into());
    }
}
