//! Queue commands, their replies, and the reasons why they can be refused.

use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use transport::NodeId;
use transport::wire::added;

use super::job::{AttemptEnd, JobOwner, TaskId};
use super::spec::JobSpec;
use super::usage::AttemptUsage;
use super::{
    BYTES_PER_UID_MAX, Devices, HomeWait, JobChange, MemoryPlace, QUEUED_PER_UID_MAX, SPEC_BYTES_MAX,
    SettingChange, Suspension,
};

/// A command that changes the queue. Timestamps come from the proposing node, in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A user submits a job.
    Submit(Box<Submission>),
    /// A node claims a waiting task and becomes its home.
    #[serde(rename = "Take")]
    Claim {
        /// The waiting task.
        task: TaskId,
        /// Number of the attempt to start.
        attempt: u32,
        /// The claiming node.
        node: NodeId,
        /// Time of the claim.
        at_unix_ms: u64,
    },
    /// The home reports the PID of a started task.
    Started {
        /// The task that has been started.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// PID of the program at its home.
        pid: u32,
    },
    /// The home reports the result of an attempt.
    Ended {
        /// The task that has ended.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// The exit code, signal or other result.
        end: AttemptEnd,
        /// Time at which the attempt ended or, if that is unknown, of the report.
        at_unix_ms: u64,
        /// The resources that the attempt has used. It must be the default at storage format 1.
        #[serde(default, with = "added")]
        usage: AttemptUsage,
        /// Time of the claim, so that a delayed command cannot end a later claim. It is `None` at storage format 1, and
        /// may be for a claim that cannot be given back.
        #[serde(default, with = "added")]
        claimed_unix_ms: Option<u64>,
    },
    /// Holds a job, so that no more of its tasks start.
    Hold {
        /// Job number.
        job: u64,
        /// User ID of the requester.
        by: u32,
    },
    /// Releases a held job, so that its tasks may start again.
    Resume {
        /// Job number.
        job: u64,
        /// User ID of the requester.
        by: u32,
    },
    /// Cancels a job or one of its tasks.
    Cancel {
        /// Job number.
        job: u64,
        /// Index of the task to cancel; `None` cancels the whole job.
        index: Option<u32>,
        /// User ID of the requester.
        by: u32,
        /// Time of the request.
        at_unix_ms: u64,
    },
    /// Root changes the settings of the queue.
    Configure(Vec<SettingChange>),
    /// A node replaces the list of its devices.
    DeclareDevices {
        /// The node that has the devices.
        node: NodeId,
        /// All its devices.
        devices: Devices,
    },
    /// The home reports CPU time that guests have reported after the attempt ended.
    GuestCpu {
        /// The task that has ended.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// The attempt's whole CPU time at each guest.
        cpu_ms: Vec<(NodeNumber, u64)>,
    },
    /// The home gives back a task that it has not started and will never start under this claim. The task waits again,
    /// with the same attempt number.
    Unclaim {
        /// The claimed task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// Time of the claim, so that a delayed command cannot undo a later claim.
        claimed_unix_ms: u64,
    },
    /// The home reports that an attempt runs the stored script, because its file has changed.
    UsedStoredScript {
        /// The running task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
    },
    /// Like [`Command::Claim`], and reserves the task's memory at its home or at a guest.
    ClaimWithMemory {
        /// The waiting task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// Time of the claim.
        at_unix_ms: u64,
        /// Where the memory is reserved.
        place: MemoryPlace,
    },
    /// The home moves the reservation of a task's memory away from a guest.
    MoveMemory {
        /// The running task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// Where the memory is reserved from now on.
        to: MemoryPlace,
    },
    /// The home reports whether a task whose memory is reserved at a guest waits for memory at home.
    AwaitHome {
        /// The running task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// Where it waits, or `None` if the wait has ended.
        wait: Option<HomeWait>,
    },
    /// A user changes an unfinished job.
    Update {
        /// Job number.
        job: u64,
        /// User ID of the requester.
        by: u32,
        /// The changes, which are applied together.
        changes: Vec<JobChange>,
    },
    /// Cancels the tasks of a job that are waiting at this instant.
    CancelWaiting {
        /// Job number.
        job: u64,
        /// User ID of the requester.
        by: u32,
        /// Time of the request.
        at_unix_ms: u64,
    },
    /// The home reports that it has saved a task and stopped it, or has failed to resume it.
    Suspended {
        /// The task, which the queue lists as running.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The new state. A repeated report is recognised by its number.
        suspension: Box<Suspension>,
    },
    /// The home reports that it cannot save a task, which continues.
    SuspendRefused {
        /// The running task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// The obstacle.
        reason: String,
        /// Time of the refusal.
        at_unix_ms: u64,
    },
    /// The home reports whether the checkpoint of a suspended task could be restored after a reboot.
    CheckpointChecked {
        /// The suspended task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
        /// The number of the suspension.
        suspension: u32,
        /// Set if it could not.
        unusable: Option<super::UnusableCheckpoint>,
    },
    /// The home reports that it has the steps of an attempt that is about to end.
    UsedSteps {
        /// The running task.
        task: TaskId,
        /// Attempt number.
        attempt: u32,
        /// The task's home node.
        node: NodeId,
    },
}

