//! The options of srun(1).

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use job_options::Draft;
use job_options::slurm::{Scope, find_spelling};
use machine::exit::Failure;

use super::{multi_prog, number, variable};
use crate::getopt::{Given, OptionError};
use crate::interface::SRUN;
use crate::refusal;

/// The program and the options of a step.
#[derive(Debug, Default)]
pub struct Step {
    pub(super) program: OsString,
    pub(super) arguments: Vec<OsString>,
    /// With `--multi-prog`, the command of each rank, which comes before `arguments`.
    pub(super) commands: Vec<Vec<OsString>>,
    /// The options that mean the same as for a job.
    pub job: Draft,
    pub(super) ranks: u32,
    pub(super) cores: u32,
    /// Whether it is accounted with its own cores, and not with all of its job.
    pub(super) is_exact: bool,
    pub(super) gpus_per_rank: Option<u32>,
    /// Whether each rank sees all GPUs of the step.
    pub(super) shares_gpus: bool,
    pub(super) has_labels: bool,
    pub(super) is_unbuffered: bool,
    pub(super) kills_on_failure: bool,
    /// Whether the first rank uses the terminal.
    pub(super) has_terminal: bool,
    /// Whether it may use the cores of other steps.
    pub(super) overlaps: bool,
    /// Whether the ranks get the job's number of tasks instead of the step's.
    pub(super) keeps_task_count: bool,
    /// Whether the ranks get a connection to the [PMI server](super::pmi). By default only several do.
    pub(super) serves_pmi: Option<bool>,
    /// How long the other ranks may run on after the first has exited.
    pub(super) wait_limit: Option<Duration>,
}

/// Why a step does not start.
#[derive(Debug)]
pub struct StepError {
    pub(super) failure: Failure,
    /// Whether Slurm would have run it, so that its job must fail.
    pub(super) is_unsupported: bool,
}

impl From<OptionError> for StepError {
    fn from(error: OptionError) -> StepError {
        StepError { is_unsupported: matches!(error, OptionError::Unsupported { .. }), failure: error.into() }
    }
}

impl From<Failure> for StepError {
    fn from(failure: Failure) -> StepError {
        StepError { failure, is_unsupported: false }
    }
}

impl From<StepError> for Failure {
    fn from(error: StepError) -> Failure {
        error.failure
    }
}

impl Step {
    /// Parses the command line of a step in a job that has `cpus` cores.
    ///
    /// # Errors
    /// Fails for an option that a step cannot have, and for a step that does not fit into its job.
    pub fn parse(args: Vec<OsString>, cpus: u32) -> Result<Step, StepError> {
        let (options, command) = read_command_line(args, |given| !OF_THE_JOB.contains(&given.name))?;
        let mut step = Step {
            job: Draft::for_slurm(),
            gpus_per_rank: number("SLURM_GPUS_PER_TASK"),
            // A step that another one starts would wait for its own cores.
            overlaps: !variable("SLURM_STEP_ID").is_empty(),
            ..Step::default()
        };
        options.iter().try_for_each(|given| step.set(given))?;
        let mut command = command.into_iter();
        step.program = command.next().ok_or_else(|| refusal("No command given to execute."))?;
        step.arguments = command.collect();
        step.ranks = step.job.slurm.task_count().or(number("SLURM_NTASKS")).unwrap_or(1).max(1);
        step.cores = step.ranks.saturating_mul(step.job.slurm.cpus_per_task.unwrap_or(1));
        let has = |name| options.iter().any(|given| given.name == name);
        step.is_exact = ["exact", "exclusive", "cpus-per-task"].into_iter().any(has);
        if !has("overcommit") && step.cores > cpus || step.ranks > RANKS_MAX {
            return Err(refusal("Unable to create step: More processors requested than permitted").into());
        }
        if has("multi-prog") {
            step.commands = multi_prog::read(step.program.as_ref(), step.ranks)?;
        }
        step.check_gpus().map(|()| step)
    }

    /// Returns the program of a rank, and its first arguments.
    pub(super) fn command_of(&self, rank: u32) -> &[OsString] {
        self.commands.get(rank as usize).map_or(std::slice::from_ref(&self.program), Vec::as_slice)
    }

    fn set(&mut self, given: &Given) -> Result<(), OptionError> {
        match given.name {
            "label" => self.has_labels = true,
            "unbuffered" => self.is_unbuffered = true,
            "kill-on-bad-exit" => self.kills_on_failure = given.value.as_deref() != Some("0"),
            "gpus-per-task" => {
                self.gpus_per_rank =
                    Some(given.parse("a number of GPUs", |text| text.rsplit(':').next()?.parse().ok())?)
            }
            "gpu-bind" => self.bind_gpus(given)?,
            "mpi" => self.serves_pmi = Some(serves_pmi(given)?),
            "pty" => self.has_terminal = true,
            "overcommit" | "overlap" | "oversubscribe" => self.overlaps = true,
            "preserve-env" => self.keeps_task_count = true,
            "wait" => {
                let seconds = given.parse("a number of seconds", |text| text.parse::<u32>().ok())?;
                self.wait_limit = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
            }
            "jobid" if given.text()? != variable("SLURM_JOB_ID") => {
                return Err(given.unsupported("a step is started from inside its job"));
            }
            name if is_for_whole_job(name) && name != "time" => {
                return Err(given.unsupported("it applies to a whole job, and this is a step of one"));
            }
            "exclusive" => {}
            _ => self.job.set_slurm(given)?,
        }
        Ok(())
    }

