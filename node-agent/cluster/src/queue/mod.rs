//! The queue of submitted jobs: a deterministic, replicated state machine without a clock.
//!
//! [`Queue::apply`] is the only way to change it, and timestamps are part of the commands. The queue records *what*
//! should run and its results; the agents read it and act. A [job](Job) has one [task](Task) or an array of them:
//!
//! ```text
//!           Claim              Ended
//! waiting --------> running --------> ended: done, failed, cancelled or lost
//!  |   ^               |                ^
//!  |   |_______________|                |
//!  |    failed or lost, and is to be    |
//!  |    tried again: the next attempt   |
//!  |_____________ Cancel _______________|
//! ```
//!
//! A node claims a task for itself and becomes its home; tasks are never assigned. Each claim has an attempt number,
//! and only that home can report the end of the attempt. So a task runs on one node at a time, and its next attempt
//! starts only after the last has ended. The number is reused only after [`Command::Unclaim`], by which the home gives
//! back a task that it has not started, and after [`Command::Suspended`]. A home that has permanently left the cluster cannot report: its tasks are lost,
//! and are not restarted regardless of the restart policy, because they may still be running there.
//!
//! A proposal that has timed out may be committed at any later time. So `Unclaim` and [`Command::Ended`] name their
//! claim: a home that has lost power may have proposed both for the same one. [`Command::Started`] and
//! [`Command::GuestCpu`] need not, because they follow a start, and a claim that led to a start is never given back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::wire::added;

use crate::StorageFormat;

mod array;
mod command;
mod conditions;
mod device;
mod end_hook;
mod gain;
mod job;
mod ledger;
mod lifetime;
pub mod limits;
mod memory;
mod names;
mod node_list;
mod options;
mod progress;
mod reserve;
mod resources;
mod restore;
mod rules;
mod script;
mod settings;
mod share;
mod spec;
mod spec_error;
mod suspension;
mod task_number;
#[cfg(test)]
mod tests;
mod update;
mod usage;

pub use array::{ARRAY_TASKS_MAX, ArrayError, TaskArray};
pub use command::{Command, Refused, Reply, Submission};
pub use conditions::{Condition, JobEvent};
pub use device::SHAREABLE_OUTPUT_PATHS;
pub use end_hook::END_HOOK_TIME_LIMIT_MS;
pub use gain::{GainBasis, RunCoverage, RunObstacle};
pub use job::{
    AttemptEnd, CANCELLED_EXIT_CODE, Job, JobMarks, JobOwner, TIME_LIMIT_EXIT_CODE, Task, TaskId, TaskMarks,
    TaskState,
};
pub use ledger::{Ledger, ReservedTime, Totals, hour_start};
pub use memory::{GuestReservation, HomeWait, MemoryPlace};
pub use node_list::NodeList;
pub use options::{EarlySignal, JobOptions, NewerOptions, SignalTarget};
pub use reserve::{QueueUsage, leaves_reserved_capacity};
pub use resources::{
    DEVICES_MAX, Devices, GPU_RESOURCE, check_devices, check_resource_name, describe_devices,
};
pub use rules::{RuleViolation, SubmissionRules, WHOLE_CLUSTER_PARTITION, check_label};
pub use script::{SCRIPT_BYTES_MAX, StoredScript};
pub use settings::{CapKind, QueueOrder, QueueSettings, SettingChange, UNLIMITED, UserLoad};
pub use share::UserShare;
pub use spec::check_name;
pub use spec::{Dependency, ExecEnvironment, Home, JobSpec, OsBytes, ProgramSpec, ResourceLimit, Restart};
pub use spec_error::SpecError;
pub use suspension::{
    KeptTask, SUSPEND_RETRY_MS, SuspendCause, SuspendRequest, Suspension, UnusableCheckpoint,
};
pub use update::{CHANGES_MAX, JobChange};
pub use usage::{AttemptUsage, RecordedAttempt, UsageRecord};

