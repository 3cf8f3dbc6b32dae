//! Reads and writes points in time, in the local time zone.

use time::{Date, Month, OffsetDateTime, PrimitiveDateTime, Time, UtcOffset};

/// Parses `now[+COUNT[UNIT]]`, `YYYY-MM-DD[THH:MM[:SS]]`, `HH:MM[:SS]`, `today`, `tomorrow`, `midnight` or `noon`, into
/// milliseconds since 1970. If `is_future`, a time of day that has passed means tomorrow's.
#[must_use]
pub fn parse(text: &str, now_unix_ms: u64, is_future: bool) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    if let Some(offset) = text.strip_prefix("now") {
        return now_unix_ms.checked_add_signed(parse_offset_ms(offset)?);
    }
    let today = local_time(now_unix_ms)?.date();
    let time_of_day = match text.as_str() {
        "today" => return to_unix_ms(today.midnight()),
        "tomorrow" => return to_unix_ms(today.next_day()?.midnight()),
        "midnight" => "00:00",
        "noon" => "12:00",
        _ if text.contains('-') => {
            let (date, time) = text.split_once('t').unwrap_or((&text, "00:00"));
            return to_unix_ms(parse_date(date)?.with_time(parse_time_of_day(time)?));
        }
        other => other,
    };
    let time = parse_time_of_day(time_of_day)?;
    let unix_ms = to_unix_ms(today.with_time(time))?;
    if is_future && unix_ms < now_unix_ms {
        to_unix_ms(today.next_day()?.with_time(time))
    } else {
        Some(unix_ms)
    }
}

/// Describes what [`parse`] accepts, for an error message.
pub const EXAMPLES: &str = "a time such as now+1hour, 16:00 or 2027-03-01T16:00";

/// Formats milliseconds since 1970 as `YYYY-MM-DDTHH:MM:SS`.
#[must_use]
pub fn format(unix_ms: u64) -> String {
    let text = |time: OffsetDateTime| {
        let (hour, minute, second) = time.to_hms();
        format!("{}T{hour:02}:{minute:02}:{second:02}", time.date())
    };
    local_time(unix_ms).map_or_else(|| "Unknown".to_owned(), text)
}

/// Formats milliseconds since 1970 as ctime(3) does, but with a day of two digits.
pub fn format_with_names(unix_ms: u64) -> String {
    let text = |time: OffsetDateTime| {
        let (weekday, month) = (time.weekday().to_string(), time.month().to_string());
        let (hour, minute, second) = time.to_hms();
        format!("{weekday:.3} {month:.3} {:02} {hour:02}:{minute:02}:{second:02} {}", time.day(), time.year())
    };
    local_time(unix_ms).map_or_else(|| "Unknown".to_owned(), text)
}

fn parse_offset_ms(text: &str) -> Option<i64> {
    if text.is_empty() {
        return Some(0);
    }
    let (count, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let units = [("seconds", 1), ("minutes", 60), ("hours", 3600), ("days", 86_400), ("weeks", 604_800)];
    let (_, seconds) = units.into_iter().find(|(name, _)| name.starts_with(unit))?;
    count.parse::<i64>().ok().filter(|_| count.starts_with(['+', '-']))?.checked_mul(seconds * 1000)
}

fn parse_date(text: &str) -> Option<Date> {
    let [year, month, day] = text.split('-').collect::<Vec<_>>()[..] else { return None };
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()
}

fn parse_time_of_day(text: &str) -> Option<Time> {
    match text.split(':').map(|part| part.parse().ok()).collect::<Option<Vec<u8>>>()?[..] {
        [hour, minute] => Time::from_hms(hour, minute, 0).ok(),
        [hour, minute, second] => Time::from_hms(hour, minute, second).ok(),
        _ => None,
    }
}

fn local_time(unix_ms: u64) -> Option<OffsetDateTime> {
    let time = OffsetDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed()).ok()?;
    time.checked_to_offset(offset_at(time))
}

fn to_unix_ms(local: PrimitiveDateTime) -> Option<u64> {
    // The offset depends on the result, which the first step approximates.
    let estimate = local.assume_offset(offset_at(local.assume_utc()));
    Some(u64::try_from(local.assume_offset(offset_at(estimate)).unix_timestamp()).unwrap_or(0) * 1000)
}

fn offset_at(time: OffsetDateTime) -> UtcOffset {
    UtcOffset::local_offset_at(time).unwrap_or(UtcOffset::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_relative_or_local() {
        let now = parse("2027-03-01T12:30", 0, false).unwrap();
        for (text, is_future, expected) in [
            ("now", true, "2027-03-01T12:30:00"),
            ("now+1hour", true, "2027-03-01T13:30:00"),
            ("now-90", false, "2027-03-01T12:28:30"),
            ("noon", true, "2027-03-02T12:00:00"),
            ("12:00:01", false, "2027-03-01T12:00:01"),
            ("2027-07-01", true, "2027-07-01T00:00:00"),
        ] {
            assert_eq!(format(parse(text, now, is_future).unwrap()), expected);
        }
        for text in ["now1", "now+1year", "2027-02-30", "25:00", ""] {
            assert_eq!(parse(text, now, true), None, "{text}");
        }
    }
}
