//! The queue of submitted jobs: a deterministic state machine without clock, agreed upon by the cluster.
//!
//! [`Queue::apply`] is the only way to change it; times travel inside commands. It says *what* is to run and what has
//! become of it; agents look at it and do it. A [job](Job) has one [task](Task), or an array of them:
//!
//! ```text
//!           Take               Ended
//! waiting --------> running --------> ended: done, failed, cancelled or lost
//!  |   ^               |                ^
//!  |   |_______________|                |
//!  |    failed or lost, and is to be    |
//!  |    tried again: the next attempt   |
//!  |_____________ Cancel _______________|
//! ```
//!
//! A node takes a task for itself and is its home then; nobody gives it one. What is taken has an attempt number, which
//! is never used again, and only that home can say that this attempt has ended. So a task is at one node at a time, and its
//! next attempt begins when the last one is over. A home that has left the cluster for good can say nothing: its tasks are
//! lost, and are not run again whatever was asked for, since they may still run there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use transport::NodeId;

mod array;
mod command;
mod device;
mod job;
mod lifetime;
mod progress;
mod share;
mod shared;
mod spec;
#[cfg(test)]
mod tests;

pub use array::{ARRAY_TASKS_MAX, Array};
pub use command::{Command, Refused, Reply, Submission};
pub use device::SHARED_DEVICES;
pub use job::{CANCELLED_CODE, End, Job, Owner, State, TIME_LIMIT_CODE, Task, TaskId};
pub use share::{Room, leaves_enough};
pub use spec::check_name;
pub use spec::{After, Bytes, Home, ProgramSpec, ResourceLimit, Restart, Setting, Spec};

/// All jobs that the cluster knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Shared between copies of the queue: a copy is made for each change, and most jobs are as they were.
    #[serde(with = "shared")]
    jobs: BTreeMap<u64, Arc<Job>>,
    /// The number of the last job.
    last: u64,
    /// Jobs that are not over.
    live: BTreeSet<u64>,
    /// Tasks that run.
    active: BTreeSet<TaskId>,
    /// Who waits for a job.
    waiting_for: BTreeMap<u64, BTreeSet<u64>>,
    users: BTreeMap<u32, User>,
}

/// What a user has in the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct User {
    /// Jobs that are not over.
    live: usize,
    /// Their names.
    names: BTreeMap<String, u64>,
    /// What their descriptions take.
    live_bytes: usize,
    /// Jobs that are over, by the time when they were.
    over: BTreeSet<(u64, u64)>,
    /// What is remembered of them takes so much.
    over_bytes: usize,
}

impl Queue {
    /// Changes the queue, or leaves it exactly as it was and says why.
    ///
    /// # Errors
    /// [`Refused`].
    pub fn apply(&mut self, command: Command) -> Result<Reply, Refused> {
        match command {
            Command::Submit(submission) => self.submit(*submission),
            Command::Take { task, attempt, node, at_unix_ms } => self.take(task, attempt, node, at_unix_ms),
            Command::Started { task, attempt, node, pid } => self.started(task, attempt, node, pid),
            Command::Ended { task, attempt, node, end, at_unix_ms } => {
                self.ended(task, attempt, node, end, at_unix_ms)
            }
            Command::Hold { job, by } => self.set_held(job, by, true),
            Command::Resume { job, by } => self.set_held(job, by, false),
            Command::Cancel { job, index, by, at_unix_ms } => self.cancel(job, index, by, at_unix_ms),
        }
    }

    /// A job.
    #[must_use]
    pub fn job(&self, id: u64) -> Option<&Arc<Job>> {
        self.jobs.get(&id)
    }

