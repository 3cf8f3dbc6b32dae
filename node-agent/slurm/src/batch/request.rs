//! Reads the options of sbatch(1) from a script, from variables and from the command line.

use std::ffi::OsString;
use std::sync::LazyLock;

use cluster::queue::limits;
use itertools::Itertools;
use job_options::Draft;
use job_options::slurm::spellings;
use machine::exit::{ExitCode, Failure};

use super::{Directive, DirectiveError, Directives};
use crate::getopt::{self, Arguments, Given, OptionTable};
use crate::refusal;

/// The options from all sources.
#[derive(Debug, Default)]
pub struct Request {
    /// The job that they describe.
    pub job: Draft,
    /// Whether the command prints no warnings.
    pub is_quiet: bool,
    /// Whether the command waits for the job.
    pub waits: bool,
    pub(crate) is_parsable: bool,
}

impl Request {
    /// Reads the `#SBATCH` lines of a script, and then the `SBATCH_` variables, which override them.
    ///
    /// # Errors
    /// Fails for an option that is unknown, unsupported or invalid.
    pub fn read(script: &[u8]) -> Result<Request, Failure> {
        let mut directives = Directives::find(script, "#SBATCH");
        let indented = directives.remove_indented();
        let mut request = Request { job: Draft::for_slurm(), ..Request::default() };
        request.job.slurm.warnings.extend(directives.warnings().chain(indented));
        request.apply_directives(&directives.lines)?;
        let from_variables = spellings().filter_map(|spelling| {
            Given::from_environment(spelling.input_variable?, getopt::entries(spelling.entries).next()?.name)
        });
        request.apply(&from_variables.collect_vec())?;
        Ok(request)
    }

    /// Returns the warnings about lines and options that have no effect.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.job.slurm.warnings.iter().unique().filter(|_| !self.is_quiet).cloned().collect()
    }

    /// Prepares to read a command line of `sbatch`.
    pub(crate) fn arguments(words: Vec<OsString>) -> Arguments {
        static TABLE: LazyLock<String> =
            LazyLock::new(|| spellings().map(|spelling| spelling.entries).chain([OWN_OPTIONS]).join(" "));
        Arguments::new(&TABLE, words)
    }

    /// Applies the options of one source, which override those of earlier ones.
    pub(crate) fn apply(&mut self, options: &[Given]) -> Result<(), Failure> {
        options.iter().try_for_each(|given| self.set(given))?;
        check_one_kind_of_memory(options)
    }

    fn apply_directives(&mut self, directives: &[Directive]) -> Result<(), Failure> {
        let mut all = Vec::new();
        for directive in directives {
            let usage =
                |error: DirectiveError| Failure { code: ExitCode::Usage, ..refusal(error.to_string()) };
            let in_line =
                |failure: Failure| Failure { what: directive.error(&failure.what).to_string(), ..failure };
            let options = Request::arguments(directive.words().map_err(usage)?).only_options();
            for given in options.map_err(|error| in_line(error.into()))? {
                if given.name == "wrap" {
                    return Err(in_line(given.invalid("it belongs on the command line").into()));
                }
                limits::OPTIONS.check(all.len() + 1).map_err(|error| usage(directive.error(error)))?;
                self.set(&given).map_err(in_line)?;
                all.push(given);
            }
        }
        check_one_kind_of_memory(&all)
    }

    fn set(&mut self, given: &Given) -> Result<(), Failure> {
        match given.name {
            "parsable" => self.is_parsable = true,
            "quiet" => self.is_quiet = true,
            "wait" => self.waits = true,
            "test-only" => return Err(given.unsupported(NO_PREDICTION).into()),
            _ => {}
        }
        self.job.set_slurm(given).map_err(|error| match given.name {
            // For these, Slurm exits with 1 instead of the status of a bad option.
            "array" | "cpus-per-task" | "ntasks" => refusal(error.to_string()),
            _ => error.into(),
        })
    }
}

/// Returns what the lines of a script would request if they were applied. It skips whatever is invalid.
#[must_use]
pub fn skim(directives: &[Directive]) -> Draft {
    let options = directives.iter().flat_map(|directive| {
        let mut words = Request::arguments(directive.words().unwrap_or_default());
        std::iter::from_fn(move || {
            while words.next_operand().is_some() {}
            words.next_option()
        })
    });
    let mut job = Draft::default();
    options.take(limits::OPTIONS.max).flatten().for_each(|given| drop(job.set_slurm(&given)));
    job
}

fn check_one_kind_of_memory(options: &[Given]) -> Result<(), Failure> {
    let names = options.iter().map(|given| given.name);
    match names.filter(|name| matches!(*name, "mem" | "mem-per-cpu" | "mem-per-gpu")).all_equal() {
        true => Ok(()),
        false => Err(refusal("--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive")),
    }
}

const NO_PREDICTION: &str = "homing does not predict start times; remove it to submit the job";

/// The options of sbatch that describe no job. Those after `wrap` cannot change a result.
const OWN_OPTIONS: OptionTable = "parsable quiet:Q test-only wait:W wrap=
    acctg-freq= clusters:M= contiguous cpu-freq= distribution:m= get-user-env? gpu-freq= gres-flags= hint= ignore-pbs
    kill-on-invalid-dep= mail-type= mail-user= mem-bind= nice? no-kill:k? ntasks-per-core= ntasks-per-socket= oversubscribe:s
    prefer= priority= profile= spread-job switches= threads-per-core= time-min= use-min-nodes verbose:v wait-all-nodes= wckey=";
