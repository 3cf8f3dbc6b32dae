//! Reads the options of sbatch(1) from a script, from variables and from the command line.

use std::ffi::OsString;

use cluster::queue::limits;
use itertools::Itertools;
use job_options::Draft;
use machine::exit::{ExitCode, Failure};

use super::{Directive, DirectiveError, Directives, pbs};
use crate::getopt::{Arguments, Given};
use crate::interface::SBATCH;
use crate::{refusal, srun};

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
    ignores_pbs: bool,
}

impl Request {
    /// Reads the `#SBATCH` and `#PBS` lines of a script, the `SBATCH_` variables and the options of a command line. Each
    /// overrides those before it.
    ///
    /// # Errors
    /// Fails for an option that is unknown, unsupported or invalid.
    pub fn read(script: &[u8], flags: &[Given]) -> Result<Request, Failure> {
        let mut directives = Directives::find(script, "#SBATCH");
        let indented = directives.remove_indented();
        let mut request = Request { job: Draft::for_slurm(), ..Request::default() };
        request.job.slurm.warnings.extend(directives.warnings().chain(indented));
        request.apply_directives(&directives.lines)?;
        let variables = SBATCH.variable_options()?;
        if !request.ignores_pbs && variables.iter().chain(flags).all(|given| given.name != "ignore-pbs") {
            let options = pbs::options(script, &mut request.job.slurm.warnings).map_err(usage)?;
            options.iter().try_for_each(|given| request.set(given))?;
        }
        request.apply(&variables)?;
        request.apply(flags)?;
        request.job.slurm.warnings.extend(srun::options::refusals_in(script));
        Ok(request)
    }

    /// Returns the warnings about lines and options that have no effect.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.job.slurm.warnings.iter().unique().filter(|_| !self.is_quiet).cloned().collect()
    }

    /// Prepares to read a command line of `sbatch`.
    pub(crate) fn arguments(words: Vec<OsString>) -> Arguments {
        SBATCH.arguments(words)
    }

    /// Applies the options of one source, which override those of earlier ones.
    pub(crate) fn apply(&mut self, options: &[Given]) -> Result<(), Failure> {
        options.iter().try_for_each(|given| self.set(given))?;
        check_one_kind_of_memory(options)
    }

    fn apply_directives(&mut self, directives: &[Directive]) -> Result<(), Failure> {
        let mut all = Vec::new();
        for directive in directives {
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
        let warnings = &mut self.job.slurm.warnings;
        match SBATCH.check(given.clone())?.name {
            "parsable" => self.is_parsable = true,
            "quiet" => self.is_quiet = true,
            "wait" => self.waits = true,
            "ignore-pbs" => self.ignores_pbs = true,
            "get-user-env" => self.job.slurm.wants_login_environment = true,
            "mail-type" if !given.text()?.eq_ignore_ascii_case("none") => warnings.push(NO_MAIL.to_owned()),
            "tmp" => warnings.push(NO_DISK_RESERVATION.to_owned()),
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

fn usage(error: DirectiveError) -> Failure {
    Failure { code: ExitCode::Usage, ..refusal(error.to_string()) }
}

const NO_MAIL: &str = "homing sends no mail; `homing submit --on-end` runs a command when a job has finished";
const NO_DISK_RESERVATION: &str = "--tmp reserves no space; the job's scratch directory is $SLURM_TMPDIR";