    /// All jobs, oldest first.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = &Arc<Job>> {
        self.jobs.values()
    }

    /// Jobs that are not over, oldest first.
    pub fn live(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.live.iter().filter_map(|id| self.job(*id))
    }

    /// The latest job of this name that `uid` may touch; one that is not over goes first.
    #[must_use]
    pub fn named(&self, name: &str, uid: u32) -> Option<&Arc<Job>> {
        let is_it = |job: &&Arc<Job>| job.spec.name.as_deref() == Some(name) && job.owner.uid == uid;
        let live = self.users.get(&uid).and_then(|user| self.job(*user.names.get(name)?));
        live.or_else(|| self.jobs().rev().find(is_it))
    }

    /// True if there was ever such a job: one that is known no more is over for long.
    #[must_use]
    pub fn has_given(&self, id: u64) -> bool {
        (1..=self.last).contains(&id)
    }

    /// Tasks that run, with their jobs.
    pub fn active(&self) -> impl Iterator<Item = (TaskId, &Arc<Job>, &Task)> {
        self.active.iter().filter_map(|id| {
            let job = self.job(id.job)?;
            Some((*id, job, job.tasks.get(&id.index)?))
        })
    }

    /// What may start now, in the order in which it should: by priority, then by age.
    ///
    /// Each entry tells how many of a job's tasks may start at most, and an iterator of them comes from
    /// [`Job::waiting`].
    #[must_use]
    pub fn ready(&self) -> Vec<(&Arc<Job>, u32)> {
        let mut ready: Vec<(&Arc<Job>, u32)> = self
            .live()
            .filter(|job| !job.held && job.waits_for.is_empty())
            .filter_map(|job| Some((job, job.startable())).filter(|(_, count)| *count > 0))
            .collect();
        ready.sort_by_key(|(job, _)| job.place());
        ready
    }

    /// Whether a command is about what `node`, of this name, has submitted, runs, or may run.
    #[must_use]
    pub fn is_business_of(&self, node: NodeId, name: &str, command: &Command) -> bool {
        match command {
            Command::Submit(submission) => submission.origin == node,
            Command::Take { task, node: home, .. } => {
                *home == node && self.job(task.job).is_none_or(|job| job.spec.may_have_as_home(name))
            }
            Command::Started { node: home, .. } | Command::Ended { node: home, .. } => *home == node,
            Command::Hold { job, .. } | Command::Resume { job, .. } | Command::Cancel { job, .. } => {
                let runs_there =
                    |(id, _, task): (TaskId, _, &Task)| id.job == *job && task.state.node() == Some(node);
                self.job(*job).is_none_or(|job| job.origin == node) || self.active().any(runs_there)
            }
        }
    }

    fn own(&self, id: u64, by: u32) -> Result<&Arc<Job>, Refused> {
        let job = self.job(id).ok_or(Refused::NoSuchJob { job: id })?;
        if by != 0 && by != job.owner.uid {
            return Err(Refused::NotYours { job: id });
        }
        Ok(job)
    }

    fn set_held(&mut self, id: u64, by: u32, held: bool) -> Result<Reply, Refused> {
        let job = self.own(id, by)?;
        if job.is_over() {
            return Err(Refused::IsOver { job: id });
        }
        if held && job.waiting_count() == 0 {
            return Err(Refused::NothingWaits { job: id });
        }
        if let Some(job) = self.job_mut(id) {
            job.held = held;
        }
        Ok(Reply::Done)
    }

    fn job_mut(&mut self, id: u64) -> Option<&mut Job> {
        self.jobs.get_mut(&id).map(Arc::make_mut)
    }
}

/// Jobs of one user that are not over.
pub const QUEUED_PER_UID_MAX: usize = 10_000;

/// Jobs of all users, with those that are over and still remembered.
pub const JOBS_MAX: usize = 50_000;

/// Jobs of one user that are over and still remembered: whoever has submitted so many may wait for each.
pub const OVER_PER_UID_MAX: usize = QUEUED_PER_UID_MAX;

/// What the description of one job may take when it is encoded.
pub const SPEC_BYTES_MAX: usize = 256 * 1024;

/// What all jobs of one user may take: those that are over are forgotten for new ones.
pub const BYTES_PER_UID_MAX: usize = 32 * 1024 * 1024;

/// What all jobs of all users may take: less than a snapshot of what is agreed, which holds more than jobs.
pub const BYTES_MAX: usize = 48 * 1024 * 1024;

/// Jobs that one job may wait for.
pub const AFTER_MAX: usize = 64;

/// How often one task that failed, or was lost, may be run again.
pub const RETRIES_MAX: u32 = 1000;

/// Bytes of a job's name.
pub const NAME_BYTES_MAX: usize = 64;

/// The most important jobs have this priority.
pub const PRIORITY_MAX: u8 = 100;

/// Unless another one is given.
pub const PRIORITY: u8 = 50;