/// All jobs that are stored in the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Jobs by number. They are shared between copies of the queue, because each change makes a copy and most jobs stay
    /// unchanged.
    #[serde(with = "crate::shared_map")]
    jobs: OrdMap<u64, Arc<Job>>,
    /// The highest number that a job or one of its tasks has taken.
    last_job_id: u64,
    /// Numbers of the unfinished jobs.
    unfinished: BTreeSet<u64>,
    /// The running tasks.
    running: BTreeSet<TaskId>,
    /// For each job, the jobs that depend on it.
    dependents: BTreeMap<u64, BTreeSet<u64>>,
    /// The accounting of each user that has submitted a job, by user ID.
    users: BTreeMap<u32, UserJobs>,
    /// The storage format in force.
    #[serde(default, with = "added")]
    format: StorageFormat,
    /// The order, the caps and the other settings.
    #[serde(default, with = "added")]
    settings: QueueSettings,
    /// The usage of each user's ended tasks, by user ID.
    #[serde(default, with = "added")]
    past_usage: BTreeMap<u32, share::PastUsage>,
    /// The devices of the nodes, and the tasks that hold them.
    #[serde(default, with = "added")]
    devices: resources::DeviceTable,
    /// The usage of all attempts that have ended.
    #[serde(default, with = "added")]
    ledger: Ledger,
    /// The running tasks whose memory is reserved at a guest.
    #[serde(default, with = "added", skip_serializing_if = "crate::format::is_default")]
    guest_reservations: memory::GuestReservations,
    /// The hooks that the current command has added, each with the home at which its job has run.
    #[serde(skip)]
    unplaced_hooks: Vec<(u64, Option<NodeId>)>,
}

/// Accounting of one user's jobs in the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UserJobs {
    /// Number of unfinished jobs.
    unfinished_count: usize,
    /// Numbers of the unfinished jobs by name.
    job_by_name: BTreeMap<String, u64>,
    /// Bytes of the replicated state that are reserved for the user's unfinished jobs.
    unfinished_bytes: usize,
    /// Finished jobs, as (end time, job number).
    finished: BTreeSet<(u64, u64)>,
    /// Total size of the finished jobs that are still stored.
    finished_bytes: usize,
}

