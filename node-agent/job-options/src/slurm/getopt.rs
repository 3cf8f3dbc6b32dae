//! Splits a command line as getopt_long(3) does, with abbreviations and groups of short options.
//!
//! The same rules apply to `#SBATCH` lines, which a reader may want to continue after an unknown option. clap can do neither.

use std::collections::VecDeque;
use std::ffi::OsString;

use cluster::queue::limits::{self, Limit, LimitExceeded};
use machine::exit::{ExitCode, Failure};

/// Why an option cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum OptionError {
    #[error("unrecognized or unsupported option '{0}'")]
    Unknown(String),
    #[error("`{0}` is not an option")]
    NotAnOption(String),
    #[error("{option}: {why}")]
    Invalid { option: String, why: String },
    #[error("{option} is not supported: {why}")]
    Unsupported { option: String, why: &'static str },
    #[error(transparent)]
    Limit(#[from] LimitExceeded),
}

impl From<OptionError> for Failure {
    fn from(error: OptionError) -> Failure {
        Failure::with_texts(ExitCode::Usage, error.to_string(), Vec::new())
    }
}

/// Why a list with ranges cannot be expanded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::From)]
#[allow(missing_docs, reason = "the names document the variants")]
pub enum ListError {
    Malformed,
    LargeArray,
    #[from]
    Limit(LimitExceeded),
}

impl ListError {
    /// Returns the limit that is exceeded, or else the text for a malformed list.
    pub fn describe(self, malformed: impl Into<String>) -> String {
        match self {
            ListError::Malformed => malformed.into(),
            ListError::LargeArray => cluster::queue::ArrayError::TooManyTasks.to_string(),
            ListError::Limit(error) => error.to_string(),
        }
    }
}

/// The options of a command, separated by spaces. Each is `LONG[:LETTER]`, followed by `=` if it needs a value, or by `?`
/// if it can have one.
pub type OptionTable = &'static str;

/// An option on a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Given {
    /// The long name in the table.
    pub name: &'static str,
    /// The name as the user has written it.
    pub written: String,
    /// Its value, if it has one.
    pub value: Option<String>,
}

impl Given {
    /// Returns the option `name` with the value of a variable, unless that is unset or empty.
    pub fn from_environment(variable: &str, name: &'static str) -> Option<Given> {
        let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
        Some(Given { name, written: variable.to_owned(), value: Some(value) })
    }

    /// Returns the value, which must not be empty.
    pub fn text(&self) -> Result<&str, OptionError> {
        self.value
            .as_deref()
            .filter(|text| !text.is_empty())
            .ok_or_else(|| self.invalid("the value is missing"))
    }

    /// Like [`Given::text`], for a field that holds a copy.
    pub(crate) fn string<T: for<'a> From<&'a str>>(&self) -> Result<Option<T>, OptionError> {
        self.text().map(|text| Some(text.into()))
    }

    /// Returns the value unless it is empty, as it may be in a generated script.
    pub(crate) fn any_text(&self) -> Result<Option<String>, OptionError> {
        Ok(self.text().ok().map(str::to_owned))
    }

    /// Converts the value. `expected` completes the sentence "it is not".
    pub fn parse<T>(&self, expected: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, OptionError> {
        let text = self.text()?;
        parse(text).ok_or_else(|| self.invalid(format!("`{text}` is not {expected}")))
    }

    /// Like [`Given::parse`], for a list with ranges.
    pub fn expand<T>(
        &self,
        expected: &str,
        expand: impl FnOnce(&str) -> Result<T, ListError>,
    ) -> Result<T, OptionError> {
        let text = self.text()?;
        expand(text).map_err(|error| self.invalid(error.describe(format!("`{text}` is not {expected}"))))
    }

    /// Checks a number that the value leads to.
    pub fn check(&self, limit: Limit, count: usize) -> Result<(), OptionError> {
        limit.check(count).map_err(|error| self.invalid(error))
    }

    /// Returns the value as a number above 0.
    pub fn count(&self) -> Result<u32, OptionError> {
        self.parse("a number above 0", |text| text.parse().ok().filter(|count| *count > 0))
    }

    /// Returns the items of a list that commas separate.
    pub fn items(&self) -> Result<impl Iterator<Item = &str>, OptionError> {
        let items = self.text()?.split(',').filter(|item| !item.is_empty());
        // An empty list would select everything.
        if items.clone().next().is_some() { Ok(items) } else { Err(self.invalid("the list is empty")) }
    }

    /// Returns the error for a malformed value.
    pub fn invalid(&self, why: impl ToString) -> OptionError {
        OptionError::Invalid { option: self.written.clone(), why: why.to_string() }
    }

    /// Returns the error for a value that Slurm would accept.
    pub fn unsupported(&self, why: &'static str) -> OptionError {
        OptionError::Unsupported { option: self.written.clone(), why }
    }
}

/// The words of a command line that have not been read yet.
#[derive(Debug)]
pub struct Arguments {
    table: OptionTable,
    words: VecDeque<OsString>,
    options_read: usize,
}

/// One option of an [`OptionTable`].
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The long name.
    pub name: &'static str,
    /// The short name.
    pub letter: Option<char>,
    /// Whether it must have a value.
    pub needs_value: bool,
    /// Whether it can have one.
    pub takes_value: bool,
}

impl Arguments {
    /// Prepares to read `words` as options of `table`.
    pub fn new(table: OptionTable, words: impl IntoIterator<Item = OsString>) -> Arguments {
        Arguments { table, words: words.into_iter().collect(), options_read: 0 }
    }

