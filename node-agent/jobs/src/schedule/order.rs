//! The order in which the scheduler considers waiting tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cluster::queue::{DEFAULT_PRIORITY, Job, JobSpec, Queue, QueueOrder, Task, TaskId, UserLoad, UserShare};

use super::{ActiveTask, Snapshot};
use crate::capacity::{SuspendedAt, cpu_baseline};

/// The next task in line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) job: &'a Arc<Job>,
    pub(super) task: TaskId,
    pub(super) attempt: u32,
    /// The home of a suspended task.
    pub(super) suspended_at: Option<SuspendedAt>,
    /// The current load of the job's owner.
    pub(super) load: UserLoad,
    /// Number of the owner's running tasks that reserve no core.
    pub(super) coreless_tasks: usize,
}

/// The waiting jobs of all users. Each [`Line::next_candidate`] must be followed by [`Line::on_started`] or
/// [`Line::on_delayed`], which puts its user back in line.
pub(super) struct Line<'s, 'a> {
    snapshot: &'s Snapshot<'a>,
    users: BTreeMap<u32, UserLine<'a>>,
    /// The users that have a job left, with the first in line first.
    ranking: BTreeSet<(Rank, u32)>,
}

/// The position of a user: by the priority that applies across users, then by usage, then by the age of the job.
type Rank = (Reverse<u8>, u64, u64);

#[derive(Default)]
struct UserLine<'a> {
    share: UserShare,
    coreless_tasks: usize,
    /// The user's jobs by priority and age, each with the number of tasks that it may start.
    jobs: VecDeque<(&'a Arc<Job>, u32)>,
    /// The remaining tasks of the first job, once it has been considered.
    tasks: Option<Box<dyn Iterator<Item = StartableTask> + 'a>>,
    /// The homes and needs with which a suspended task of the first job has had to wait.
    full_homes: BTreeSet<SuspendedAt>,
}

impl<'s, 'a> Line<'s, 'a> {
    /// Lines up the `ready` jobs, which must be sorted by priority and age.
    pub(super) fn new(
        snapshot: &'s Snapshot<'a>,
        ready: Vec<(&'a Arc<Job>, u32)>,
        active: &[ActiveTask<'a>],
    ) -> Line<'s, 'a> {
        let mut users: BTreeMap<u32, UserLine<'a>> = BTreeMap::new();
        for (job, count) in ready {
            users.entry(job.owner.uid).or_default().jobs.push_back((job, count));
        }
        let shares = snapshot.queue.shares(snapshot.now_unix_ms);
        let loads = snapshot.loads_of(active);
        for (uid, user) in &mut users {
            user.share.load = loads.get(uid).copied().unwrap_or_default();
            user.share.usage_core_ms = shares.get(uid).map_or(0, |share| share.usage_core_ms);
        }
        for task in active {
            if let Some(user) = users.get_mut(&task.job.owner.uid) {
                user.coreless_tasks += usize::from(task.job.spec.cpus == 0);
            }
        }
        let order = snapshot.queue.order();
        let ranking = users.iter().filter_map(|(uid, user)| Some((user.rank(order)?, *uid))).collect();
        Line { snapshot, users, ranking }
    }

    pub(super) fn next_candidate(&mut self) -> Option<Candidate<'a>> {
        let Snapshot { claiming, skipped, .. } = self.snapshot;
        loop {
            let (_, uid) = self.ranking.pop_first()?;
            let user = self.users.get_mut(&uid)?;
            let (job, count) = *user.jobs.front()?;
            let tasks =
                user.tasks.get_or_insert_with(|| Box::new(startable_tasks(self.snapshot.queue, job, count)));
            let is_available = |(task, _, suspended_at): &StartableTask| {
                !claiming.contains_key(task)
                    && !skipped.contains(task)
                    && suspended_at.is_none_or(|at| !user.full_homes.contains(&at))
            };
            if let Some((task, attempt, suspended_at)) = tasks.find(is_available) {
                let (load, coreless_tasks) = (user.share.load, user.coreless_tasks);
                return Some(Candidate { job, task, attempt, suspended_at, load, coreless_tasks });
            }
            (user.tasks, user.full_homes) = (None, BTreeSet::new());
            user.jobs.pop_front();
            self.requeue(uid);
        }
    }

    pub(super) fn on_started(&mut self, job: &Job) {
        if let Some(user) = self.users.get_mut(&job.owner.uid) {
            user.add_task(&job.spec);
        }
        self.requeue(job.owner.uid);
    }

    /// Removes the job from the line, and with it the user's next jobs that have the same needs and would therefore
    /// wait for the same reason. Calls `report` with the number of each. A suspended task only speaks for its home.
    pub(super) fn on_delayed(&mut self, candidate: &Candidate<'a>, mut report: impl FnMut(u64)) {
        let job = candidate.job;
        let Some(user) = self.users.get_mut(&job.owner.uid) else { return };
        if let Some(at) = candidate.suspended_at {
            user.full_homes.insert(at);
            report(job.id);
        } else {
            (user.tasks, user.full_homes) = (None, BTreeSet::new());
            while let Some((next, _)) = user.jobs.pop_front_if(|(next, _)| has_same_needs(job, next)) {
                report(next.id);
            }
        }
        self.requeue(job.owner.uid);
    }

    fn requeue(&mut self, uid: u32) {
        let rank = self.users.get(&uid).and_then(|user| user.rank(self.snapshot.queue.order()));
        self.ranking.extend(rank.map(|rank| (rank, uid)));
    }
}

impl UserLine<'_> {
    fn add_task(&mut self, spec: &JobSpec) {
        self.share.load = self.share.load.with_task(spec);
        self.coreless_tasks += usize::from(spec.cpus == 0);
    }

