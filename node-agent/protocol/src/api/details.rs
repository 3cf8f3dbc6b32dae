//! All that the queue knows of jobs and nodes, for `homing show` and Slurm's commands.

use std::collections::BTreeMap;

use cluster::queue::{Condition, EarlySignal, SubmissionRules};
use serde::{Deserialize, Serialize};

mod pages;

pub use pages::DetailsPages;

/// Selects tasks. A task must meet every condition, and an empty list is no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailsQuery {
    /// Up to [`QUERIED_JOBS_MAX`] numbers of jobs or tasks, each with an optional index. Unknown ones are skipped.
    pub jobs: Vec<(u64, Option<u32>)>,
    /// The user IDs of the owners.
    pub uids: Vec<u32>,
    /// The names of the jobs.
    pub names: Vec<String>,
    /// The earliest end of a finished task. Without it, only unfinished ones match.
    pub finished_since_unix_ms: Option<u64>,
    /// Whether each task of an array has its own row, even if it has never started.
    pub expands_arrays: bool,
    /// Whether to fill in [`TaskDetails::request`] where the caller may read it.
    pub wants_request: bool,
    /// Where the reply starts. The previous reply names that place.
    pub start: DetailsCursor,
}

/// A place in the list of all tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailsCursor {
    /// Job number.
    pub job: u64,
    /// The index of a task, or `None` for the job's first row.
    pub index: Option<u32>,
}

/// One task, or the tasks of an array that have never started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskDetails {
    /// Job number.
    pub job: u64,
    /// The task's index, in an array.
    pub index: Option<u32>,
    /// The indices of the tasks that have never started, such as `2-9,11%4`, if this describes them together.
    pub indices: Option<String>,
    /// The number that identifies the task among all jobs and tasks.
    pub number: u64,
    /// The job's name, or else that of its program.
    pub name: String,
    /// The owner's user ID.
    pub uid: u32,
    /// The owner's name.
    pub user: String,
    /// The task's state, with the cause of its wait or end.
    pub state: DetailedState,
    /// The exit status, once the task has ended.
    pub code: Option<u8>,
    /// The signal that has ended the task.
    pub signal: Option<i32>,
    /// The ID of the user who has cancelled the task.
    pub cancelled_by: Option<u32>,
    /// Whether the task has failed because its streams, directory or environment could not be set up.
    pub setup_failed: bool,
    /// Number of the attempt, starting at 0.
    pub attempt: u32,
    /// The home node, once the task has started.
    pub home: Option<String>,
    /// The partition that the job has named.
    pub partition: Option<String>,
    /// Priority; higher values start first.
    pub priority: u8,
    /// Cores that a task reserves.
    pub cpus: u32,
    /// Memory that a task reserves.
    pub memory_bytes: u64,
    /// Whether a Slurm script has requested that memory for each core.
    pub is_memory_per_cpu: bool,
    /// Number of devices that a task needs, by resource.
    pub resources: BTreeMap<String, u32>,
    /// The IDs of the devices that the task holds, by resource.
    pub devices: BTreeMap<String, Vec<String>>,
    /// The time limit.
    pub time_limit_ms: Option<u64>,
    /// Submission time, in milliseconds since 1970-01-01 UTC.
    pub submitted_unix_ms: u64,
    /// The earliest start that the job has requested, in the same unit.
    pub begin_unix_ms: Option<u64>,
    /// Start time, in the same unit.
    pub started_unix_ms: Option<u64>,
    /// End time, in the same unit.
    pub ended_unix_ms: Option<u64>,
    /// How long it has been suspended since its start.
    pub suspended_ms: u64,
    /// CPU time on all nodes, once the task has ended.
    pub cpu_ms: u64,
    /// Peak memory, once the task has ended.
    pub peak_memory_bytes: u64,
    /// The details that only the owner and root may read.
    pub request: Option<Box<RequestDetails>>,
    /// Whether its home may have steps of it that the caller can read.
    #[serde(default, with = "transport::wire::added")]
    pub may_have_steps: bool,
    /// The ID of the group with which the job runs. An older agent does not report it.
    #[serde(default, with = "transport::wire::added")]
    pub gid: Option<u32>,
    /// Whether it has its home to itself.
    #[serde(default, with = "transport::wire::added")]
    pub is_exclusive: bool,
}

