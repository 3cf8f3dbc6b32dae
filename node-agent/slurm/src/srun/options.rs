//! The options of srun(1).

use std::ffi::OsString;
use std::sync::LazyLock;

use itertools::Itertools;
use job_options::Draft;
use job_options::slurm::{Scope, find_spelling, spellings};
use machine::exit::Failure;
use rustix::fs::{FileType, fstat};

use super::{number, variable};
use crate::getopt::{Arguments, Given, OptionError, OptionTable};
use crate::refusal;

/// The program and the options of a step.
#[derive(Debug)]
pub struct Step {
    pub(super) program: OsString,
    pub(super) arguments: Vec<OsString>,
    /// The options that mean the same as for a job.
    pub job: Draft,
    pub(super) ranks: u32,
    pub(super) gpus_per_rank: Option<u32>,
    pub(super) has_labels: bool,
    pub(super) kills_on_failure: bool,
    /// Whether the first rank uses the terminal.
    pub(super) has_terminal: bool,
    /// Whether each rank gets a copy of standard input.
    pub(super) copies_input: bool,
    /// The cores for which the step waits, unless it may share them with other steps.
    pub(super) exclusive_cores: Option<u32>,
}

impl Step {
    /// Parses the command line of a step in a job that has `cpus` cores.
    ///
    /// # Errors
    /// Fails for an option that a step cannot have, and for a step that does not fit into its job.
    pub fn parse(args: Vec<OsString>, cpus: u32) -> Result<Step, Failure> {
        let (mut words, mut job) = (arguments(args), Draft::for_slurm());
        job.spec.options.appends_output = variable("SLURM_OPEN_MODE") == "a";
        let [mut has_labels, mut kills_on_failure, mut overcommits, mut has_terminal] = [false; 4];
        // A step that another one starts would wait for its own cores.
        let mut overlaps = !variable("SLURM_STEP_ID").is_empty();
        let mut gpus_per_rank = number("SLURM_GPUS_PER_TASK");
        while let Some(given) = words.next_option().transpose()? {
            match given.name {
                "label" => has_labels = true,
                "overcommit" => overcommits = true,
                "kill-on-bad-exit" => kills_on_failure = given.value.as_deref() != Some("0"),
                "gpus-per-task" => gpus_per_rank = Some(given.count()?),
                "mpi" => check_mpi(&given)?,
                "pty" => has_terminal = true,
                "overlap" | "oversubscribe" => overlaps = true,
                name if is_for_whole_job(name) => {
                    return Err(given
                        .unsupported("it applies to a whole job, and this is a step of one")
                        .into());
                }
                "exclusive" => {}
                _ => job.set_slurm(&given)?,
            }
        }
        let mut command = words.into_rest().into_iter();
        let program = command.next().ok_or_else(|| refusal("No command given to execute."))?;
        let ranks = job.slurm.task_count().or(number("SLURM_NTASKS")).unwrap_or(1);
        let cores = ranks.saturating_mul(job.slurm.cpus_per_task.unwrap_or(1));
        if !overcommits && cores > cpus || ranks > RANKS_MAX {
            return Err(refusal("Unable to create step: More processors requested than permitted"));
        }
        let is_device =
            |file: rustix::fs::Stat| FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice;
        let step = Step {
            has_terminal,
            copies_input: ranks > 1 && !fstat(std::io::stdin()).is_ok_and(is_device),
            exclusive_cores: (!overcommits && !overlaps).then_some(cores),
            program,
            arguments: command.collect(),
            job,
            ranks,
            gpus_per_rank,
            has_labels,
            kills_on_failure,
        };
        step.check_streams_and_gpus()?;
        Ok(step)
    }

    fn check_streams_and_gpus(&self) -> Result<(), Failure> {
        let files = &self.job.spec.setting;
        if self.has_labels && (files.stdout.is_some() || files.stderr.is_some()) {
            return Err(refusal(
                "--label is not supported with --output or --error; redirect srun's output instead",
            ));
        }
        let of_job = number::<u32>("SLURM_GPUS_ON_NODE").unwrap_or(0);
        let requested = self.gpus_per_rank.map(|count| count.saturating_mul(self.ranks));
        match requested.or(self.job.slurm.gpus().filter(|count| *count > 0)) {
            Some(count) if count != of_job => Err(refusal(format!(
                "a step gets all {of_job} GPUs of its job, and this one requests {count}; submit a job for each step"
            ))),
            _ => Ok(()),
        }
    }
}

pub(super) fn check_mpi(given: &Given) -> Result<(), OptionError> {
    if given.name == "mpi" && given.text()? != "none" {
        return Err(given.unsupported("srun has no PMI; start MPI programs with mpirun"));
    }
    Ok(())
}

/// Prepares to read a command line of `srun`.
pub(super) fn arguments(words: Vec<OsString>) -> Arguments {
    static TABLE: LazyLock<String> = LazyLock::new(|| {
        let shared = spellings().filter(|spelling| spelling.scope != Scope::BatchJob);
        shared.filter_map(|spelling| spelling.entries.split(' ').next()).chain([OWN_OPTIONS]).join(" ")
    });
    Arguments::new(&TABLE, words)
}

/// Returns whether `srun` has this option only outside a job.
pub(super) fn is_for_whole_job(name: &str) -> bool {
    find_spelling(name).is_some_and(|spelling| spelling.scope == Scope::WholeJob)
}

/// The options of srun that describe no job. Those after `pty` cannot change the result of a step.
const OWN_OPTIONS: OptionTable = "kill-on-bad-exit:K? label:l mpi= overcommit:O overlap oversubscribe:s pty
    cpu-bind= cpu_bind= distribution:m= exact hint= mem-bind= quiet:Q threads-per-core= unbuffered:u verbose:v whole";

const RANKS_MAX: u32 = 4096;
