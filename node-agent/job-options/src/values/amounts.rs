//! Parses sizes and durations in the forms that people commonly type.

use std::str::FromStr;
use std::time::Duration;

use super::ValueError;

/// Parses a duration: with units (`1h30m`, `10 min`), in Slurm's format (`1:30:00`, `1-00:00:00`), or as plain seconds.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    let parsed = match text.trim() {
        digits if is_number(digits) => digits.parse().ok().map(Duration::from_secs),
        clock if clock.contains(':') => parse_clock_format(clock),
        // `M` is ambiguous: it could mean months or minutes.
        ambiguous if ambiguous.contains('M') => None,
        units => humantime::parse_duration(units).ok(),
    };
    let parsed = parsed.filter(|&time| time > Duration::ZERO && time <= DURATION_MAX);
    parsed.ok_or_else(|| ValueError::Duration(text.to_owned()))
}

/// Parses `[DAYS-]HOURS:MINUTES:SECONDS`. Two fields are rejected, since they could mean hours and minutes or minutes
/// and seconds.
fn parse_clock_format(text: &str) -> Option<Duration> {
    let number = |digits: &str| is_number(digits).then(|| digits.parse::<u64>().ok()).flatten();
    let (days, clock) = text.split_once('-').unwrap_or(("0", text));
    let [hours, minutes, seconds] = clock.split(':').collect::<Vec<_>>()[..] else { return None };
    let below = |digits, limit| number(digits).filter(|number| *number < limit);
    let hours = number(days)?.checked_mul(24)?.checked_add(number(hours)?)?;
    let seconds = below(minutes, 60)? * 60 + below(seconds, 60)?;
    hours.checked_mul(3600)?.checked_add(seconds).map(Duration::from_secs)
}

/// Parses a size into bytes: a plain integer, or a number with a unit, such as `4G`, `4GB`, `4 GiB` or `1.5g`. All
/// units are powers of 1024.
pub fn parse_byte_size(text: &str) -> Result<u64, ValueError> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let parsed = if unit.is_empty() {
        is_number(number).then(|| number.parse().ok()).flatten()
    } else {
        // Reject signs and exponents.
        let is_plain = number.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'.' | b' '))
            && unit.bytes().all(|byte| byte.is_ascii_alphabetic());
        is_plain.then(|| parse_size::Config::new().with_binary().parse_size(text).ok()).flatten()
    };
    parsed.ok_or_else(|| ValueError::Size(text.to_owned()))
}

/// A memory size from the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySize {
    /// The size.
    pub bytes: u64,
    has_unit: bool,
}

impl MemorySize {
    /// Returns a warning if the size has no unit and is smaller than any real program.
    pub fn missing_unit_warning(&self) -> Option<String> {
        let MemorySize { bytes, has_unit } = self;
        let is_suspicious = !has_unit && (1..PLAUSIBLE_MEMORY_BYTES_MIN).contains(bytes);
        is_suspicious
            .then(|| format!("{bytes} means {bytes} bytes of memory; for {bytes} MiB, write {bytes}M"))
    }
}

impl FromStr for MemorySize {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<MemorySize, ValueError> {
        Ok(MemorySize { bytes: parse_byte_size(text)?, has_unit: !is_number(text) })
    }
}

pub(crate) fn memory_warning(text: &str) -> Option<String> {
    text.parse::<MemorySize>().ok()?.missing_unit_warning()
}

/// Returns a warning if the user may mean minutes, as in Slurm.
pub(crate) fn time_limit_warning(text: &str) -> Option<String> {
    let seconds = text.trim().parse().ok().filter(|seconds: &u64| *seconds <= PLAUSIBLE_MINUTES_MAX)?;
    Some(format!("the time limit is {seconds} seconds; for minutes, write {seconds}m"))
}