impl Queue {
    /// Applies a committed command to the job queue. A refused command leaves the queue unchanged.
    ///
    /// # Errors
    /// Returns the reason as [`Refused`].
    pub fn apply(&mut self, command: Command) -> Result<Reply, Refused> {
        match command {
            Command::Submit(submission) => return self.submit(*submission),
            Command::Claim { task, attempt, node, at_unix_ms } => {
                self.claim_task(task, attempt, node, at_unix_ms)?
            }
            Command::ClaimWithMemory { task, attempt, node, at_unix_ms, place } => {
                self.claim_with_memory(task, attempt, node, at_unix_ms, place)?
            }
            Command::MoveMemory { task, attempt, node, to } => self.move_memory(task, attempt, node, to)?,
            Command::AwaitHome { task, attempt, node, wait } => {
                self.set_home_wait(task, attempt, node, wait)?
            }
            Command::Unclaim { task, attempt, node, claimed_unix_ms } => {
                self.unclaim_task(task, attempt, node, claimed_unix_ms)?
            }
            Command::Started { task, attempt, node, pid } => self.set_pid(task, attempt, node, pid)?,
            Command::Ended { task, attempt, node, end, at_unix_ms, usage, claimed_unix_ms } => {
                if self.end_kept_task((task, attempt, node), &end, at_unix_ms) {
                    return Ok(Reply::Done);
                }
                let job = self.job_of_task_mut(task)?;
                let running = job.running_claim(task, attempt, node, claimed_unix_ms)?;
                let will_retry = job.will_retry(running, &end);
                let unstarted_reason = running.reason_if_cancelled_unstarted(&end);
                let end = end.with_truncated_reason(job.task_count());
                if let Some(reason) = unstarted_reason.filter(|_| self.format >= StorageFormat::V2) {
                    self.cancel_unstarted_claim(task, reason, at_unix_ms);
                } else {
                    self.record_usage(task, &end, usage, at_unix_ms);
                    self.end_attempt(task, end, will_retry, at_unix_ms);
                }
            }
            Command::GuestCpu { task, attempt, node, cpu_ms } => {
                self.complete_guest_cpu(task, attempt, node, &cpu_ms)?
            }
            Command::UsedSteps { task, attempt, node } => {
                let job = self.job_of_task_mut(task)?;
                job.running_attempt(task, attempt, node)?;
                job.tasks.entry(task.index).or_default().marks.has_steps = true;
            }
            Command::UsedStoredScript { task, attempt, node } => {
                self.mark_stored_script_used(task, attempt, node)?
            }
            Command::Suspended { task, attempt, suspension } => {
                self.suspend_task(task, attempt, *suspension)?
            }
            Command::SuspendRefused { task, attempt, node, reason, at_unix_ms } => {
                self.refuse_suspension((task, attempt, node), reason, at_unix_ms)?
            }
            Command::CheckpointChecked { task, attempt, node, suspension, unusable } => {
                self.set_unusable_checkpoint((task, attempt, node), suspension, unusable)?
            }
            Command::CancelWaiting { job, by, at_unix_ms } => {
                self.cancel_only_waiting(job, by, at_unix_ms)?
            }
            Command::Update { job, by, changes } => self.update(job, by, &changes)?,
            Command::Hold { job, by } => self.set_held(job, by, true)?,
            Command::Resume { job, by } => self.set_held(job, by, false)?,
            Command::Cancel { job, index, by, at_unix_ms } => self.cancel(job, index, by, at_unix_ms)?,
            Command::Configure(changes) => {
                changes.into_iter().for_each(|change| self.settings.change(change));
            }
            Command::DeclareDevices { node, devices } => {
                check_devices(&devices).map_err(|why| Refused::InvalidSpec(why.to_string()))?;
                self.devices.declare(node, devices);
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the storage format in force, on which the effect of a command may depend.
    #[must_use]
    pub fn format(&self) -> StorageFormat {
        self.format
    }

    /// Switches to `format`, unless a later one is in force.
    pub(crate) fn raise_format(&mut self, format: StorageFormat) {
        self.format = self.format.max(format);
    }

    /// Looks up a job by number.
    #[must_use]
    pub fn job(&self, id: u64) -> Option<&Arc<Job>> {
        self.jobs.get(&id)
    }

    /// Iterates over all jobs, oldest first.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = &Arc<Job>> {
        self.jobs.values()
    }

    /// Iterates over the unfinished jobs, oldest first.
    pub fn unfinished_jobs(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.unfinished.iter().filter_map(|id| self.job(*id))
    }

    /// Returns whether this job number was ever issued. If the job is no longer stored, it finished long ago.
    #[must_use]
    pub fn was_job_id_issued(&self, id: u64) -> bool {
        (1..=self.last_job_id).contains(&id)
    }

    /// Iterates over the running tasks, with their jobs.
    pub fn running_tasks(&self) -> impl Iterator<Item = (TaskId, &Arc<Job>, &Task)> {
        self.running.iter().filter_map(|id| {
            let job = self.job(id.job)?;
            Some((*id, job, job.tasks.get(&id.index)?))
        })
    }

    /// Returns the jobs that may start tasks once they [have begun](Job::has_begun), ordered by priority and then by age.
    ///
    /// Each job comes with the maximum number of its tasks that may start. [`Queue::released_tasks`] iterates over those
    /// tasks.
    #[must_use]
    pub fn startable_jobs(&self) -> Vec<(&Arc<Job>, u32)> {
        let singletons = self.waiting_singletons();
        let released = self.unfinished_jobs().filter(|job| {
            !job.held && self.awaited_jobs(job).next().is_none() && !singletons.contains_key(&job.id)
        });
        let mut ready: Vec<_> = released.map(|job| (job, job.startable_task_count())).collect();
        ready.retain(|(_, count)| *count > 0);
        ready.sort_by_key(|(job, _)| job.sort_key());
        ready
    }

    /// Returns whether `node`, called `name`, may propose a command: it must concern a job that the node submitted,
    /// runs or may run.
    #[must_use]
    pub fn may_propose(&self, node: NodeId, name: &str, command: &Command) -> bool {
        match command {
            Command::Submit(submission) => submission.origin == node,
            Command::Configure(_) => false,
            Command::DeclareDevices { node: owner, .. } => *owner == node,
            Command::Claim { task, node: home, .. } | Command::ClaimWithMemory { task, node: home, .. } => {
                *home == node && self.job(task.job).is_none_or(|job| job.spec.allows_home(name))
            }
            Command::Suspended { suspension, .. } => suspension.node == node,
            Command::Started { node: home, .. }
            | Command::SuspendRefused { node: home, .. }
            | Command::CheckpointChecked { node: home, .. }
            | Command::UsedSteps { node: home, .. }
            | Command::UsedStoredScript { node: home, .. }
            | Command::MoveMemory { node: home, .. }
            | Command::AwaitHome { node: home, .. }
            | Command::Unclaim { node: home, .. }
            | Command::Ended { node: home, .. }
            | Command::GuestCpu { node: home, .. } => *home == node,
            Command::CancelWaiting { job, .. }
            | Command::Update { job, .. }
            | Command::Hold { job, .. }
            | Command::Resume { job, .. }
            | Command::Cancel { job, .. } => {
                let runs_there =
                    |(id, _, task): (TaskId, _, &Task)| id.job == *job && task.state.node() == Some(node);
                self.job(*job).is_none_or(|job| job.origin == node) || self.running_tasks().any(runs_there)
            }
        }
    }

    /// Returns a job if user `uid` owns it or is root.
    fn job_if_owner_or_root(&self, id: u64, uid: u32) -> Result<&Arc<Job>, Refused> {
        let job = self.job(id).ok_or(Refused::NoSuchJob { job: id })?;
        if uid != 0 && uid != job.owner.uid {
            return Err(Refused::NotOwner { job: id });
        }
        Ok(job)
    }

    /// Holds a job so that none of its waiting tasks starts, or releases it, on behalf of user `uid`.
    fn set_held(&mut self, id: u64, uid: u32, held: bool) -> Result<(), Refused> {
        let job = self.job_if_owner_or_root(id, uid)?;
        if job.is_finished() {
            return Err(Refused::AlreadyFinished { job: id });
        }
        if held && job.waiting_count() == 0 {
            return Err(Refused::NoWaitingTasks { job: id });
        }
        if !held && uid != 0 && job.marks.is_held_by_root {
            return Err(Refused::OnlyRoot { job: id, what: "lift its hold of".to_owned() });
        }
        if let Some(job) = self.job_mut(id) {
            if held {
                job.held = true;
            } else {
                job.lift_hold();
                job.withdraw_suspend_requests();
            }
        }
        Ok(())
    }

    fn job_mut(&mut self, id: u64) -> Option<&mut Job> {
        self.jobs.get_mut(&id).map(Arc::make_mut)
    }
}

/// Maximum number of unfinished jobs of one user.
pub const QUEUED_PER_UID_MAX: usize = 10_000;

/// Maximum number of stored jobs of all users, including finished ones.
pub const JOBS_MAX: usize = 50_000;

/// Maximum number of stored finished jobs of one user, enough to wait for every job that the user can have queued.
pub const FINISHED_PER_UID_MAX: usize = QUEUED_PER_UID_MAX;

/// Maximum encoded size of one job description, without the text of its script.
pub const SPEC_BYTES_MAX: usize = 256 * 1024;

/// Maximum total size of one user's jobs. Finished jobs are evicted to make space for new ones.
pub const BYTES_PER_UID_MAX: usize = 32 * 1024 * 1024;

/// Maximum total size of all jobs. It is below the snapshot limit, because a snapshot holds more than jobs. Sizes are
/// counted in format 1, plus the added fields in use; the snapshot limit of format 2 allows for its longer encoding.
pub const BYTES_MAX: usize = 48 * 1024 * 1024;

/// Maximum number of jobs that one job may depend on.
pub const DEPENDENCIES_MAX: usize = 64;

/// Maximum number of retries of a failed or lost task.
pub const RETRIES_MAX: u32 = 1000;

/// Maximum length of a job name, in bytes.
pub const JOB_NAME_BYTES_MAX: usize = 64;

/// The highest job priority.
pub const PRIORITY_MAX: u8 = 100;

/// The default job priority.
pub const DEFAULT_PRIORITY: u8 = 50;