    /// Returns the next option. Returns `None` at the end, at an operand, and at `--`.
    pub fn next_option(&mut self) -> Option<Result<Given, OptionError>> {
        let word = self.words.pop_front_if(|word| is_option(word) && *word != "--")?;
        self.options_read += 1;
        if let Err(error) = limits::OPTIONS.check(self.options_read) {
            return Some(Err(error.into()));
        }
        Some(match word.into_string() {
            Ok(word) if word.starts_with("--") => self.long_option(&word),
            Ok(word) => self.short_option(&word),
            Err(word) => Err(OptionError::NotAnOption(word.to_string_lossy().into_owned())),
        })
    }

    /// Removes the next word, unless it is an option.
    pub fn next_operand(&mut self) -> Option<String> {
        let word = self.words.pop_front_if(|word| !is_option(word) || *word == "--")?;
        Some(word.to_string_lossy().into_owned())
    }

    /// Returns all remaining words, without a leading `--`.
    pub fn into_rest(mut self) -> Vec<OsString> {
        self.words.pop_front_if(|word| *word == "--");
        self.words.into()
    }

    /// Returns all options and all operands, which may be mixed.
    pub fn split(mut self) -> Result<(Vec<Given>, Vec<String>), OptionError> {
        let (mut options, mut operands) = (Vec::new(), Vec::new());
        while !self.words.is_empty() {
            options.extend(self.next_option().transpose()?);
            operands.extend(self.next_operand().filter(|word| word != "--"));
        }
        Ok((options, operands))
    }

    /// Like [`Arguments::split`], for a command without operands.
    pub fn only_options(self) -> Result<Vec<Given>, OptionError> {
        let (options, operands) = self.split()?;
        operands.into_iter().next().map_or(Ok(options), |word| Err(OptionError::NotAnOption(word)))
    }

    fn long_option(&mut self, word: &str) -> Result<Given, OptionError> {
        let (written, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        let exact = entries(self.table).find(|entry| entry.name == &written[2..]);
        let candidates: Vec<_> =
            entries(self.table).filter(|entry| entry.name.starts_with(&written[2..])).collect();
        let entry = exact.or(candidates.first().copied().filter(|_| candidates.len() == 1));
        let entry = entry.ok_or_else(|| OptionError::Unknown(written.to_owned()))?;
        self.with_value(entry, written, value)
    }

    fn short_option(&mut self, word: &str) -> Result<Given, OptionError> {
        let mut letters = word[1..].chars();
        let (letter, rest) = (letters.next(), letters.as_str());
        let written = &word[..word.len() - rest.len()];
        let entry = entries(self.table).find(|entry| entry.letter == letter);
        let entry = entry.ok_or_else(|| OptionError::Unknown(written.to_owned()))?;
        if !entry.takes_value && !rest.is_empty() {
            self.words.push_front(format!("-{rest}").into());
        }
        self.with_value(entry, written, Some(rest).filter(|rest| entry.takes_value && !rest.is_empty()))
    }

    fn with_value(
        &mut self,
        entry: Entry,
        written: &str,
        attached: Option<&str>,
    ) -> Result<Given, OptionError> {
        let mut given =
            Given { name: entry.name, written: written.to_owned(), value: attached.map(str::to_owned) };
        if attached.is_some() && !entry.takes_value {
            return Err(given.invalid("it takes no value"));
        }
        if attached.is_none() && entry.needs_value {
            let word = self.words.pop_front().ok_or_else(|| given.invalid("the value is missing"))?;
            given.value =
                Some(word.into_string().map_err(|_| given.invalid("the value is not valid UTF-8"))?);
        }
        Ok(given)
    }
}

/// Iterates over the options of a table.
pub fn entries(table: OptionTable) -> impl Iterator<Item = Entry> {
    table.split_whitespace().map(|text| {
        let names = text.trim_end_matches(['=', '?']);
        let (name, letter) = names.split_once(':').unwrap_or((names, ""));
        let (needs_value, takes_value) = (text.ends_with('='), names.len() < text.len());
        Entry { name, letter: letter.chars().next(), needs_value, takes_value }
    })
}

fn is_option(word: &OsString) -> bool {
    word.len() > 1 && word.as_encoded_bytes().starts_with(b"-")
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    fn split(line: &str) -> Result<String, OptionError> {
        let words = line.split(' ').map(OsString::from);
        let (options, operands) =
            Arguments::new("noheader:n user:u= mem= mem-per-cpu= nice?", words).split()?;
        let options =
            options.iter().map(|given| format!("{}={}", given.name, given.value.as_deref().unwrap_or("")));
        Ok(options.chain(operands).join(" "))
    }

    #[test]
    fn options_are_abbreviated_grouped_and_mixed_with_operands() {
        assert_eq!(
            split("-nu bo 7 -ux --mem 1 --mem-p=2").unwrap(),
            "noheader= user=bo user=x mem=1 mem-per-cpu=2 7"
        );
        assert_eq!(split("--nice 5 --nice=6 --user -n").unwrap(), "nice= nice=6 user=-n 5");
        assert_eq!(split("--me=1"), Err(OptionError::Unknown("--me".to_owned())));
        assert_eq!(split("-nä"), Err(OptionError::Unknown("-ä".to_owned())));
        assert!(split("--user").is_err() && split("--noheader=1").is_err());
    }
}
