//! The declaration of one option.

use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use clap::builder::PossibleValue;
use cluster::queue::{JobChange, OsBytes};
use protocol::api::details::{RequestDetails, TaskDetails};
use protocol::api::jobs::JobRow;

use crate::Draft;
use crate::slurm::{Field, Scope, Setter, Spelling};
use crate::values::ValueError;

type ParseError = Box<dyn Error + Send + Sync>;
type Parse<T, E> = fn(&str) -> Result<T, E>;
type Parser<T> = Box<dyn Fn(&OsStr) -> Result<T, ParseError> + Send + Sync>;
type Action = Arc<dyn Fn(&mut Draft) + Send + Sync>;

/// One option, with every way to give, change and show it.
#[derive(Default, derive_more::Debug)]
#[debug("{name}")]
pub struct JobOption {
    /// The name of the flag, and the key in a job file.
    pub name: &'static str,
    /// The kind of its value.
    pub form: Form,
    /// The options of `sbatch` that set it.
    pub spellings: Vec<Spelling>,
    /// Its field in `scontrol update`.
    pub slurm_field: Option<Field>,
    /// The title of its line in `homing show`.
    pub title: &'static str,
    /// Returns its value in `homing show`.
    pub shown: Option<fn(ShownJob<'_>) -> Option<String>>,
    /// Returns its part of the dashboard's summary of a job.
    pub summary: Option<fn(&JobRow, Units) -> Option<String>>,
    /// Its flag in `homing update`.
    pub update: Option<Box<JobOption>>,
    pub(crate) value_name: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) help: &'static str,
    pub(crate) default: Option<String>,
    pub(crate) choices: Vec<PossibleValue>,
    pub(crate) synonym_of: Option<&'static str>,
    pub(crate) list: Option<fn(&mut Draft) -> &mut Vec<String>>,
    pub(crate) withdraw: Option<fn(&mut Draft)>,
    pub(crate) warning: Option<fn(&str) -> Option<String>>,
    parser: Option<Parser<Action>>,
    file_check: Option<Parser<()>>,
}

/// The kind of an option's value, which decides how each input may write it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// No value, or in a job file a boolean.
    Switch,
    /// A string.
    #[default]
    Text,
    /// A string that may look like a number or a time, and then needs no quotes in a job file.
    Word,
    /// A count, a size or a duration.
    Amount,
    /// A path. Inputs that no shell has read expand its `~`.
    Path,
    /// Several items, which commas may separate.
    List,
    /// The indices of an array.
    Indices,
    /// Environment variables, as a table in a job file.
    Variables,
}

/// An agent's report of a job.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the types document the fields")]
pub struct ShownJob<'a> {
    pub row: &'a JobRow,
    pub details: &'a TaskDetails,
    pub request: Option<&'a RequestDetails>,
    pub units: Units,
}

/// How a display writes amounts.
#[derive(Clone, Copy, Debug)]
pub struct Units {
    /// Formats a number of bytes.
    pub bytes: fn(u64) -> String,
    /// Formats a number of milliseconds.
    pub ms: fn(u64) -> String,
}

/// An option with a valid value.
#[derive(Clone, derive_more::Debug)]
#[debug("{option:?}={value:?}")]
pub struct Setting {
    /// The option.
    pub option: &'static JobOption,
    /// The value as it was given.
    pub value: OsString,
    pub(crate) action: Action,
}

impl JobOption {
    /// Returns whether it is a flag of `homing submit`, and so also a key of job files and `#HOMING` lines.
    #[must_use]
    pub fn is_flag(&self) -> bool {
        self.parser.is_some()
    }