/// The state of a task, with its cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DetailedState {
    /// The task waits for its turn, or for capacity.
    #[default]
    Queued,
    /// The task is held.
    Held,
    /// The task is held, and only root can release it.
    HeldByRoot,
    /// The task waits for other jobs.
    Dependent,
    /// The task's earliest start has not come.
    Deferred,
    /// The task's array runs as many tasks as it may.
    Throttled,
    /// The task runs.
    Running,
    /// The task is saved in a checkpoint at its home.
    Suspended,
    /// The task is being cancelled or requeued.
    Stopping,
    /// The task has exited with status 0.
    Done,
    /// The task has failed in no other way listed here.
    Failed,
    /// The task has exceeded its time limit.
    TimeLimit,
    /// The task has exceeded its memory limit.
    OutOfMemory,
    /// The task was cancelled.
    Cancelled,
    /// The task was lost with a node.
    Lost,
}

/// The private part of a job's description. Paths have the values of their placeholders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestDetails {
    /// The start of the command line.
    pub command: String,
    /// The working directory.
    pub workdir: String,
    /// The file for standard input.
    pub stdin: Option<String>,
    /// The file for standard output, unless homing stores it.
    pub stdout: Option<String>,
    /// The file for standard error, unless homing stores it.
    pub stderr: Option<String>,
    /// The job's comment.
    pub comment: Option<String>,
    /// The account that a Slurm script has named.
    pub account: Option<String>,
    /// The jobs that must succeed first.
    pub after: Vec<u64>,
    /// The jobs that must finish first.
    pub after_any: Vec<u64>,
    /// Whether it waits for earlier jobs of the same name.
    pub is_singleton: bool,
    /// The only nodes that it may use; all if empty.
    pub nodes: Vec<String>,
    /// The nodes that it must not use.
    pub not_nodes: Vec<String>,
    /// Number of times a failed task is retried.
    pub retries: u32,
    /// Whether a lost task is restarted.
    pub restarts: bool,
    /// The signal that announces the time limit.
    pub early_signal: Option<EarlySignal>,
    /// The start of the command that runs when the job has finished.
    pub end_hook: Option<String>,
    /// Whether its standard streams are those of the command that has submitted it.
    pub is_interactive: bool,
    /// Whether it is suspended for jobs of higher priority.
    pub is_preemptible: bool,
    /// The time between its periodic checkpoints.
    #[serde(default, with = "transport::wire::added")]
    pub checkpoint_interval_ms: Option<u64>,
    /// Its other dependencies.
    #[serde(default, with = "transport::wire::added")]
    pub conditions: Vec<Condition>,
    /// The number of failed tasks at which the waiting ones are cancelled.
    #[serde(default, with = "transport::wire::added")]
    pub failures_max: Option<u32>,
}

/// The capacity of the cluster, as the scheduler of one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCapacity {
    /// The cluster's name.
    pub name: String,
    /// All nodes, starting with the one that replies.
    pub nodes: Vec<NodeDetails>,
    /// The time limits and node labels.
    pub rules: SubmissionRules,
}

/// The capacity of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDetails {
    /// Name of the node.
    pub name: String,
    /// Whether its agent responds.
    pub is_reachable: bool,
    /// Whether it is being drained.
    pub is_drained: bool,
    /// Number of cores.
    pub cores: u32,
    /// Number of cores that no task has reserved.
    pub free_cores: u32,
    /// Total memory.
    pub memory_bytes: u64,
    /// Number of devices, by resource.
    pub devices: BTreeMap<String, u32>,
    /// Number of devices that tasks hold, by resource. A resource may be missing if none is held.
    #[serde(default, with = "transport::wire::added")]
    pub devices_held: BTreeMap<String, u32>,
}

/// Maximum length of [`DetailsQuery::jobs`].
pub const QUERIED_JOBS_MAX: usize = 1000;
