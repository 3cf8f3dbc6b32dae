//! Slurm's ways to write options, amounts and file names.

use std::path::PathBuf;
use std::time::Duration;

use cluster::queue::ArrayError;
use machine::accounts::look_up_user_name;

use crate::values::{self, ValueError};

/// Why an option of sbatch cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum OptionError {
    #[error("`{0}` is not an option")]
    NotAnOption(String),
    #[error("the value is missing")]
    MissingValue,
    #[error("`{0}` is not a number above 0")]
    Count(String),
    #[error("`{0}` is not a time such as 30 (minutes), 1:30:00 or 2-12")]
    Time(String),
    #[error("`{0}` is not a list of node names such as n1,n2")]
    Nodes(String),
    #[error("homing supports only afterok:JOB and afterany:JOB, not `{0}`")]
    Dependency(String),
    #[error(transparent)]
    Array(#[from] ArrayError),
    #[error(transparent)]
    Value(#[from] ValueError),
}

/// Pairs options with their values, which are written `--time=5`, `--time 5`, `-t5` or `-t 5`.
pub(super) fn split_options(words: Vec<String>) -> Result<Vec<(String, Option<String>)>, OptionError> {
    let (mut words, mut options) = (words.into_iter().peekable(), Vec::new());
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            return Err(OptionError::NotAnOption(word));
        }
        let attached = if word.starts_with("--") {
            word.split_once('=')
        } else {
            word.split_at_checked(2).filter(|(_, value)| !value.is_empty())
        };
        options.push(match attached {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (word.clone(), words.next_if(|next| !next.starts_with('-'))),
        });
    }
    Ok(options)
}

pub(super) fn parse_count(text: &str) -> Result<u32, OptionError> {
    text.parse::<u32>().ok().filter(|count| *count > 0).ok_or_else(|| OptionError::Count(text.to_owned()))
}

/// Parses a size into bytes. A number without a unit means MiB.
pub(super) fn parse_memory(text: &str) -> Result<u64, ValueError> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit()) { "M" } else { "" };
    values::parse_byte_size(&format!("{text}{unit}"))
}

/// Parses `MINUTES[:SECONDS]`, `HOURS:MINUTES:SECONDS` or `DAYS-HOURS[:MINUTES[:SECONDS]]`. `None` means no limit.
pub(super) fn parse_time(text: &str) -> Result<Option<Duration>, OptionError> {
    if ["unlimited", "infinite", "-1"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(None);
    }
    let invalid = || OptionError::Time(text.to_owned());
    let (days, clock) = text.split_once('-').map_or((None, text), |(days, clock)| (Some(days), clock));
    let fields: Vec<&str> = days.into_iter().chain(clock.split(':')).collect();
    let units: &[u64] = match (days, fields.len()) {
        (Some(_), 2..=4) => &[86_400, 3600, 60, 1],
        (None, 3) => &[3600, 60, 1],
        (None, 1..=2) => &[60, 1],
        _ => return Err(invalid()),
    };
    let parts =
        fields.iter().zip(units).map(|(field, unit)| Some(u64::from(field.parse::<u32>().ok()?) * unit));
    let seconds = parts.sum::<Option<u64>>().ok_or_else(invalid)?;
    Ok((seconds > 0).then(|| Duration::from_secs(seconds)))
}

/// Splits `NAME[:MODEL][:COUNT]` into the name, whether there is a model, and the count.
pub(super) fn parse_resource(text: &str) -> (&str, bool, &str) {
    let counted = text.rsplit_once(':').filter(|(_, count)| count.bytes().all(|byte| byte.is_ascii_digit()));
    let (device, count) = counted.unwrap_or((text, "1"));
    device.split_once(':').map_or((device, false, count), |(name, _)| (name, true, count))
}

pub(super) fn parse_nodes(text: &str) -> Result<Vec<String>, OptionError> {
    let nodes = text.split(',').map(values::parse_valid_node).collect::<Result<Vec<_>, _>>();
    nodes.map_err(|_| OptionError::Nodes(text.to_owned()))
}

/// Returns the jobs that must have succeeded, and those that must have finished. Other conditions are errors, because a
/// job that starts too early could produce wrong results.
pub(super) fn parse_dependencies(text: &str) -> Result<(Vec<String>, Vec<String>), OptionError> {
    let (mut after, mut after_any) = (Vec::new(), Vec::new());
    for condition in text.split(',') {
        let (list, jobs) = match condition.split_once(':') {
            Some(("afterok", jobs)) if !jobs.contains('?') => (&mut after, jobs),
            Some(("afterany", jobs)) if !jobs.contains('?') => (&mut after_any, jobs),
            _ => return Err(OptionError::Dependency(condition.to_owned())),
        };
        list.extend(jobs.split(':').map(str::to_owned));
    }
    Ok((after, after_any))
}

/// The values for Slurm's placeholders in file names.
pub(super) struct FileNames<'a> {
    pub(super) job_name: &'a str,
    pub(super) is_array: bool,
}

impl FileNames<'_> {
    /// Rewrites a file name with homing's placeholders. Adds those that have no exact equivalent to `ignored`.
    pub(super) fn translate(&self, pattern: &str, ignored: &mut Vec<String>) -> PathBuf {
        let (mut name, mut rest) = (String::new(), pattern);
        while let Some((before, after)) = rest.split_once('%') {
            name.push_str(before);
            let unpadded = after.trim_start_matches(|c: char| c.is_ascii_digit());
            let mut characters = unpadded.chars();
            let letter = characters.next();
            rest = characters.as_str();
            let written = &after[..after.len() - rest.len()];
            if unpadded.len() < after.len() {
                ignored.push(format!("padding in %{written}"));
            }
            name.push_str(&match letter {
                // Slurm gives each task of an array a job number of its own.
                Some('j' | 'J') if self.is_array => "%j_%a".to_owned(),
                Some('j' | 'J' | 'A') => "%j".to_owned(),
                Some('a') => "%a".to_owned(),
                Some('x') => self.job_name.replace('%', "%%"),
                Some('u') => look_up_user_name(rustix::process::geteuid().as_raw()).replace('%', "%%"),
                Some('%') | None => "%%".to_owned(),
                Some(_) => {
                    ignored.push(format!("%{written} in a file name"));
                    format!("%%{written}")
                }
            });
        }
        (name + rest).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_slurms_meaning() {
        for (text, seconds) in [
            ("5", 300),
            ("5:30", 330),
            ("1:00:05", 3605),
            ("1-2", 93_600),
            ("1-0:2", 86_520),
            ("1-0:0:2", 86_402),
        ] {
            assert_eq!(parse_time(text).unwrap(), Some(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(["0", "UNLIMITED"].map(|text| parse_time(text).unwrap()), [None; 2]);
        for bad in ["1h", "1:2:3:4", "1-", "1-2:3:4:5", "99999999999"] {
            assert!(parse_time(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn placeholders_are_translated() {
        let mut ignored = Vec::new();
        for (pattern, is_array, expected) in [
            ("%x-%j.out", false, "a%%b-%j.out"),
            ("%j.out", true, "%j_%a.out"),
            ("%A/%3a%%", true, "%j/%a%%"),
            ("%N.%ä%", false, "%%N.%%ä%%"),
        ] {
            let names = FileNames { job_name: "a%b", is_array };
            assert_eq!(names.translate(pattern, &mut ignored), PathBuf::from(expected));
        }
        assert_eq!(ignored, ["padding in %3a", "%N in a file name", "%ä in a file name"]);
    }
}
