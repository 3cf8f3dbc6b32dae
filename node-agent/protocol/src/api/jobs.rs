//! Requests and responses about submitted jobs.

use cluster::queue::{JobChange, JobOwner, JobSpec, OsBytes, SignalTarget, TaskId};
use jobs::output::{OutputChunk, Stream};
use machine::reason::{Reason, released};
use serde::{Deserialize, Serialize};
use transport::wire::added;

use super::details::{ClusterCapacity, DetailsCursor, DetailsQuery, TaskDetails};

/// A query or command about jobs. A job is identified by its number, by `JOB_INDEX` or by its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobRequest {
    /// Requests an idempotency key for a submission. Reply: `SubmissionId`.
    SubmissionId,
    /// Queues a job. Reply: `Submitted`. Repeating the request with the same submission ID queues the job only once.
    Submit {
        /// The idempotency key from `SubmissionId`.
        submission_id: cluster::ProposalId,
        /// The job to run.
        job: Box<NewJob>,
    },
    /// Lists jobs, or the tasks of one job. Reply: `Rows`.
    List {
        /// The job whose tasks to list, or `None` to list jobs.
        job: Option<String>,
        /// Whether to include finished jobs or tasks.
        all: bool,
    },
    /// Looks up a single job or task. Reply: `Row`.
    Find {
        /// The job or task, as the user names it.
        job: String,
    },
    /// Reads a chunk of a task's output. Reply: `Output`.
    Output {
        /// The job or task, as the user names it.
        job: String,
        /// Number of the attempt, or `None` for the last one that has started.
        attempt: Option<u32>,
        /// Standard output or standard error.
        stream: Stream,
        /// Byte offset at which to start reading.
        offset: u64,
    },
    /// Sends a signal to the running tasks of a job. Reply: `Done`.
    Kill {
        /// The job or task, as the user names it.
        job: String,
        /// Signal number, as in signal(7).
        signal: i32,
    },
    /// Holds a job, so that no more of its tasks start. Reply: `Done`.
    Hold {
        /// The job, as the user names it.
        job: String,
    },
    /// Releases a held job. Reply: `Done`.
    Resume {
        /// The job, as the user names it.
        job: String,
    },
    /// Cancels a job or task. Reply: `Done`.
    Cancel {
        /// The job or task, as the user names it.
        job: String,
    },
    /// Sent by the process that supervises a task on this node, when the task has started or exited. Reply: `Done`.
    TaskChanged {
        /// The task whose state has changed.
        task: TaskId,
    },
    /// Lists the jobs, or the tasks of one job, that match a filter. Reply: `Rows`.
    Select(JobFilter),
    /// Requests the description that runs a finished job or task of the caller again. Reply: `Description`.
    Describe {
        /// The job or task, as the user names it.
        job: String,
        /// Whether to omit the tasks that succeeded.
        only_failed: bool,
    },
    /// Requests the queue's settings, users and devices. Reply: `Queue`.
    QueueStatus,
    /// Changes the queue's settings, which only root may do. Reply: `Done`.
    ConfigureQueue {
        /// The changes, which are applied together.
        changes: Vec<cluster::queue::SettingChange>,
    },
    /// Lists tasks with all that the queue knows of them. Reply: `Details`.
    Details(DetailsQuery),
    /// Requests the capacity of the nodes. Reply: `Capacity`.
    Capacity,
    /// Changes an unfinished job. Reply: `Done`.
    Update {
        /// The job, as the user names it.
        job: String,
        /// The changes, which are applied together.
        changes: Vec<JobChange>,
    },
    /// Stops the running tasks of a job, and lets them wait for another attempt. Reply: `Done`.
    Requeue {
        /// The job or task, as the user names it.
        job: String,
    },
    /// Cancels the waiting tasks of a job. Reply: `Done`.
    CancelWaiting {
        /// The job, as the user names it.
        job: String,
    },
    /// Like `Kill`, for some of the processes of each task.
    KillPart {
        /// The job or task, as the user names it.
        job: String,
        /// Signal number, as in signal(7).
        signal: i32,
        /// The processes that get the signal.
        target: SignalTarget,
    },
    /// Holds a job, and suspends its running tasks. Reply: `Done`, or `Pending` after a few seconds.
    Suspend {
        /// The job, as the user names it.
        job: String,
        /// Whether this only continues the wait of an earlier request.
        is_repeated: bool,
    },
    /// Requests how far a job's suspended tasks are from running again. Reply: `ResumptionStatus`.
    ResumptionStatus {
        /// The job, as the user names it.
        job: String,
    },
    /// Finds out whether any copy of a `Submit` has queued its job, and prevents all others from doing so later. Reply:
    /// `Submitted`, or else `Done`.
    SettleSubmission {
        /// The idempotency key of those requests.
        submission_id: cluster::ProposalId,
    },
}