/// A job submission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submission {
    /// The submitting user.
    pub owner: JobOwner,
    /// The node at which the job was submitted.
    pub origin: NodeId,
    /// The program and its requirements.
    pub spec: JobSpec,
    /// Submission time.
    pub at_unix_ms: u64,
}

/// The reply to a successful queue command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The job was added to the queue.
    Submitted {
        /// The job's number, which is never reused.
        job: u64,
    },
    /// The command succeeded and has no further result.
    Done,
}

/// The reason why a queue command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refused {
    /// The job does not exist.
    #[error("there is no job {job}")]
    NoSuchJob {
        /// The requested job number.
        job: u64,
    },
    /// The job has no task with this index.
    #[error("job {job} has no task {index}")]
    NoSuchTask {
        /// Job number.
        job: u64,
        /// The requested task index.
        index: u32,
    },
    /// The job belongs to another user.
    #[error("job {job} belongs to another user")]
    NotOwner {
        /// Job number.
        job: u64,
    },
    /// Another unfinished job of the user has the same name.
    #[error("your job {job} is named {name} and has not finished")]
    NameTaken {
        /// The conflicting name.
        name: String,
        /// Number of the job that has the name.
        job: u64,
    },
    /// The user's limit of unfinished jobs is reached.
    #[error(
        "a user can have at most {QUEUED_PER_UID_MAX} unfinished jobs, with a total size of {} MiB",
        BYTES_PER_UID_MAX >> 20
    )]
    TooMany,
    /// The queue's limit on the number or total size of all users' jobs is reached.
    #[error("the cluster's queue is full")]
    Full,
    /// The job description is too long.
    #[error("the description of a job can be at most {SPEC_BYTES_MAX} bytes, but this one has {bytes}")]
    TooLong {
        /// Encoded size of the description.
        bytes: usize,
    },
    /// The job description is invalid.
    #[error("{0}")]
    InvalidSpec(String),
    /// A job that this one depends on has failed.
    #[error("the new job would wait for job {job}, which {how}")]
    DependencyFailed {
        /// Number of the failed job.
        job: u64,
        /// Description of the failure.
        how: String,
    },
    /// The job has already finished.
    #[error("job {job} has already finished")]
    AlreadyFinished {
        /// Job number.
        job: u64,
    },
    /// All tasks of the job have already been started.
    #[error("job {job} has no waiting tasks: it has been started")]
    NoWaitingTasks {
        /// Job number.
        job: u64,
    },
    /// A node's claim or report names another attempt or home than the task has, or does not fit the task's current
    /// state.
    #[error("task {task} is not in attempt {attempt} on that node: it is {state}")]
    Stale {
        /// The task named in the report.
        task: TaskId,
        /// The attempt named in the report.
        attempt: u32,
        /// Short description of the task's actual state.
        state: String,
    },
    /// The change cannot be made.
    #[error("{0}")]
    InvalidChange(String),
    /// The owner of the job may not make the change.
    #[error("only root can {what} job {job}")]
    OnlyRoot {
        /// Job number.
        job: u64,
        /// The change, as a phrase that precedes the job.
        what: String,
    },
}
