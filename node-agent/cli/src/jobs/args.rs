//! Arguments of the verbs for submitted jobs.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use job_options::JobFlags;

use super::filter::FilterArgs;
use crate::values;

mod kill;

pub use kill::KillArgs;

/// Arguments of `homing submit`.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["command", "batch", "interactive"]))]
pub struct SubmitArgs {
    /// The options of the job.
    #[command(flatten)]
    pub options: JobFlags,
    /// Run each line of this file with the shell, as one task of an array
    #[arg(long, value_name = "FILE", conflicts_with_all = ["array", "command"])]
    pub batch: Option<PathBuf>,
    /// Maximum number of --batch lines to run at a time
    #[arg(long, value_name = "N", requires = "batch", conflicts_with = "command", value_parser = clap::value_parser!(u32).range(1..))]
    pub at_most: Option<u32>,
    /// Tell make, Python, R, MPI and others to start as many processes as --cpus reserves, like `homing run --cores`. Every
    /// make in the job becomes parallel
    #[arg(long)]
    pub parallel: bool,
    /// With --parallel, leave MAKEFLAGS as it is
    #[arg(long, requires = "parallel")]
    pub no_makeflags: bool,
    /// Apply the script's #SBATCH lines, and give it the environment and output file that Slurm would
    #[arg(long)]
    pub sbatch: bool,
    /// Connect the job to this terminal, or to this command's input and output, and exit with its status [default command:
    /// your shell]
    #[arg(short = 'I', long, conflicts_with_all = ["array", "batch", "retries", "restart", "stdin", "stdout", "stderr", "sbatch", "json"])]
    pub interactive: bool,
    /// Wait for the job to finish, and exit with its status
    #[arg(long)]
    pub wait: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// The program or script and its arguments, `-` for a script on standard input, or a job file whose name ends in .toml
    #[arg(trailing_var_arg = true, value_name = "CMD|FILE.toml")]
    pub command: Vec<OsString>,
}

/// Arguments of `homing jobs`.
#[derive(Clone, Debug, Args)]
pub struct JobsArgs {
    /// List the tasks of these jobs
    #[arg(value_name = "JOB", value_parser = values::parse_job)]
    pub jobs: Vec<String>,
    /// Include finished jobs
    #[arg(long)]
    pub all: bool,
    /// Conditions that the listed jobs must meet.
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Show the recorded times, CPU time by node, peak memory and migrations; includes finished jobs
    #[arg(long)]
    pub usage: bool,
    /// Refresh the list every second
    #[arg(short, long)]
    pub watch: bool,
}

/// Arguments of `homing logs`.
#[derive(Clone, Debug, Args)]
pub struct LogsArgs {
    /// The job, or one of its tasks, such as 71_3
    #[arg(value_parser = values::parse_job)]
    pub job: String,
    /// Keep printing new output until the job finishes
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last attempt of a job that was retried
    #[arg(long)]
    pub last: bool,
    /// Show only the last N lines of each stream of the last attempt
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<usize>,
}

/// Arguments of `homing cancel`.
#[derive(Clone, Debug, Args)]
pub struct CancelArgs {
    /// Numbers or names of the jobs
    #[arg(
        value_parser = values::parse_job,
        required_unless_present_any = CANCEL_SELECTORS,
        conflicts_with_all = CANCEL_SELECTORS
    )]
    pub jobs: Vec<String>,
    /// Cancel all your unfinished jobs. Even for root, this and the filters select other users' jobs only with --user
    #[arg(long)]
    pub all: bool,
    /// Conditions that the cancelled jobs must meet.
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// The flags of `homing cancel` that replace the list of jobs.
const CANCEL_SELECTORS: [&str; 5] = ["all", "user", "state", "since", "before"];

/// Arguments of `homing rerun`.
#[derive(Clone, Debug, Args)]
pub struct RerunArgs {
    /// One of your jobs, or one of its tasks, such as 71_3
    #[arg(value_parser = values::parse_job)]
    pub job: String,
    /// Run only the tasks that failed, were lost or were cancelled
    #[arg(long)]
    pub failed: bool,
    /// Start after these jobs have succeeded; the earlier job's dependencies are not kept
    #[arg(long, value_name = "JOB", value_delimiter = ',', value_parser = values::parse_job)]
    pub after: Vec<String>,
    /// Run the job's script as it is now, instead of the text that was submitted
    #[arg(long)]
    pub current_script: bool,
    /// Wait for the new job to finish, and exit with its status
    #[arg(long)]
    pub wait: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `homing update`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct UpdateArgs {
    /// Numbers or names of the jobs
    #[arg(required = true, value_parser = values::parse_job)]
    pub jobs: Vec<String>,
    /// The new values.
    #[command(flatten)]
    pub changes: JobFlags<true>,
}

/// Arguments of a verb that takes a list of jobs.
#[derive(Clone, Debug, Args)]
pub struct JobListArgs {
    /// Numbers or names of the jobs
    #[arg(required = true, value_parser = values::parse_job)]
    pub jobs: Vec<String>,
}