/// Selects jobs, or the tasks of one job. A row must meet every condition, and the default selects all jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFilter {
    /// The job whose tasks to list, or `None` to list jobs.
    pub job: Option<String>,
    /// The owner's user ID.
    pub uid: Option<u32>,
    /// The accepted values of [`JobRow::state`]; all if empty.
    pub states: Vec<String>,
    /// Whether to omit finished jobs that have no processes left.
    pub only_active: bool,
    /// The earliest submission time.
    pub submitted_since_unix_ms: Option<u64>,
    /// The latest submission time.
    pub submitted_before_unix_ms: Option<u64>,
    /// The earliest time at which the job has finished.
    pub finished_since_unix_ms: Option<u64>,
    /// The job number or task index at which the reply starts. Without it, a reply that cannot hold all rows has the
    /// newest jobs, or the first tasks.
    pub start: Option<u64>,
    /// The maximum number of rows, if that is less than [`JOB_ROWS_MAX`].
    pub rows_max: Option<usize>,
}

/// A job as a user describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    /// The user who submits the job. The client's value is ignored: the agent replaces it, and the limits in `spec`,
    /// with what the kernel reports about the client.
    pub owner: JobOwner,
    /// The command to run and its settings.
    pub spec: JobSpec,
    /// Whether the job gets the default home node, because the user did not specify one.
    pub uses_default_home: bool,
    /// Memory that all processes of a task may use together.
    #[serde(default, with = "added")]
    pub memory_limit_bytes: Option<u64>,
    /// Jobs that must have succeeded before this one starts.
    pub after: Vec<String>,
    /// Jobs that must have finished, with any status, before this one starts.
    pub after_any: Vec<String>,
}

/// The response to a [`JobRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::TryInto)]
pub enum JobResponse {
    /// An idempotency key for a submission.
    SubmissionId(cluster::ProposalId),
    /// The job was queued.
    Submitted {
        /// The job's number, which is never reused.
        job: u64,
        /// A warning for the user, if the job's requests have changed its home.
        #[serde(default, with = "added")]
        warning: Option<String>,
    },
    /// A list of jobs or tasks.
    Rows {
        /// The rows, oldest first.
        rows: Vec<JobRow>,
        /// Number of matching jobs or tasks that were omitted because of [`JobFilter::rows_max`], [`JOB_ROWS_MAX`] or the
        /// size of a message.
        more: u32,
    },
    /// One job or task.
    Row(Box<JobRow>),
    /// A chunk of a task's output.
    Output(Box<TaskOutput>),
    /// The command succeeded.
    Done,
    /// A job that can be submitted.
    Description(Box<NewJob>),
    /// The queue's settings, users and devices.
    Queue(Box<super::queue::QueueReport>),
    /// A list of tasks.
    Details {
        /// The tasks, by job and index.
        rows: Vec<TaskDetails>,
        /// Where the next reply starts, if further tasks match.
        next: Option<DetailsCursor>,
    },
    /// The capacity of the nodes.
    Capacity(Box<ClusterCapacity>),
    /// The command is accepted, and has not taken full effect yet.
    Pending,
    /// How far a job's suspended tasks are from running again.
    ResumptionStatus(super::job_client::resumption::ResumptionStatus),
}

/// A chunk of a task's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskOutput {
    /// The output bytes.
    pub chunk: OutputChunk,
    /// Number of the attempt that wrote the output.
    pub attempt: u32,
    /// Whether this attempt will produce no more output.
    pub is_finished: bool,
    /// Whether another attempt follows.
    pub will_retry: bool,
    /// Path of the user's own output file, if one was given. The chunk is then a part of that file, whichever attempt
    /// has written it. Release 0.2.0 and earlier ones send no chunk.
    pub file: Option<OsBytes>,
    /// Number of output bytes that could not be written to disk.
    pub dropped_bytes: u64,
    /// Where and why the file cannot be read.
    #[serde(default, with = "added")]
    pub file_error: Option<String>,
}

