//! Parses the points in time that select jobs and periods.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use machine::clock::unix_ms;
use time::UtcOffset;

use super::parse_duration;
use crate::args::CommonArgs;
use crate::print_status;

/// A time ago, or a date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PointInTime {
    pub(crate) unix_ms: u64,
    /// Whether it is a date without a time zone, which means UTC.
    lacks_zone: bool,
}

/// The error for a text that names no point in time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "use a time ago such as 12h or 30d, up to one year, a time in UTC such as 2026-03-01 or 2026-03-01T14:00, or one with \
     its zone such as 2026-03-01T14:00+09:00"
)]
pub struct InvalidPointInTime;

impl PointInTime {
    /// Warns if a date among `points` is in UTC while tables show another local time.
    pub(crate) fn warn_of_zone(common: &CommonArgs, points: [Option<PointInTime>; 2]) {
        let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
        if !offset.is_utc() && points.iter().flatten().any(|point| point.lacks_zone) {
            let (sign, minutes) =
                (if offset.is_negative() { '-' } else { '+' }, offset.whole_minutes().abs());
            let zone = format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60);
            print_status(common, &format!("a date without a zone is in UTC; for local time, append {zone}"));
        }
    }
}

impl FromStr for PointInTime {
    type Err = InvalidPointInTime;

    fn from_str(text: &str) -> Result<PointInTime, InvalidPointInTime> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).ok();
        let (local, offset_ms) = split_zone(text).map_or((text, None), |(local, ms)| (local, Some(ms)));
        let complete = |suffix: &&str| humantime::parse_rfc3339_weak(&format!("{local}{suffix}")).ok();
        let date = ["", ":00", "T00:00:00"].iter().find_map(complete);
        let unix_ms = match date {
            Some(date) => date.duration_since(UNIX_EPOCH).ok().and_then(millis),
            // A year or a date without dashes must not be taken for a number of seconds.
            None if offset_ms.is_some() || text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') => {
                None
            }
            None => parse_duration(text).ok().and_then(millis).map(|ago| unix_ms().saturating_sub(ago)),
        };
        let unix_ms = unix_ms
            .and_then(|ms| ms.checked_add_signed(-offset_ms.unwrap_or(0)))
            .ok_or(InvalidPointInTime)?;
        Ok(PointInTime { unix_ms, lacks_zone: date.is_some() && offset_ms.is_none() })
    }
}

/// Splits off `Z`, `+HH:MM` or `-HH:MM`, and returns by how many milliseconds that zone is ahead of UTC.
fn split_zone(text: &str) -> Option<(&str, i64)> {
    if let Some(local) = text.strip_suffix('Z') {
        return Some((local, 0));
    }
    let (local, zone) = text.split_at_checked(text.len().checked_sub("+09:00".len())?)?;
    let (hours, minutes) = zone.strip_prefix(['+', '-'])?.split_once(':')?;
    let below =
        |digits: &str, limit: u8| digits.parse::<u8>().ok().filter(|number| *number < limit).map(i64::from);
    let ms = (below(hours, 24)? * 60 + below(minutes, 60)?) * 60_000;
    Some((local, if zone.starts_with('-') { -ms } else { ms }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<u64, InvalidPointInTime> {
        text.parse::<PointInTime>().map(|point| point.unix_ms)
    }

    #[test]
    fn a_point_in_time_is_a_date_or_a_time_ago() {
        let dates = ["1970-01-02", "1970-01-02T00:01", "1970-01-02 00:01:01"].map(parse);
        assert_eq!(dates, [Ok(86_400_000), Ok(86_460_000), Ok(86_461_000)]);
        let zoned =
            ["1970-01-02T09:00+09:00", "1970-01-01T22:30-01:30", "1970-01-02T00:00:00Z", "1970-01-02+00:00"];
        assert_eq!(zoned.map(parse), [const { Ok(86_400_000) }; 4]);
        let (before, parsed, after) = (unix_ms(), parse("1h").unwrap(), unix_ms());
        assert!((before..=after).contains(&(parsed + 3_600_000)));
        for text in ["", "2026", "20260301", "2026-02-30", "yesterday", "1h+09:00"] {
            assert_eq!(parse(text), Err(InvalidPointInTime), "{text}");
        }
    }
}
