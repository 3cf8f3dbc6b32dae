//! Parses the agent's configuration file into command-line arguments.

use std::io;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction};
use machine::exit::{ExitCode, Failure};
use machine::user_files::check_protected;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{agent_command, configurable_flags, summarize};
use crate::text_file::{self, Position, TextError, TextFile};

/// One key of the file.
#[derive(Debug)]
pub(super) struct Entry {
    /// clap's ID of the flag that it sets.
    pub(super) id: String,
    pub(super) line: usize,
    /// The arguments that have the same effect, such as `--lease=30`.
    pub(super) arguments: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("{0}: {1}")]
    Invalid(Position, Problem),
}

#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Syntax(String),
    #[error(
        "`{0}` is not a setting; the settings are the flags of `homing agent --help`, except the global ones"
    )]
    UnknownKey(String),
    #[error("`{0}` is set twice")]
    Duplicate(String),
    #[error("`{0}` must be true or false")]
    NotBoolean(String),
    #[error("`{0}` takes a string or a number here")]
    NotScalar(String),
    #[error("{0}")]
    InvalidValue(String),
}

/// Reads and validates a configuration file.
pub(super) fn read(path: &Path) -> Result<Vec<Entry>, Failure> {
    check_permissions(path).map_err(|error| {
        Failure::from_error(ExitCode::Failed, format!("cannot use {}", path.display()), &error)
            .with_advice("it must be a file that only root can change or replace: see chown and chmod go-w")
    })?;
    text_file::parse_file(path, FILE_BYTES_MAX, parse)
}

/// Checks that no other user can change the file or anything on the way to it, since it decides whom root's agent trusts.
fn check_permissions(file: &Path) -> io::Result<()> {
    let is_regular = check_protected(file)?.metadata().is_file();
    if is_regular { Ok(()) } else { Err(io::Error::other("it is not a regular file")) }
}

fn parse(file: &TextFile) -> Result<Vec<Entry>, FileError> {
    let text = file.to_str()?;
    let position = |offset: usize| Position::of_offset(text.as_bytes(), offset);
    let table = DeTable::parse(text).map_err(|error| {
        let at = position(error.span().map_or(0, |span| span.start));
        FileError::Invalid(at, Problem::Syntax(error.message().to_owned()))
    })?;
    let mut pairs: Vec<_> = table.into_inner().into_iter().collect();
    pairs.sort_by_key(|(key, _)| key.span().start);
    let command = agent_command();
    let mut entries: Vec<Entry> = Vec::new();
    for (key, value) in pairs {
        let (name, at) = (key.get_ref().to_ascii_lowercase().replace('_', "-"), position(key.span().start));
        let Some((_, flag)) = configurable_flags(&command).find(|(long, _)| *long == name) else {
            return Err(FileError::Invalid(at, Problem::UnknownKey(name)));
        };
        let id = flag.get_id().to_string();
        if entries.iter().any(|entry| entry.id == id) {
            return Err(FileError::Invalid(at, Problem::Duplicate(name)));
        }
        let arguments = to_arguments(text, &name, flag, &value)
            .map_err(|problem| FileError::Invalid(position(value.span().start), problem))?;
        entries.push(Entry { id, line: at.line, arguments });
    }
    Ok(entries)
}

fn to_arguments(
    text: &str,
    name: &str,
    flag: &Arg,
    value: &Spanned<DeValue<'_>>,
) -> Result<Vec<String>, Problem> {
    if !flag.get_action().takes_values() {
        let is_set = value.get_ref().as_bool().ok_or_else(|| Problem::NotBoolean(name.to_owned()))?;
        return Ok(is_set.then(|| format!("--{name}")).into_iter().collect());
    }
    let items: Vec<_> = match value.get_ref() {
        DeValue::Array(items) if matches!(flag.get_action(), ArgAction::Append) => items.iter().collect(),
        _ => vec![value],
    };
    let mut arguments = Vec::new();
    for item in items {
        let written = match item.get_ref() {
            DeValue::String(string) => string.to_string(),
            DeValue::Array(_) | DeValue::Table(_) => return Err(Problem::NotScalar(name.to_owned())),
            _ => text[item.span()].replace('_', ""),
        };
        arguments.push(format!("--{name}={written}"));
    }
    match agent_command().no_binary_name(true).try_get_matches_from(&arguments) {
        // Another key may supply a flag that this one requires.
        Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
            Err(Problem::InvalidValue(summarize(&error)))
        }
        _ => Ok(arguments),
    }
}

const FILE_BYTES_MAX: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use fuzzing::{Outcome, target};

    use super::*;

    #[test]
    fn configuration_files_survive_fuzzing() {
        let text =
            "cpus = 1_0\nno_balance = true\nports = '7750-8749'\nresource = ['gpu=2', 'a=[1,2]'] # b\n";
        let target = target!("config-files").for_user_input().length_max(64 << 10);
        target
            .valid_inputs(|| vec![("settings", text.into())])
            .dictionary(&[b"\n", b"[", b"'", b",", b"="])
            .run(|input| {
                let entries = TextFile::decode(input).map_err(FileError::from).and_then(|text| parse(&text));
                Outcome::from_result(&entries.map_err(|error| std::mem::discriminant(&error)))
            });
    }
}