/// A job or one of its tasks, as shown in tables and by `--json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRow {
    /// Job or task ID, such as `71` or `71_3`.
    pub id: String,
    /// The job's name, if it has one.
    pub name: Option<String>,
    /// The command line. Users other than the owner and root see only the program name.
    pub command: String,
    /// Name of the owner.
    pub user: String,
    /// The state of the job or task, as a single word.
    pub state: String,
    /// The home node, once it has been chosen.
    pub home: Option<String>,
    /// The node that does most of the work, while the job is running.
    pub at: Option<String>,
    /// The PID at home, while the job is running.
    pub pid: Option<u32>,
    /// The task indices of an array job, with `...` for the middle of a long list.
    pub array: Option<String>,
    /// Number of waiting or suspended tasks.
    pub waiting: u32,
    /// Number of starting or running tasks.
    pub running: u32,
    /// Number of tasks that exited with status 0.
    pub done: u32,
    /// Number of tasks that ended without exit status 0.
    pub failed: u32,
    /// Priority; higher values start first.
    pub priority: u8,
    /// Cores that a task needs.
    pub cpus: u32,
    /// Memory that a task needs; 0 if that is not known.
    pub memory_bytes: u64,
    /// Number of the attempt, starting at 0.
    pub attempt: u32,
    /// The exit status, once the job has finished.
    pub code: Option<u8>,
    /// Why the job is waiting, or how it ended.
    pub note: String,
    /// Submission time, in milliseconds since 1970-01-01 UTC.
    pub submitted_unix_ms: u64,
    /// Start time, in milliseconds since 1970-01-01 UTC.
    pub started_unix_ms: Option<u64>,
    /// End time, in milliseconds since 1970-01-01 UTC.
    pub ended_unix_ms: Option<u64>,
    /// Memory that all processes of a task may use together.
    #[serde(default, with = "added")]
    pub memory_limit_bytes: Option<u64>,
    /// Number of the job's processes.
    #[serde(default, with = "added")]
    pub processes: u32,
    /// The nodes on which the job's processes run, busiest first.
    #[serde(default, with = "added")]
    pub nodes: Vec<String>,
    /// CPU time used by those of the job's tasks that still have processes, summed over all nodes, in milliseconds.
    #[serde(default, with = "added")]
    pub cpu_time_ms: Option<u64>,
    /// Memory that the job's processes use, summed over all nodes.
    #[serde(default, with = "added")]
    pub memory_used_bytes: Option<u64>,
    /// The recorded usage, once an attempt has ended.
    #[serde(default, with = "added")]
    pub usage: Option<Box<super::usage::RecordedUsage>>,
    /// Why the job or task has ended, as a keyword such as `exit` or `time_limit`.
    #[serde(default, with = "added")]
    pub end_cause: Option<String>,
    /// GPUs that a task needs.
    #[serde(default, with = "added")]
    pub gpus: u32,
    /// The time limit of each task.
    #[serde(default, with = "added")]
    pub time_limit_ms: Option<u64>,
    /// Whether the task is running, and its home does not answer.
    #[serde(default, with = "added")]
    pub is_home_silent: bool,
    /// How long the task has been suspended since its start.
    #[serde(default, with = "added")]
    pub suspended_ms: u64,
    /// The parts of `note`, with their codes. An agent of release 0.3.0 or earlier sends none.
    #[serde(default, with = "added")]
    pub reasons: Vec<Reason>,
    /// Number of suspended tasks that would not continue after a reboot, because they have no usable checkpoint.
    #[serde(default, with = "added")]
    pub unsaved: u32,
}

impl JobRow {
    /// Returns the parts of the note, whichever release has written it.
    #[must_use]
    pub fn note_parts(&self) -> Vec<Reason> {
        if self.reasons.is_empty() { released::parse_note(&self.note) } else { self.reasons.clone() }
    }
}

/// Maximum number of rows per response. Long rows can fill a message sooner.
pub const JOB_ROWS_MAX: usize = 700;
