//! Job files in TOML, whose keys are the flags of `homing submit`. Every error includes a line and column.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use cluster::queue::{self, PRIORITY_MAX, RETRIES_MAX, Restart, SpecError, TaskArray};
use machine::config;
use machine::exit::{ExitCode, Failure};
use rustix::fs::{Access, access};
use serde::{Deserialize, Deserializer};
use toml::Spanned;
use toml::de::DeTable;

use super::options::{self, Recipients};
use crate::text_file::{self, Position};
use crate::values::{self, MemorySize, ValueError};

mod merge;
mod spelling;

pub(super) use merge::merge_job_file;

/// The contents of a job file. [`spelling`] lists the other ways to write its keys and values.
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
    pub(super) gpus: Option<u32>,
    #[serde(default)]
    pub(super) resource: Vec<ResourceRequest>,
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
    #[serde(default)]
    pub(super) env_all: bool,
    #[serde(default)]
    pub(super) no_file_cache: bool,
    #[serde(default)]
    pub(super) no_recovery: bool,
    time: Option<TimeWithUnit>,
    job_name: Option<String>,
    #[serde(default)]
    hold: bool,
    begin: Option<Begin>,
    signal: Option<EarlySignal>,
    signal_to: Option<Recipients>,
    #[serde(default)]
    append: bool,
    #[serde(default)]
    preemptible: bool,
    #[serde(default)]
    label: Vec<String>,
    on_end: Option<NulFreeString>,
}

/// An error in a job file, with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub(super) struct JobFileError {
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) message: String,
}

/// Reads and validates a job file.
pub(super) fn read(path: &Path) -> Result<JobFile, Failure> {
    let text = text_file::parse_file(path, JOB_FILE_BYTES_MAX, |text| text.to_str().map(str::to_owned))?;
    parse(&text).map_err(|why| text_file::invalid_file(path, &why))
}

/// Parses and validates the text of a job file.
pub(super) fn parse(text: &str) -> Result<JobFile, JobFileError> {
    let locate = |error: toml::de::Error| {
        error_at_offset(text, error.span().map_or(0, |span| span.start), error.message())
    };
    let table = DeTable::parse(text).map_err(|error| name_pasted_character(text, locate(error)))?;
    let table = Spanned::new(table.span(), spelling::normalize(text, table.into_inner())?);
    let file = JobFile::deserialize(toml::de::Deserializer::from(table)).map_err(locate)?;
    for output in [&file.stdout, &file.stderr].into_iter().flatten() {
        let path = &output.get_ref().0;
        if file.array.is_some()
            && !file.append
            && !path.contains("%a")
            && !super::outputs::is_shared_device(path.as_ref())
        {
            let message =
                "the tasks of an array would overwrite each other's output: put %a in the file name";
            return Err(error_at_offset(text, output.span().start, message));
        }
    }
    let allowed: BTreeSet<&String> = file.node.iter().map(|name| &name.0).collect();
    for node in &file.not_node {
        let name = &node.get_ref().0;
        if allowed.contains(name) {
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
///
/// # Errors
/// Fails if flags follow the name of a job file, which would otherwise be run as a program.
pub(super) fn is_job_file(command: &[OsString]) -> Result<bool, Failure> {
    let is_toml = |name: &OsString| {
        Path::new(name).extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
    };
    let is_executable = |name: &OsString| access(Path::new(name), Access::EXEC_OK).is_ok();
    match command {
        [only] => Ok(is_toml(only)),
        [file, flag, ..]
            if is_toml(file) && flag.as_encoded_bytes().starts_with(b"-") && !is_executable(file) =>
        {
            let why = format!("{} follows the job file {}", flag.display(), file.display());
            Err(Failure::new(ExitCode::Usage, "cannot submit", why)
                .with_advice("put the flags before the file"))
        }
        _ => Ok(false),
    }
}

/// Creates an error with the line and column of byte offset `at` in the job file `text`.
fn error_at_offset(text: &str, at: usize, message: &str) -> JobFileError {
    let Position { line, column } = Position::of_offset(text.as_bytes(), at);
    JobFileError { line, column, message: message.lines().collect::<Vec<_>>().join(" ") }
}

/// Adds the likely cause to a syntax error in a line that was copied from a web page or a document, since an editor
/// hardly shows the difference.
fn name_pasted_character(text: &str, mut error: JobFileError) -> JobFileError {
    let line = text.lines().nth(error.line - 1).unwrap_or_default();
    let cause = if line.starts_with("```") {
        "a Markdown code fence"
    } else if line.contains(['\u{a0}', '\u{202f}']) {
        "a no-break space"
    } else if line.contains(['\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}', '\u{201e}']) {
        "typographic quotes"
    } else {
        return error;
    };
    error.message.push_str(&format!("; the line contains {cause}"));
    error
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
checked!(TimeWithUnit, Duration, String, |text| super::args::parse_duration_with_unit(&text));
checked!(Begin, u64, String, |text| options::parse_begin(&text));
checked!(EarlySignal, (i32, Duration), String, |text| options::parse_early_signal(&text));
checked!(NodeName, String, String, |text| config::parse_node_name(&text));
checked!(ResourceRequest, (String, u32), String, |text| values::parse_resource_request(&text));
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

const JOB_FILE_BYTES_MAX: u64 = 256 << 10;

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
            ("command = \"a\"\ntime = 10", 2, 8, "10m"),
            ("command = \"a\"\nsignal = \"USR1\"", 2, 10, "USR1@2m"),
            ("command = \"a\"\nhome = \"A B\"", 2, 8, "node name"),
            ("command = \"a\"\nnode = [\"n1\", \"N2\"]", 2, 8, "node name"),
            ("command = \"a\"\nname = \"größe\"", 2, 8, "a-z, A-Z, 0-9"),
            ("command = \"a\"\ntime_limit = 1\ntime-limit = 2", 3, 1, "twice"),
            ("command = \"a\"\narray = 10", 2, 9, "count or an index"),
            ("command = \"a\"\nstdout = 2", 2, 10, "string"),
            ("command = \"a\"\nstdout = \"~no-such-user/a\"", 2, 10, "home directory"),
        ] {
            let error = parse(text).unwrap_err();
            assert_eq!((error.line, error.column), (line, column), "{text}: {error}");
            assert!(error.message.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_syntax_error_names_pasted_characters() {
        for (text, expected) in [
            ("cpus = 1\ncommand\u{a0}= 'a'", "no-break space"),
            ("cpus = 1\ncommand = \u{201c}a\u{201d}", "typographic quotes"),
            ("cpus = 1\n```", "code fence"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.line == 2 && error.message.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn a_job_file_is_named_alone_and_in_any_case() {
        let check = |line: &str| {
            let command: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            is_job_file(&command).map_err(|failure| failure.code)
        };
        assert_eq!(["job.toml", "dir/JOB.TOML"].map(check), [Ok(true); 2]);
        assert_eq!(["toml", "cat job.toml", "job.toml.sh -x"].map(check), [Ok(false); 3]);
        assert_eq!(check("no-such-job.toml --cpus 2"), Err(ExitCode::Usage));
    }
}
