//! Arguments of the verbs for submitted jobs.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use cluster::queue::{PRIORITY_MAX, RETRIES_MAX, Restart, TaskArray};
use migration::cpu::MicroarchLevel;

use super::filter::FilterArgs;
use super::options::{self, Limit, OptionArgs};
use crate::values::{self, MemorySize, TimeLimit, ValueError};

mod kill;

pub use kill::KillArgs;

/// Arguments of `homing submit`.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["command", "batch", "interactive"]))]
pub struct SubmitArgs {
    /// Name of the job, usable instead of its number until it finishes; `_` is replaced by `-`
    #[arg(long)]
    pub name: Option<String>,
    /// Run an array of tasks, such as 0-99, 0-99%8 (8 at a time), 0-90:10 or 1,2,5-9; each gets its index in HOMING_TASK
    #[arg(long, value_name = "A-B[:STEP],...[%N]")]
    pub array: Option<TaskArray>,
    /// Priority among your own jobs; a higher value starts first [default: 50]
    #[arg(long, value_name = "0-100", value_parser = clap::value_parser!(u8).range(0..=i64::from(PRIORITY_MAX)))]
    pub priority: Option<u8>,
    /// Start after these jobs have succeeded; if one fails, this job is cancelled
    #[arg(long, value_name = "JOB", value_delimiter = ',', value_parser = values::parse_job)]
    pub after: Vec<String>,
    /// Start after these jobs have finished, whether or not they succeeded
    #[arg(long, value_name = "JOB", value_delimiter = ',', value_parser = values::parse_job)]
    pub after_any: Vec<String>,
    /// Number of cores that each task keeps busy, or 0 if it mostly waits; passed to it in HOMING_CPUS [default: 1]
    #[arg(short, long, value_name = "N")]
    pub cpus: Option<u32>,
    /// Memory to reserve for each task, such as 512M or 2G
    #[arg(long, value_name = "SIZE")]
    pub mem: Option<MemorySize>,
    /// Kill a task whose processes use more memory than this, summed over all nodes
    #[arg(long, value_name = "SIZE")]
    pub mem_limit: Option<MemorySize>,
    /// Number of GPUs for each task, which gets their IDs in CUDA_VISIBLE_DEVICES and stays at its home
    #[arg(long, value_name = "N")]
    pub gpus: Option<u32>,
    /// Other devices for each task, such as fpga=1; it gets their IDs in HOMING_RESOURCE_FPGA and stays at its home
    #[arg(long, value_name = "NAME=COUNT", value_delimiter = ',', value_parser = values::parse_resource_request)]
    pub resource: Vec<(String, u32)>,
    /// Node where the job starts and has its files, or `any` for any node with free capacity [default: this node]
    #[arg(long, value_name = "NODE|any", value_parser = values::parse_node)]
    pub home: Option<String>,
    /// Run the job only on these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = values::parse_valid_node)]
    pub node: Vec<String>,
    /// Never run the job on these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = values::parse_valid_node)]
    pub not_node: Vec<String>,
    /// Terminate a task after this time, such as 30s, 10m, 1h30m or 1:30:00
    #[arg(long, value_name = "TIME")]
    pub time_limit: Option<TimeLimit>,
    /// The same as --time-limit, except that a number needs a unit
    #[arg(long, value_name = "TIME", conflicts_with = "time_limit", value_parser = parse_duration_with_unit)]
    pub time: Option<Duration>,
    /// Retry a failed task up to this many times
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=i64::from(RETRIES_MAX)))]
    pub retries: Option<u32>,
    /// Whether to restart a task that was lost with its home or guest node: `always` or `never`. A restart may repeat
    /// work that was already done [default: never]
    #[arg(long, value_name = "WHEN")]
    pub restart: Option<Restart>,
    /// Working directory of the job [default: the current directory]
    #[arg(long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// File to use as standard input [default: empty input]
    #[arg(long, value_name = "FILE")]
    pub stdin: Option<PathBuf>,
    /// File for standard output; %j is replaced by the job number and %a by the task index [default: kept for `homing
    /// logs`]
    #[arg(long, value_name = "FILE")]
    pub stdout: Option<PathBuf>,
    /// File for standard error
    #[arg(long, value_name = "FILE")]
    pub stderr: Option<PathBuf>,
    /// Set an environment variable, or without VALUE copy it from the current environment. Values are stored on the
    /// cluster's Raft servers
    #[arg(long, value_name = "KEY[=VALUE]")]
    pub env: Vec<OsString>,
    /// Pass the whole current environment, not only basic variables such as PATH and HOME
    #[arg(long)]
    pub env_all: bool,
    /// Forward every file system call home while the program runs elsewhere, instead of answering it there where possible
    #[arg(long)]
    pub no_file_cache: bool,
    /// Keep no recovery points at home, so that a process exits with status 75 if the node where it runs is lost
    #[arg(long)]
    pub no_recovery: bool,
    /// Hide CPU features above this level, x86-64-v2 or x86-64-v3, so that the tasks can migrate to older machines, as
    /// with `homing run`
    #[arg(long, value_name = "LEVEL", value_parser = values::parse_cpu_level)]
    pub cpu_baseline: Option<MicroarchLevel>,
    /// Run each line of this file with the shell, as one task of an array
    #[arg(long, value_name = "FILE", conflicts_with_all = ["array", "command"])]
    pub batch: Option<PathBuf>,
    /// Maximum number of --batch lines to run at a time
    #[arg(long, value_name = "N", requires = "batch", conflicts_with = "command", value_parser = clap::value_parser!(u32).range(1..))]
    pub at_most: Option<u32>,
    /// The flags that need storage format 3.
    #[command(flatten)]
    pub options: OptionArgs,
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
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["time_limit", "priority", "begin", "cpus", "mem"]))]
pub struct UpdateArgs {
    /// Numbers or names of the jobs
    #[arg(required = true, value_parser = values::parse_job)]
    pub jobs: Vec<String>,
    /// The time limit of each task, or `none`; only root can extend it while a task runs
    #[arg(long, alias = "time", value_name = "TIME", value_parser = options::parse_limit)]
    pub time_limit: Option<Limit>,
    /// The priority among your own jobs
    #[arg(long, value_name = "0-100", value_parser = clap::value_parser!(u8).range(0..=i64::from(PRIORITY_MAX)))]
    pub priority: Option<u8>,
    /// The earliest start of the waiting tasks: `now`, a delay such as 2h, or a local time such as 18:00
    #[arg(long, value_name = "WHEN", value_parser = options::parse_begin)]
    pub begin: Option<u64>,
    /// The number of cores of each task, while none runs
    #[arg(short, long, value_name = "N")]
    pub cpus: Option<u32>,
    /// The memory of each task, while none runs
    #[arg(long, value_name = "SIZE")]
    pub mem: Option<MemorySize>,
}

/// Arguments of a verb that takes a list of jobs.
#[derive(Clone, Debug, Args)]
pub struct JobListArgs {
    /// Numbers or names of the jobs
    #[arg(required = true, value_parser = values::parse_job)]
    pub jobs: Vec<String>,
}

pub(super) fn parse_duration_with_unit(text: &str) -> Result<Duration, ValueError> {
    if text.trim().parse::<u64>().is_ok() {
        return Err(ValueError::DurationWithoutUnit(text.trim().to_owned()));
    }
    values::parse_duration(text)
}
