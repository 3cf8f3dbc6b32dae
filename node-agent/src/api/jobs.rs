//! What is asked about submitted jobs.

use cluster;
use cluster::queue::{Bytes, Owner, Spec, TaskId};
use serde::{Deserialize, Serialize};

use jobs::output::{Piece, Stream};

/// A question or an order about jobs. A job is named by its number, by `JOB_INDEX` or by its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobRequest {
    /// Give me a name for a submission; answered by `Once`.
    Once,
    /// Queue a job; answered by `Submitted`. Under the same name it is queued once, however often this is asked.
    Submit {
        /// What `Once` gave.
        once: cluster::Request,
        /// What to run.
        job: Box<NewJob>,
    },
    /// Jobs, or the tasks of one; answered by `Rows`.
    List {
        /// Only this one, task by task.
        job: Option<String>,
        /// Also those that are over.
        all: bool,
    },
    /// One job or task in one row; answered by `Row`.
    Find {
        /// The job or task, as the user names it.
        job: String,
    },
    /// A piece of a task's output; answered by `Output`.
    Output {
        /// The job or task, as the user names it.
        job: String,
        /// Of this attempt; without one of the last that has begun.
        attempt: Option<u32>,
        /// Which output.
        stream: Stream,
        /// From this byte on.
        offset: u64,
    },
    /// Send a signal to what runs of a job; answered by `Done`.
    Kill {
        /// The job or task, as the user names it.
        job: String,
        /// As in signal(7).
        signal: i32,
    },
    /// Nothing more of it is to start; answered by `Done`.
    Hold {
        /// The job, as the user names it.
        job: String,
    },
    /// It may start again; answered by `Done`.
    Resume {
        /// The job, as the user names it.
        job: String,
    },
    /// It is not wanted any more; answered by `Done`.
    Cancel {
        /// The job or task, as the user names it.
        job: String,
    },
    /// A task of this node has begun or ended, as its parent tells; answered by `Done`.
    News {
        /// The task that has news.
        task: TaskId,
    },
}

/// A job as a user describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    /// Whatever stands here is replaced by what the kernel says of the client; so are the limits in `spec`.
    pub owner: Owner,
    /// What to run.
    pub spec: Spec,
    /// The user names no home.
    pub usual_home: bool,
    /// Memory that all processes of a task may use together.
    pub memory_limit_bytes: Option<u64>,
    /// What must have succeeded before.
    pub after: Vec<String>,
    /// What must be over before.
    pub after_any: Vec<String>,
}

/// An answer about jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobResponse {
    /// A name for a submission.
    Once(cluster::Request),
    /// The job has this number.
    Submitted {
        /// Never used again.
        job: u64,
    },
    /// Jobs or tasks.
    Rows {
        /// Oldest first.
        rows: Vec<JobRow>,
        /// How many more there are.
        more: u32,
    },
    /// One job or task.
    Row(Box<JobRow>),
    /// Output.
    Output(Box<Output>),
    /// Done.
    Done,
}

/// A piece of a task's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The bytes.
    pub piece: Piece,
    /// Of which attempt.
    pub attempt: u32,
    /// True if there will be no more of it.
    pub over: bool,
    /// True if another attempt follows.
    pub again: bool,
    /// The user's own file, where homing keeps nothing.
    pub file: Option<Bytes>,
    /// What the disk did not take.
    pub dropped_bytes: u64,
}

/// A job, or a task of it, as tables and `--json` show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRow {
    /// `71`, or `71_3`.
    pub id: String,
    /// Its name, if it has one.
    pub name: Option<String>,
    /// The command line; the program's name alone for others than owner and root.
    pub command: String,
    /// Whose it is.
    pub user: String,
    /// In one word.
    pub state: String,
    /// Its home node, if it is chosen.
    pub home: Option<String>,
    /// The node where most of its work is done, if it runs.
    pub at: Option<String>,
    /// Its pid at home, if it runs.
    pub pid: Option<u32>,
    /// The array, as it was written.
    pub array: Option<String>,
    /// Tasks that wait.
    pub waiting: u32,
    /// Tasks that start or run.
    pub running: u32,
    /// Tasks that ended with status 0.
    pub done: u32,
    /// Tasks that ended otherwise.
    pub failed: u32,
    /// Greater goes first.
    pub priority: u8,
    /// Cores that a task needs.
    pub cpus: u32,
    /// Memory that a task needs; 0 if that is not known.
    pub memory_bytes: u64,
    /// Which attempt, from 0.
    pub attempt: u32,
    /// The exit status, once it is over.
    pub code: Option<u8>,
    /// Why it waits, or how it ended.
    pub note: String,
    /// In milliseconds since 1970-01-01 UTC.
    pub submitted_unix_ms: u64,
    /// The same.
    pub started_unix_ms: Option<u64>,
    /// The same.
    pub ended_unix_ms: Option<u64>,
    /// Memory that all processes of a task may use together.
    pub memory_limit_bytes: Option<u64>,
    /// Number of its processes.
    pub processes: u32,
    /// The nodes where they are, the busiest first.
    pub nodes: Vec<String>,
    /// CPU time of the tasks that have processes, across nodes.
    pub cpu_time_ms: Option<u64>,
    /// Memory that those tasks use, across nodes.
    pub memory_used_bytes: Option<u64>,
}

/// Rows of one answer; they fit into a frame.
pub const ROWS_MAX: usize = 700;
