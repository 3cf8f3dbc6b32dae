//! Arguments of `homing report`.

use std::time::UNIX_EPOCH;

use clap::{Args, ValueEnum};
use machine::clock::unix_ms;

use crate::values;

/// Arguments of `homing report`.
#[derive(Clone, Debug, Args)]
pub struct ReportArgs {
    /// Start of the period: a time ago such as 7d, or a time in UTC such as 2026-03-01 or 2026-03-01T14:00. It is
    /// rounded down to the hour [default: the first job]
    #[arg(long, value_name = "WHEN", value_parser = parse_point_in_time)]
    pub since: Option<u64>,
    /// End of the period, in the same forms [default: none]
    #[arg(long, value_name = "WHEN", value_parser = parse_point_in_time)]
    pub until: Option<u64>,
    /// Print a row for each user, each node, or each pair of them
    #[arg(long, value_enum, value_name = "KEYS", value_delimiter = ',', default_values = ["user", "node"])]
    pub by: Vec<ReportKey>,
    /// Include only this user's jobs, by user name or UID
    #[arg(long, value_name = "USER", value_parser = values::parse_user)]
    pub user: Option<u32>,
    /// Include only this node
    #[arg(long, value_name = "NODE", value_parser = values::parse_node)]
    pub node: Option<String>,
    /// Print JSON
    #[arg(long, conflicts_with = "csv")]
    pub json: bool,
    /// Print comma-separated values
    #[arg(long)]
    pub csv: bool,
}

/// A key by which the rows of a report are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReportKey {
    /// The job's owner
    User,
    /// The node that did the work
    Node,
}

/// The error for a text that names no point in time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "use a time ago such as 12h or 30d, up to one year, or a time in UTC such as 2026-03-01 or 2026-03-01T14:00"
)]
pub(crate) struct InvalidPointInTime;

/// Parses a time ago or a date in UTC, and returns milliseconds since the Unix epoch.
pub(crate) fn parse_point_in_time(text: &str) -> Result<u64, InvalidPointInTime> {
    let complete = |suffix: &&str| humantime::parse_rfc3339_weak(&format!("{text}{suffix}")).ok();
    let date = ["", ":00", "T00:00:00"].iter().find_map(complete);
    let millis = |time: std::time::Duration| u64::try_from(time.as_millis()).ok();
    let unix_ms = match date {
        Some(date) => date.duration_since(UNIX_EPOCH).ok().and_then(millis),
        // A year or a date without dashes must not be taken for a number of seconds.
        None if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') => None,
        None => values::parse_duration(text).ok().and_then(millis).map(|ago| unix_ms().saturating_sub(ago)),
    };
    unix_ms.ok_or(InvalidPointInTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_in_time_is_a_date_or_a_time_ago() {
        let dates = ["1970-01-02", "1970-01-02T00:01", "1970-01-02 00:01:01"].map(parse_point_in_time);
        assert_eq!(dates, [Ok(86_400_000), Ok(86_460_000), Ok(86_461_000)]);
        let (before, parsed, after) = (unix_ms(), parse_point_in_time("1h").unwrap(), unix_ms());
        assert!((before..=after).contains(&(parsed + 3_600_000)));
        for text in ["", "2026", "20260301", "2026-02-30", "yesterday"] {
            assert_eq!(parse_point_in_time(text), Err(InvalidPointInTime), "{text}");
        }
    }
}