    fn rank(&self, order: QueueOrder) -> Option<Rank> {
        let (job, _) = self.jobs.front()?;
        if order == QueueOrder::Priority {
            return Some((Reverse(job.spec.priority), 0, job.id));
        }
        let priority = if job.owner.uid == 0 { job.spec.priority } else { DEFAULT_PRIORITY };
        let expected = self.share.load.charged_cores().saturating_mul(EXPECTED_RUN_MS);
        Some((Reverse(priority), self.share.usage_core_ms.saturating_add(expected), job.id))
    }
}

/// A task, the number of its attempt, and its home if it is suspended.
type StartableTask = (TaskId, u32, Option<SuspendedAt>);

/// Iterates over the first `count` waiting tasks of a job. The suspended ones come first.
fn startable_tasks<'a>(
    queue: &'a Queue,
    job: &'a Job,
    count: u32,
) -> impl Iterator<Item = StartableTask> + 'a {
    let stored = |id: TaskId| job.stored_task(id.index);
    let suspended = job.suspended_tasks().map(move |(id, suspension)| {
        (id, stored(id).map_or(0, |task| task.attempt), Some(SuspendedAt::of(&job.spec, suspension)))
    });
    let others =
        queue.released_tasks(job).filter(move |(id, _)| stored(*id).and_then(Task::suspension).is_none());
    suspended.chain(others.map(|(id, attempt)| (id, attempt, None))).take(count as usize)
}

fn has_same_needs(first: &Job, second: &Job) -> bool {
    let (a, b) = (&first.spec, &second.spec);
    first.id == second.id
        || (a.cpus, a.memory_bytes, a.time_limit_ms) == (b.cpus, b.memory_bytes, b.time_limit_ms)
            && (&a.home, &*a.nodes, &*a.not_nodes, &a.resources)
                == (&b.home, &*b.nodes, &*b.not_nodes, &b.resources)
            && a.is_exclusive() == b.is_exclusive()
            // Whether a task can leave its home depends on its program.
            && (&a.program, &a.setting.dir) == (&b.program, &b.setting.dir)
&& (cpu_baseline(a), &a.setting.limits) == (cpu_baseline(b), &b.setting.limits)
}

/// How much longer a running task is assumed to run when users are ranked. Without it, the user with slightly less
/// usage would get every free core of a pass.
const EXPECTED_RUN_MS: u64 = 3_600_000;