pub(crate) fn parse_duration_with_unit(text: &str) -> Result<Duration, ValueError> {
    if text.trim().parse::<u64>().is_ok() {
        return Err(ValueError::DurationWithoutUnit(text.trim().to_owned()));
    }
    parse_duration(text)
}

/// A time limit in milliseconds, or none.
#[derive(Clone, Copy, Debug)]
pub struct Limit(pub Option<u64>);

/// Parses a time limit, or `none`.
pub fn parse_limit(text: &str) -> Result<Limit, ValueError> {
    Ok(Limit((text != "none").then(|| parse_duration(text).map(to_ms)).transpose()?))
}

/// Converts a duration to milliseconds.
pub fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

const DURATION_MAX: Duration = Duration::from_secs(366 * 86_400);

/// A time limit up to this number that has no unit causes a warning.
const PLAUSIBLE_MINUTES_MAX: u64 = 240;

/// A memory size below this many bytes that has no unit causes a warning, since the user probably meant MiB.
const PLAUSIBLE_MEMORY_BYTES_MIN: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_duration_formats_are_parsed() {
        for (text, seconds) in [
            ("3", 3.0),
            ("600", 600.0),
            ("500ms", 0.5),
            ("3s", 3.0),
            ("2m", 120.0),
            ("10m", 600.0),
            ("10min", 600.0),
            ("10 min", 600.0),
            ("10 minutes", 600.0),
            ("1h", 3600.0),
            ("1h30m", 5400.0),
            ("1h 30m", 5400.0),
            ("1.5h", 5400.0),
            ("1:30:00", 5400.0),
            ("100:00:00", 360_000.0),
            ("1-00:00:00", 86_400.0),
            ("2-01:00:05", 176_405.0),
            ("1d", 86_400.0),
            ("2 days", 172_800.0),
            ("1w", 604_800.0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs_f64(seconds)), "{text}");
        }
        for bad in [
            "",
            " ",
            "s",
            "soon",
            "-1s",
            "0",
            "0s",
            "0:00:00",
            "10M",
            "10 Min",
            "1:30",
            "1:60:00",
            "1:00:60",
            "1:2:3:4",
            "-1:00:00",
            "1-",
            "1-00",
            "1h30",
            "h1",
            "400d",
            "99999999999999999999s",
            "99999999999999999999",
            "1e3",
            "999999999999999999-00:00:00",
            "1:+1:00",
            "1.5",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}: {:?}", parse_duration(bad));
        }
    }

    #[test]
    fn common_size_formats_are_parsed() {
        for (text, bytes) in [
            ("0", 0),
            ("10", 10),
            ("4096", 4096),
            ("4K", 4 << 10),
            ("512M", 512 << 20),
            ("4G", 4 << 30),
            ("4GB", 4 << 30),
            ("4gb", 4 << 30),
            ("4g", 4 << 30),
            ("4Gi", 4 << 30),
            ("4GiB", 4 << 30),
            ("4 GiB", 4 << 30),
            ("1.5G", 3 << 29),
            ("1T", 1 << 40),
            ("100B", 100),
        ] {
            assert_eq!(parse_byte_size(text), Ok(bytes), "{text}");
        }
        for bad in [
            "",
            " ",
            "M",
            "G4",
            "-1",
            "-1G",
            "+1G",
            "1.5",
            "1,5G",
            "4X",
            "4 Gigs",
            "1e3",
            "2 G 3",
            "99999999999T",
            "1_0",
        ] {
            assert!(parse_byte_size(bad).is_err(), "{bad}: {:?}", parse_byte_size(bad));
        }
    }

    #[test]
    fn tiny_memory_size_without_a_unit_gives_a_warning() {
        let warning_for = |text: &str| text.parse::<MemorySize>().unwrap().missing_unit_warning();
        let message = warning_for("4096").unwrap();
        assert!(message.contains("4096 bytes") && message.contains("4096M"), "{message}");
        assert_eq!(["0", "1048576", "4K", "4096B", "2G"].map(warning_for), [const { None }; 5]);
    }
}
