//! Defines how each command treats every option and input variable in the manual pages of Slurm 22.05.
//!
//! An option is implemented, accepted because it cannot change a result, or refused by name. A variable acts like its option.

use std::ffi::OsString;
use std::sync::OnceLock;

use itertools::Itertools;
use job_options::slurm::{Scope, Spelling, spellings};

use crate::getopt::{self, Arguments, Entry, Given, OptionError, OptionTable};

mod table;
#[cfg(test)]
mod tests;

pub(crate) use table::{ALL, SACCT, SBATCH, SCANCEL, SCONTROL, SINFO, SQUEUE, SRUN, SSHARE};

/// The options and variables of one command.
#[derive(Debug)]
pub(crate) struct Interface {
    pub(crate) command: &'static str,
    /// The scopes of the [job options](job_options::OPTIONS) that it implements too.
    scopes: &'static [Scope],
    implemented: OptionTable,
    accepted: OptionTable,
    /// Groups of options, each with its reason.
    refused: &'static [(OptionTable, &'static str)],
    /// Words of the form `VARIABLE=OPTION`, of which a later one overrides an earlier one. Without an option, a variable has no
    /// effect or is read where it is needed.
    variables: &'static str,
    /// Variables without an option that are refused, each with its reason.
    refused_variables: &'static [(&'static str, &'static str)],
    all_options: OnceLock<String>,
}

impl Interface {
    /// Prepares to read a command line. Each option must then pass [`Interface::check`].
    pub(crate) fn arguments(&'static self, words: Vec<OsString>) -> Arguments {
        Arguments::new(self.all_options(), words)
    }

    /// Fails if an option is refused.
    pub(crate) fn check(&self, given: Given) -> Result<Given, OptionError> {
        let has = |table: OptionTable| getopt::entries(table).any(|entry| entry.name == given.name);
        match self.refused.iter().find(|(table, _)| has(table)) {
            Some((_, why)) => Err(given.unsupported(why)),
            None => Ok(given),
        }
    }

    /// Returns the options that the variables stand for, followed by those of a command line, and its operands.
    pub(crate) fn split(
        &'static self,
        words: Vec<OsString>,
    ) -> Result<(Vec<Given>, Vec<String>), OptionError> {
        let (options, operands) = self.arguments(words).split()?;
        Ok((self.with_variables(options)?, operands))
    }

    /// Like [`Interface::split`], for a command without operands.
    pub(crate) fn options(&'static self, words: Vec<OsString>) -> Result<Vec<Given>, OptionError> {
        self.with_variables(self.arguments(words).only_options()?)
    }

    /// Checks the options, and puts those of the variables before them that they do not override.
    pub(crate) fn with_variables(&'static self, options: Vec<Given>) -> Result<Vec<Given>, OptionError> {
        let meaning = |given: &Given| match given.name {
            "me" => "user",
            "jobname" => "name",
            name => name,
        };
        let mut all = self.variable_options()?;
        all.retain(|variable| options.iter().all(|given| meaning(given) != meaning(variable)));
        all.into_iter().chain(options).map(|given| self.check(given)).collect()
    }

    /// Returns the options that the variables stand for, which have yet to be checked.
    pub(crate) fn variable_options(&'static self) -> Result<Vec<Given>, OptionError> {
        for &(variable, why) in self.refused_variables {
            let given = Given::from_environment(variable, "");
            // The other formats of times are for people.
            let is_harmless =
                |given: &Given| variable == TIME_FORMAT && !given.text().is_ok_and(|text| text.contains('%'));
            if let Some(given) = given.filter(|given| !is_harmless(given)) {
                return Err(given.unsupported(why));
            }
        }
        let given = |(variable, name): (&str, &str)| {
            let text = std::env::var(variable).ok()?;
            let entry = getopt::entries(self.all_options()).find(|entry| entry.name == name)?;
            // Only scancel reads the value of a switch.
            let is_off =
                self.command == "scancel" && ["", "0", "f", "false"].contains(&&*text.to_ascii_lowercase());
            let is_set = if entry.needs_value { !text.is_empty() } else { !is_off };
            let value = Some(text).filter(|text| entry.takes_value && !text.is_empty());
            is_set.then(|| Given { name: entry.name, written: variable.to_owned(), value })
        };
        Ok(self.variables().filter_map(given).collect())
    }

    /// Iterates over the variables that are not refused by themselves, each with its option or an empty name.
    fn variables(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let of_jobs = self.spellings().filter(|_| self.scopes.contains(&Scope::BatchJob));
        let of_jobs = of_jobs.filter_map(|spelling| {
            Some((spelling.input_variable?, getopt::entries(spelling.entries).next()?.name))
        });
        of_jobs
            .chain(self.variables.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, ""))))
    }

    fn spellings(&self) -> impl Iterator<Item = &'static Spelling> {
        let has_any = !self.scopes.is_empty();
        has_any.then(spellings).into_iter().flatten().filter(|spelling| self.scopes.contains(&spelling.scope))
    }

    fn implemented(&self) -> impl Iterator<Item = OptionTable> {
        self.spellings().map(|spelling| spelling.entries).chain([self.implemented])
    }

    fn all_options(&'static self) -> OptionTable {
        let others = || self.refused.iter().map(|(table, _)| *table).chain([self.accepted]);
        self.all_options.get_or_init(|| self.implemented().chain(others()).join(" "))
    }

    pub(crate) fn asks_for_help(&'static self, word: &str) -> bool {
        let is_short = || {
            getopt::entries(self.all_options()).any(|entry| (entry.name, entry.letter) == ("help", Some('h')))
        };
        ["--help", "--usage"].contains(&word) || word == "-h" && is_short()
    }

    /// Returns the text of `--help`.
    pub(crate) fn help(&self) -> String {
        let name = |entry: Entry| match entry.letter {
            Some(letter) => format!("--{} (-{letter})", entry.name),
            None => format!("--{}", entry.name),
        };
        let list = |tables: &mut dyn Iterator<Item = OptionTable>| {
            tables.flat_map(getopt::entries).map(name).sorted().join(", ")
        };
        let refused =
            self.refused.iter().map(|(table, why)| format!("  {}: {why}\n", list(&mut [*table].into_iter())));
        let variables = self.refused_variables.iter().map(|(variable, why)| format!("  {variable}: {why}\n"));
        format!(
            "{0} is a part of homing, and follows {0}(1) of Slurm 22.05. Its input variables act like their options.\n\
             docs/reference/slurm.md, in homing's manual, has the details.\n\n\
             Implemented: {1}\n\nAccepted without effect: {2}\n\nRefused:\n{3}",
            self.command,
            list(&mut self.implemented()),
            list(&mut [self.accepted].into_iter()),
            refused.chain(variables).join("")
        )
    }
}

const TIME_FORMAT: &str = "SLURM_TIME_FORMAT";
