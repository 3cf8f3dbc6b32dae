//! Job files in TOML, whose keys are the flags of `homing submit`. Every error includes a line and column.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use cluster::queue::{self, PRIORITY_MAX, RETRIES_MAX, Restart, SpecError, TaskArray};
use machine::config;
use serde::{Deserialize, Deserializer};
use toml::Spanned;

use crate::cli::values::{self, MemorySize, ValueError};

/// The contents of a job file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct JobFile {
    pub(super) command: CommandLine,
    pub(super) name: Option<JobName>,
    pub(super) array: Option<FromStrValue<TaskArray>>,
    pub(super) priority: Option<BoundedU32<{ PRIORITY_MAX as u32 }>>,
    #[serde(default)]
    pub(super) after: Vec<JobRef>,
    #[serde(default)]
    pub(super) after_any: Vec<JobRef>,
    pub(super) cpus: Option<u32>,
    pub(super) mem: Option<FromStrValue<MemorySize>>,
    pub(super) mem_limit: Option<FromStrValue<MemorySize>>,
    pub(super) home: Option<NodeName>,
    #[serde(default)]
    pub(super) node: Vec<NodeName>,
    #[serde(default)]
    pub(super) not_node: Vec<Spanned<NodeName>>,
    pub(super) time_limit: Option<TimeLimit>,
    pub(super) retries: Option<BoundedU32<RETRIES_MAX>>,
    pub(super) restart: Option<FromStrValue<Restart>>,
    pub(super) workdir: Option<NulFreeString>,
    pub(super) stdin: Option<NulFreeString>,
    pub(super) stdout: Option<Spanned<NulFreeString>>,
    pub(super) stderr: Option<Spanned<NulFreeString>>,
    #[serde(default)]
    pub(super) env: BTreeMap<VariableName, NulFreeString>,
}

/// An error in a job file, with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub(super) struct JobFileError {
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) message: String,
}

/// Parses and validates a job file.
pub(super) fn parse(text: &str) -> Result<JobFile, JobFileError> {
    let file: JobFile = toml::from_str(text)
        .map_err(|error| error_at_offset(text, error.span().map_or(0, |span| span.start), error.message()))?;
    for output in [&file.stdout, &file.stderr].into_iter().flatten() {
        let path = &output.get_ref().0;
        if file.array.is_some() && !path.contains("%a") && !super::outputs::is_shared_device(path.as_ref()) {
            let message =
                "the tasks of an array would overwrite each other's output: put %a in the file name";
            return Err(error_at_offset(text, output.span().start, message));
        }
    }
    for node in &file.not_node {
        let name = &node.get_ref().0;
        if file.node.iter().any(|allowed| allowed.0 == *name) {
            let message = format!("node {name} is listed in both `node` and `not-node`");
            return Err(error_at_offset(text, node.span().start, &message));
        }
        if file.home.as_ref().is_some_and(|home| home.0 == *name) {
            let message = format!("the job's home, {name}, must not be listed in `not-node`");
            return Err(error_at_offset(text, node.span().start, &message));
        }
    }
    Ok(file)
}

/// Returns whether a command consists only of the name of a job file.
pub(super) fn is_job_file(command: &[std::ffi::OsString]) -> bool {
    matches!(command, [only] if Path::new(only).extension().is_some_and(|extension| extension == "toml"))
}

/// Creates an error with the line and column of byte offset `at` in the job file `text`.
pub(super) fn error_at_offset(text: impl AsRef<[u8]>, at: usize, message: &str) -> JobFileError {
    let text = text.as_ref();
    let before = &text[..at.min(text.len())];
    let line_start = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
    let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
    let column = 1 + String::from_utf8_lossy(&before[line_start..]).chars().count();
    JobFileError { line, column, message: message.lines().collect::<Vec<_>>().join(" ") }
}

/// A program with its arguments, or a line for the shell.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "`command` must be an array of strings, or one string for the shell")]
pub(super) enum CommandLine {
    Words(Vec<String>),
    Line(String),
}

/// Declares a newtype that is validated during deserialization, so that errors carry their position in the file.
macro_rules! checked {
    ($name:ident, $inner:ty, $raw:ty, $check:expr) => {
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) struct $name(pub(super) $inner);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let raw = <$raw>::deserialize(deserializer)?;
                let check: fn($raw) -> Result<$inner, _> = $check;
                check(raw).map(Self).map_err(serde::de::Error::custom)
            }
        }
    };
}

