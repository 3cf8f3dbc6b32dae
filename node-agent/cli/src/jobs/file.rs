//! Job files in TOML, whose keys are the flags of `homing submit`. Every error includes a line and column.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::{Home, ProgramSpec};
use itertools::Itertools;
use job_options::{Draft, OPTIONS, Setting};
use machine::exit::{ExitCode, Failure};
use rustix::fs::{Access, access};
use toml::de::DeTable;

use super::outputs::is_shared_device;
use crate::text_file::{self, Position};

mod spelling;

/// An error in a job file, with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub(super) struct JobFileError {
    pub(super) line: usize,
    pub(super) column: usize,
    pub(super) message: String,
}

/// Reads and validates a job file.
pub(super) fn read(path: &Path) -> Result<Draft, Failure> {
    let text = text_file::parse_file(path, JOB_FILE_BYTES_MAX, |text| text.to_str().map(str::to_owned))?;
    parse(&text).map_err(|why| text_file::invalid_file(path, &why))
}

/// Parses and validates the text of a job file.
fn parse(text: &str) -> Result<Draft, JobFileError> {
    let table = DeTable::parse(text).map_err(|error| {
        name_pasted_character(
            text,
            error_at_offset(text, error.span().map_or(0, |span| span.start), error.message()),
        )
    })?;
    let (mut command, mut settings, mut names) = (None, Vec::new(), BTreeSet::new());
    // In the order of the file, so that a duplicate is reported where it is repeated.
    for (key, value) in table.into_inner().into_iter().sorted_by_key(|(key, _)| key.span().start) {
        let name = key.get_ref().to_ascii_lowercase().replace('_', "-");
        let flags = OPTIONS.iter().filter(|option| option.is_flag());
        let found = flags.clone().find_position(|option| option.name == name);
        if found.is_none() && name != "command" {
            let keys = flags.map(|option| option.name).join("`, `");
            let message = format!("unknown field `{name}`, expected one of `command`, `{keys}`");
            return Err(error_at_offset(text, key.span().start, message));
        }
        if !names.insert(found.map(|(_, option)| option.canonical_name())) {
            return Err(error_at_offset(text, key.span().start, format!("`{name}` is set twice")));
        }
        let Some((row, option)) = found else {
            command = Some(spelling::command(text, &value)?);
            continue;
        };
        for (at, item) in spelling::values(text, option.form, &value)? {
            let setting =
                option.parse_in_file(&item).map_err(|error| error_at_offset(text, value.span().start, error));
            settings.push((row, at, setting?));
        }
    }
    let command = command.ok_or_else(|| error_at_offset(text, 0, "missing field `command`"))?;
    // In the order of the table, as on a command line.
    settings.sort_by_key(|(row, ..)| *row);
    let (offsets, settings): (Vec<_>, Vec<_>) =
        settings.into_iter().map(|(_, at, setting)| (at, setting)).unzip();
    let mut job = Draft::default().with(&settings);
    job.spec.program = ProgramSpec::Command(command.into_iter().map(String::into_bytes).collect());
    let nodes = job.nodes.iter().map(String::as_str).collect();
    for (at, setting) in offsets.into_iter().zip(&settings) {
        contradiction(&job, &nodes, setting)
            .map_or(Ok(()), |message| Err(error_at_offset(text, at, message)))?;
    }
    Ok(job)
}

/// Returns how a setting contradicts the rest of its file. The queue would refuse the job too, but without a position.
fn contradiction(job: &Draft, nodes: &BTreeSet<&str>, setting: &Setting) -> Option<String> {
    let value = setting.value.to_str()?;
    let shares_file =
        || !job.spec.options.appends_output && !value.contains("%a") && !is_shared_device(value.as_ref());
    match setting.option.name {
        "stdout" | "stderr" if job.spec.array.is_some() && shares_file() => {
            Some("the tasks of an array would overwrite each other's output: put %a in the file name".into())
        }
        "not-node" if nodes.contains(value) => {
            Some(format!("node {value} is listed in both `node` and `not-node`"))
        }
        "not-node" if job.spec.home == Home::Node(value.into()) => {
            Some(format!("the job's home, {value}, must not be listed in `not-node`"))
        }
        _ => None,
    }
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
fn error_at_offset(text: &str, at: usize, message: impl ToString) -> JobFileError {
    let Position { line, column } = Position::of_offset(text.as_bytes(), at);
    JobFileError { line, column, message: message.to_string().lines().join(" ") }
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

const JOB_FILE_BYTES_MAX: u64 = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn command(words: &[&str]) -> ProgramSpec {
        ProgramSpec::Command(words.iter().map(|word| word.as_bytes().to_vec()).collect())
    }

    #[test]
    fn a_job_file_has_the_flags_of_submit() {
        let file = parse(
            "name = \"render\"\ncommand = [\"./render\", \"--fast\"]\narray = \"0-99%8\"\npriority = 70\n\
             after = [71, \"prepare\"]\ncpus = 2\nmem = \"2G\"\nhome = \"any\"\nnode = [\"n1\", \"n2\"]\n\
             not-node = [\"n3\"]\ntime-limit = \"1h\"\nretries = 2\nworkdir = \"/data\"\nstdin = \"in\"\n\
             stdout = \"out.%a\"\n[env]\nMODE = \"fast\"\n",
        )
        .unwrap();
        let job = file.into_job(Path::new("/"), std::iter::empty()).unwrap();
        assert_eq!(job.spec.program, command(&["./render", "--fast"]));
        assert_eq!(job.after, ["71", "prepare"]);
        assert_eq!((job.spec.cpus, job.spec.memory_bytes), (2, 2 << 30));
        assert_eq!(job.spec.setting.env.len(), 1);
        assert_eq!(parse("command = \"a | b\"").unwrap().spec.program, command(&["/bin/sh", "-c", "a | b"]));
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
            ("command = \"a\"\nhold = 1", 2, 8, "true or false"),
            ("command = \"a\"\nenv = { 'A=' = 1 }", 2, 9, "A="),
            ("command = \"a\"\nstdin = \"\\u0000\"", 2, 9, "NUL"),
            ("command = \"a\"\naccount = 'a'", 2, 1, "unknown field"),
            ("command = \"a\"\nstdout = 'o'\narray = '0-1'", 2, 10, "%a"),
            ("command = \"a\"\nnot-node = ['a', 'b']\nnode = 'b'", 2, 18, "both"),
            ("command = \"a\"\nnot-node = 'a'\nhome = 'a'", 2, 12, "home"),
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