    /// Returns the name that it shares with its synonyms.
    #[must_use]
    pub fn canonical_name(&self) -> &'static str {
        self.synonym_of.unwrap_or(self.name)
    }

    /// Parses one value, or one item of a list. A switch ignores it. Fails if it is invalid.
    pub fn parse(&'static self, value: &OsStr) -> Result<Setting, ParseError> {
        let parser = self.parser.as_ref().ok_or(ValueError::OnlyForSlurm)?;
        Ok(Setting { option: self, value: value.to_owned(), action: parser(value)? })
    }

    /// Like [`JobOption::parse`], with the further checks for a job file.
    pub fn parse_in_file(&'static self, value: &str) -> Result<Setting, ParseError> {
        self.file_check.as_ref().map_or(Ok(()), |check| check(value.as_ref()))?;
        self.parse(value.as_ref())
    }

    pub(crate) fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    /// Adds to the help the value that a job has without any option.
    pub(crate) fn with_default(self, value: impl ToString) -> Self {
        Self { default: Some(value.to_string()), ..self }
    }

    pub(crate) fn short(self, letter: char) -> Self {
        Self { short: Some(letter), ..self }
    }

    pub(crate) fn choices(self, choices: impl Iterator<Item = PossibleValue>) -> Self {
        Self { choices: choices.collect(), ..self }
    }

    /// Makes it another name for a setting, so that one input cannot have both.
    pub(crate) fn synonym_of(self, name: &'static str) -> Self {
        Self { synonym_of: Some(name), ..self }
    }

    /// Makes the flag withdraw a request that only Slurm's options can make, and that would contradict it.
    pub(crate) fn overrides(self, withdraw: fn(&mut Draft)) -> Self {
        Self { withdraw: Some(withdraw), ..self }
    }

    pub(crate) fn warns(self, warning: fn(&str) -> Option<String>) -> Self {
        Self { warning: Some(warning), ..self }
    }

    /// Refuses a value in a job file, with its position, that a flag converts or leaves for the agent to refuse.
    pub(crate) fn checked_in_files<T: 'static, E: Into<ParseError> + 'static>(
        self,
        check: Parse<T, E>,
    ) -> Self {
        Self { file_check: Some(parser(check, drop)), ..self }
    }

    /// Adds options of `sbatch`, written as in an [`OptionTable`](crate::slurm::getopt::OptionTable). `srun` has the first.
    pub(crate) fn slurm(mut self, entries: &'static str, set: Setter) -> Self {
        self.spellings.push(Spelling {
            entries,
            set,
            scope: Scope::Step,
            input_variable: None,
            echo_variable: None,
        });
        self
    }

    /// Restricts the commands that have the last spelling.
    pub(crate) fn only_for(mut self, scope: Scope) -> Self {
        self.spellings.last_mut().into_iter().for_each(|last| last.scope = scope);
        self
    }

    /// Names the variable from which `sbatch` reads the last spelling.
    pub(crate) fn read_from(mut self, variable: &'static str) -> Self {
        self.spellings.last_mut().into_iter().for_each(|last| last.input_variable = Some(variable));
        self
    }

    /// Names the variable in which the job gets the value of the last spelling.
    pub(crate) fn echoed_in(mut self, variable: &'static str) -> Self {
        self.spellings.last_mut().into_iter().for_each(|last| last.echo_variable = Some(variable));
        self
    }

    /// Makes it a flag of `homing update`.
    pub(crate) fn updated<T: Clone + Send + Sync + 'static, E: Into<ParseError> + 'static>(
        self,
        parse: Parse<T, E>,
        change: fn(T) -> JobChange,
        help: &'static str,
    ) -> Self {
        let update = flag(self.name, self.form, parse, move |job, value| job.changes.push(change(value)));
        let Self { value_name, short, warning, .. } = self;
        Self { update: Some(Box::new(Self { value_name, short, warning, help, ..update })), ..self }
    }

    /// Makes it a field of `scontrol update`.
    pub(crate) fn scontrol(
        self,
        names: &'static [&'static str],
        expected: &'static str,
        parse: fn(&str) -> Option<JobChange>,
    ) -> Self {
        Self { slurm_field: Some(Field { names, expected, parse }), ..self }
    }

    pub(crate) fn shown(self, shown: fn(ShownJob<'_>) -> Option<String>) -> Self {
        Self { shown: Some(shown), ..self }
    }

    pub(crate) fn titled(self, title: &'static str) -> Self {
        Self { title, ..self }
    }

    pub(crate) fn summarized(self, summary: fn(&JobRow, Units) -> Option<String>) -> Self {
        Self { summary: Some(summary), ..self }
    }
}

/// Declares an option that has no flag.
pub(crate) fn slurm_only(name: &'static str) -> JobOption {
    JobOption { name, title: name, ..JobOption::default() }
}

/// Declares a flag with a value. `usage` is its name and that of its value, such as `cpus N`.
pub(crate) fn flag<T: Clone + Send + Sync + 'static, E: Into<ParseError> + 'static>(
    usage: &'static str,
    form: Form,
    parse: Parse<T, E>,
    set: impl Fn(&mut Draft, T) + Copy + Send + Sync + 'static,
) -> JobOption {
    declare(usage, form, parser(parse, move |value| action(set, value)))
}

/// Declares a flag whose value need not be UTF-8.
pub(crate) fn raw_flag(usage: &'static str, form: Form, set: fn(&mut Draft, OsBytes)) -> JobOption {
    declare(usage, form, Box::new(move |value| Ok(action(set, value.as_bytes().to_vec()))))
}

/// Declares a flag without a value.
pub(crate) fn switch(name: &'static str, set: fn(&mut Draft)) -> JobOption {
    declare(name, Form::Switch, Box::new(move |_| Ok(Arc::new(set))))
}

/// Declares a list. The items of one input add up, and replace those of the inputs that it overrides.
pub(crate) fn list<E: Into<ParseError> + 'static>(
    usage: &'static str,
    parse: Parse<String, E>,
    list: fn(&mut Draft) -> &mut Vec<String>,
) -> JobOption {
    JobOption { list: Some(list), ..flag(usage, Form::List, parse, move |job, item| list(job).push(item)) }
}

fn declare(usage: &'static str, form: Form, parser: Parser<Action>) -> JobOption {
    let (name, value_name) = usage.split_once(' ').unwrap_or((usage, ""));
    JobOption { form, value_name, parser: Some(parser), ..slurm_only(name) }
}

fn action<T: Clone + Send + Sync + 'static>(
    set: impl Fn(&mut Draft, T) + Send + Sync + 'static,
    value: T,
) -> Action {
    Arc::new(move |job| set(job, value.clone()))
}

fn parser<T: 'static, E: Into<ParseError> + 'static, U>(
    parse: Parse<T, E>,
    convert: impl Fn(T) -> U + Send + Sync + 'static,
) -> Parser<U> {
    Box::new(move |value| parse(str::from_utf8(value.as_bytes())?).map(&convert).map_err(Into::into))
}