checked!(JobName, String, String, |text| queue::check_name(&values::normalize_job_name(&text))
    .map(|()| text));
checked!(TimeLimit, Duration, String, |text| values::parse_duration(&text));
checked!(NodeName, String, String, |text| config::parse_node_name(&text));
checked!(NulFreeString, String, String, reject_nul);
checked!(VariableName, String, String, |text| {
    let bad = text.is_empty() || text.contains(['=', '\0']);
    if bad { Err(SpecError::InvalidEnvName(text)) } else { Ok(text) }
});
checked!(JobRef, String, NumberOrName, |text| match text {
    NumberOrName::Number(number) => Ok(number.to_string()),
    NumberOrName::Name(name) => values::parse_job(&name),
});

/// A reference to a job, by number or by name.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a job must be given as a number or a name")]
enum NumberOrName {
    Number(u64),
    Name(String),
}

fn reject_nul(text: String) -> Result<String, ValueError> {
    if text.contains('\0') { Err(ValueError::NulByte) } else { Ok(text) }
}

/// A value in a job file that is written as a string and parsed with `FromStr`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FromStrValue<T>(pub(super) T);

impl<'de, T: std::str::FromStr<Err: fmt::Display>> Deserialize<'de> for FromStrValue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map(FromStrValue).map_err(serde::de::Error::custom)
    }
}

/// A number in a job file that is rejected if it exceeds `MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BoundedU32<const MAX: u32>(pub(super) u32);

impl<'de, const MAX: u32> Deserialize<'de> for BoundedU32<MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = u32::deserialize(deserializer)?;
        if number > MAX {
            return Err(serde::de::Error::custom(format!("the value must be at most {MAX}, not {number}")));
        }
        Ok(BoundedU32(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_file_has_the_flags_of_submit() {
        let file = parse(
            "name = \"render\"\ncommand = [\"./render\", \"--fast\"]\narray = \"0-99%8\"\npriority = 70\n\
             after = [71, \"prepare\"]\ncpus = 2\nmem = \"2G\"\nhome = \"any\"\nnode = [\"n1\", \"n2\"]\n\
             not-node = [\"n3\"]\ntime-limit = \"1h\"\nretries = 2\nworkdir = \"/data\"\nstdin = \"in\"\n\
             stdout = \"out.%a\"\n[env]\nMODE = \"fast\"\n",
        )
        .unwrap();
        assert_eq!(file.command, CommandLine::Words(vec!["./render".into(), "--fast".into()]));
        assert_eq!(file.after, [JobRef("71".into()), JobRef("prepare".into())]);
        assert_eq!((file.cpus, file.mem.map(|mem| mem.0)), (Some(2), "2G".parse().ok()));
        assert_eq!(file.env.len(), 1);
        assert_eq!(parse("command = \"a | b\"").unwrap().command, CommandLine::Line("a | b".into()));
    }

    #[test]
    fn every_error_has_a_line_and_a_column() {
        for (text, line, column, expected) in [
            ("", 1, 1, "command"),
            ("command = [\"a\"\nname = 1", 2, 1, "comma"),
            ("command = 7", 1, 11, "command"),
            ("command = \"a\"\nnmae = \"x\"", 2, 1, "nmae"),
            ("command = \"a\"\nname = \"7x\"", 2, 8, "name"),
            ("command = \"a\"\n\ncpus = 1.5", 3, 8, ""),
            ("command = \"a\"\ncpus = -1", 2, 8, ""),
            ("command = \"a\"\nmem = \"2 cows\"", 2, 7, "size"),
            ("command = \"a\"\n  array = \"9-0\"", 2, 11, "array"),
            ("command = \"a\"\npriority = 101", 2, 12, "at most 100"),
            ("command = \"a\"\nretries = 9999", 2, 11, "at most 1000"),
            ("command = \"a\"\nrestart = \"safe\"", 2, 11, "never or always"),
            ("command = \"a\"\ntime-limit = \"soon\"", 2, 14, "time"),
            ("command = \"a\"\nhome = \"A B\"", 2, 8, "node name"),
            ("command = \"a\"\nnode = [\"n1\", \"N2\"]", 2, 8, "node name"),
        ] {
            let error = parse(text).unwrap_err();
            assert_eq!((error.line, error.column), (line, column), "{text}: {error}");
            assert!(error.message.contains(expected), "{text}: {error}");
        }
    }
}