    fn bind_gpus(&mut self, given: &Given) -> Result<(), OptionError> {
        let text = given.text()?;
        match text.strip_prefix("verbose,").unwrap_or(text) {
            "none" => self.shares_gpus = true,
            // A node's GPUs are all equally close.
            "closest" => {}
            "single:1" | "per_task:1" => self.gpus_per_rank = Some(1),
            _ => return Err(given.unsupported("give each rank its own GPUs with --gpus-per-task")),
        }
        Ok(())
    }

    fn check_gpus(&self) -> Result<(), StepError> {
        let of_job = number::<u32>("SLURM_GPUS_ON_NODE").unwrap_or(0);
        let requested = self.gpus_per_rank.map(|count| count.saturating_mul(self.ranks));
        let Some(count) =
            requested.or(self.job.slurm.gpus().filter(|count| *count > 0)).filter(|count| *count != of_job)
        else {
            return Ok(());
        };
        let why = format!(
            "a step gets all {of_job} GPUs of its job, and this one requests {count}; submit a job for each step"
        );
        Err(StepError { failure: refusal(why), is_unsupported: count < of_job })
    }
}

fn serves_pmi(given: &Given) -> Result<bool, OptionError> {
    match given.text()? {
        "none" => Ok(false),
        // MPICH speaks PMI whatever this names, and Open MPI fails whatever it does.
        kind if kind.starts_with("pmi") => Ok(true),
        _ => Err(given.unsupported("srun serves PMI-1 and PMI-2; start other MPI programs with mpirun")),
    }
}

/// Returns the options of the variables that `applies` selects and of a command line, and its command.
pub(super) fn read_command_line(
    args: Vec<OsString>,
    applies: impl Fn(&Given) -> bool,
) -> Result<(Vec<Given>, Vec<OsString>), OptionError> {
    let mut words = SRUN.arguments(args);
    let flags: Vec<Given> = std::iter::from_fn(|| words.next_option()).collect::<Result<_, _>>()?;
    let count = flags.len();
    let mut options = SRUN.with_variables(flags)?;
    let of_variables = options.len() - count;
    options.extract_if(..of_variables, |given| !applies(given)).for_each(drop);
    Ok((options, words.into_rest()))
}

/// Returns whether `srun` has this option only outside a job.
pub(super) fn is_for_whole_job(name: &str) -> bool {
    find_spelling(name).is_some_and(|spelling| spelling.scope == Scope::WholeJob)
}

/// Iterates over warnings about the options that `srun` will refuse, as far as the text of a script shows them.
pub(crate) fn refusals_in(script: &[u8]) -> impl Iterator<Item = String> {
    let refusal_of = |line: &[u8]| {
        let words = shlex::bytes::split(line).filter(|_| line.windows(4).any(|word| word == b"srun"))?;
        let args = words.into_iter().skip_while(|word| word != b"srun").skip(1).map(OsString::from_vec);
        let (mut words, mut step) = (SRUN.arguments(args.collect()), Step::default());
        let options = std::iter::from_fn(|| words.next_option()).map_while(Result::ok);
        options.filter(|given| given.name != "jobid").find_map(|given| {
            let is_known = given.value.as_ref().is_none_or(|value| !value.contains(['$', '`']));
            let set = SRUN.check(given).and_then(|given| if is_known { step.set(&given) } else { Ok(()) });
            set.err().filter(|error| matches!(error, OptionError::Unsupported { .. }))
        })
    };
    let lines = (1..).zip(script.split(|byte| *byte == b'\n'));
    let refusals = lines.filter_map(move |(number, line)| {
        Some((number, refusal_of(line.strip_suffix(b"\\").unwrap_or(line))?))
    });
    refusals
        .take(WARNINGS_MAX)
        .map(|(number, error): (usize, _)| format!("line {number} will make the job fail: srun {error}"))
}

/// The options whose variables describe a step's job, and not the step.
const OF_THE_JOB: [&str; 13] = [
    "constraint",
    "cpus-per-gpu",
    "dependency",
    "gpus",
    "gpus-per-node",
    "gpus-per-task",
    "job-name",
    "mem",
    "mem-per-cpu",
    "mem-per-gpu",
    "nodes",
    "ntasks",
    "ntasks-per-node",
];

const RANKS_MAX: u32 = 4096;
const WARNINGS_MAX: usize = 10;
