//! The scheduler: a pure function from the queue, the nodes and the time to the tasks that should start.
//!
//! Every node computes the plan for the whole cluster, and claims the tasks whose home it is. A pass reads each
//! unfinished job and each running task, and of an array only the tasks that it starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::StorageFormat;
use cluster::format::is_default;
use cluster::queue::{CapKind, Job, JobSpec, MemoryPlace, Queue, QueueOrder, TaskId, TaskState, UserLoad};
use transport::NodeId;

use crate::capacity::{self, GuestCharge, NodeCapacity, Place, TASKS_PER_HOME_MAX};

mod backfill;
mod order;
mod preempt;
#[cfg(test)]
mod tests;

use backfill::Backfill;
use order::{Candidate, Line};

/// Everything that a scheduling pass depends on.
#[derive(Clone, Debug)]
pub struct Snapshot<'a> {
    /// The replicated queue.
    pub queue: &'a Queue,
    /// The capacity of each node, with only the [suspended tasks](capacity::subtract_suspended_tasks) subtracted.
    pub idle_nodes: Vec<NodeCapacity>,
    /// The node that makes the plan.
    pub me: NodeId,
    /// Tasks whose claim this node has proposed, each with the guest for its memory. Those that the queue still lists as
    /// waiting count as running.
    pub claiming: BTreeMap<TaskId, Option<NodeId>>,
    /// Waiting tasks that this node cannot claim now.
    pub skipped: BTreeSet<TaskId>,
    /// Number of cores that running tasks keep busy, as far as their homes have reported it.
    pub busy_cores: BTreeMap<TaskId, u32>,
    /// The current time.
    pub now_unix_ms: u64,
}

/// The result of a scheduling pass.
#[derive(Clone, Debug, Default)]
pub struct Plan<'a> {
    /// The tasks to start, in order.
    pub starts: Vec<Start<'a>>,
    /// The jobs that have further tasks to start, in the order of the queue, each with the reason why it waits.
    pub delays: Vec<(u64, Delay)>,
    /// The running tasks to suspend, each with the job that needs its place.
    pub preemptions: Vec<(TaskId, u64)>,
}

/// A task that should start now.
#[derive(Clone, Copy, Debug)]
pub struct Start<'a> {
    /// The task's job.
    pub job: &'a Arc<Job>,
    /// ID of the task.
    pub task: TaskId,
    /// Number of the attempt.
    pub attempt: u32,
    /// The node that should claim the task.
    pub home: NodeId,
    /// Where its memory is reserved, if it has any and the queue can check that.
    pub memory: Option<MemoryPlace>,
}

impl Start<'_> {
    /// Returns whether the task's memory is reserved at a guest.
    #[must_use]
    pub fn is_away(&self) -> bool {
        self.memory.is_some_and(|memory| memory.node != self.home)
    }
}

/// Why the next task of a job does not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delay {
    /// The task does not fit. [`capacity::find_place`] gives the reason.
    NoCapacity,
    /// The task would exceed its user's cap of this kind and value.
    Cap(CapKind, u64),
    /// The task would delay the job with this number, which is first in line.
    ReservedFor(u64),
    /// The task reserves no core, and its user runs enough such tasks while the job with this number waits for cores.
    CorelessBehind(u64),
    /// The task reserves no core, and its home keeps its last places for users who run few such tasks.
    LastPlaces,
    /// The job is preemptible, and tasks are being suspended for the job with this number.
    YieldsTo(u64),
}

/// A task that runs, or that this pass has decided to start.
#[derive(Clone, Copy, Debug)]
struct ActiveTask<'a> {
    id: TaskId,
    job: &'a Job,
    home: NodeId,
    away: Option<GuestCharge>,
    /// The start, moved by the time for which the task was suspended.
    since_unix_ms: u64,
}

impl ActiveTask<'_> {
    fn memory_node(&self) -> Option<NodeId> {
        self.away.map_or(Some(self.home), |away| away.guest)
    }
}

impl<'a> Snapshot<'a> {
    /// Returns the capacity of each node, minus what its tasks occupy.
    #[must_use]
    pub fn capacities(&self) -> Vec<NodeCapacity> {
        subtract_tasks(self.idle_nodes.clone(), self.active_tasks())
    }

    /// Returns the argument with which the queue moves the memory of a task of `home` to the node `to`.
    #[must_use]
    pub fn memory_for_move(&self, home: NodeId, to: NodeId) -> Option<MemoryPlace> {
        let active = self.active_tasks();
        let nodes = subtract_tasks(self.idle_nodes.clone(), active.clone());
        let node = nodes.iter().find(|node| node.id == to)?;
        let limit_bytes = if to == home { node.reservable_bytes() } else { node.limit_bytes_for_guests() };
        Some(self.memory_place(to, limit_bytes, &active))
    }

    fn memory_place(&self, node: NodeId, limit_bytes: u64, active: &[ActiveTask<'_>]) -> MemoryPlace {
        // Unlike the scheduler, the queue also counts the tasks of unreachable homes.
        let uncounted = active.iter().filter(|task| {
            task.away.is_some_and(|away| away.guest == Some(node))
                && self.idle_node(task.home).is_none_or(|home| !home.is_reachable)
        });
        let limit_bytes =
            uncounted.map(|task| task.job.spec.memory_bytes).fold(limit_bytes, u64::saturating_add);
        MemoryPlace { node, limit_bytes }
    }

    fn idle_node(&self, id: NodeId) -> Option<&NodeCapacity> {
        self.idle_nodes.iter().find(|node| node.id == id)
    }

    /// Returns the load of each user who has active tasks, by user ID.
    #[must_use]
    pub fn loads(&self) -> BTreeMap<u32, UserLoad> {
        self.loads_of(&self.active_tasks())
    }

    /// Sums the tasks of each user. A task counts with the greater of its reserved and its busy cores. Suspended tasks
    /// count with what they keep.
    fn loads_of(&self, tasks: &[ActiveTask<'_>]) -> BTreeMap<u32, UserLoad> {
        let mut loads: BTreeMap<u32, UserLoad> = BTreeMap::new();
        for ActiveTask { id, job, .. } in tasks {
            let load = loads.entry(job.owner.uid).or_default();
            let unreserved =
                self.busy_cores.get(id).map_or(0, |busy| busy.saturating_sub(job.spec.cpus.max(1)));
            *load = load.with_task(&job.spec);
            load.cpus = load.cpus.saturating_add(unreserved.into());
        }
        for (id, job, suspension) in self.queue.suspended_tasks().filter(|(.., it)| !is_default(&it.kept)) {
            if tasks.iter().all(|task| task.id != id) {
                let load = loads.entry(job.owner.uid).or_default();
                if suspension.kept.stays_within_caps() {
                    *load = load.with_task(&job.spec);
                    continue;
                }
                load.gpus = load.gpus.saturating_add(job.spec.gpu_count().into());
                load.memory_bytes =
                    load.memory_bytes.saturating_add(suspension.kept.reserved_bytes(&job.spec));
            }
        }
        loads
    }

    /// Decides which tasks start. It stops once `own_starts_max` of them have this node as their home.
    #[must_use]
    pub fn plan(&self, own_starts_max: usize) -> Plan<'a> {
        let mut plan = Plan::default();
        let mut ready = self.queue.startable_jobs();
        ready.retain(|(job, _)| job.has_begun(self.now_unix_ms));
        if ready.is_empty() {
            return plan;
        }
        let active = self.active_tasks();
        let nodes = subtract_tasks(self.idle_nodes.clone(), active.clone());
        let mut pass =
            Pass { snapshot: self, nodes, active, backfill: Backfill::default(), waits_for_cores: None };
        let mut own_starts_left = own_starts_max;
        // A preemptible job comes after all jobs of higher priority, whatever the usage of their users.
        while let Some(top) = ready.iter().map(|(job, _)| job.spec.priority).max() {
            let round;
            (round, ready) = ready
                .into_iter()
                .partition(|(job, _)| job.spec.priority == top || !job.spec.options.is_preemptible);
            let blocked = pass.start_tasks(round, &mut plan, &mut own_starts_left);
            if plan.preemptions.is_empty()
                && let Some((job, victims)) = preempt::choose_victims(self, &pass.active, blocked)
            {
                plan.preemptions.extend(victims.into_iter().map(|victim| (victim, job.id)));
                let yielding = ready.extract_if(.., |(other, _)| other.spec.priority < job.spec.priority);
                plan.delays.extend(yielding.map(|(other, _)| (other.id, Delay::YieldsTo(job.id))));
            }
        }
        plan
    }

    fn active_tasks(&self) -> Vec<ActiveTask<'a>> {
        let queue = self.queue;
        let running = queue.running_tasks().filter_map(|(id, job, task)| {
            let TaskState::Running { node, at_unix_ms, .. } = task.state else { return None };
            Some(ActiveTask {
                id,
                job,
                home: node,
                away: queue.guest_reservation(id).map(|away| GuestCharge {
                    guest: away.occupied_node(),
                    keeps_home_free: away.home_wait.is_some(),
                }),
                since_unix_ms: at_unix_ms.saturating_sub(task.earlier_run_ms()),
            })
        });
        let claiming = self.uncommitted_claims().map(|(id, job)| ActiveTask {
            id,
            job,
            home: self.me,
            away: self.claiming[&id].map(charge_at),
            since_unix_ms: self.now_unix_ms,
        });
        let mut tasks: Vec<_> = running.chain(claiming).collect();
        backfill::ignore_distant_returns(self, &mut tasks);
        tasks
    }

    fn uncommitted_claims(&self) -> impl Iterator<Item = (TaskId, &'a Job)> {
        let queue = self.queue;
        self.claiming.keys().filter_map(move |id| {
            let job: &'a Job = queue.job(id.job)?;
            let is_waiting = job.stored_task(id.index).is_none_or(|task| task.state == TaskState::Waiting);
            is_waiting.then_some((*id, job))
        })
    }
}

/// The state of the cluster during a scheduling pass.
struct Pass<'s, 'a> {
    snapshot: &'s Snapshot<'a>,
    nodes: Vec<NodeCapacity>,
    active: Vec<ActiveTask<'a>>,
    backfill: Backfill<'a>,
    /// The first job that waits only for cores.
    waits_for_cores: Option<&'a Job>,
}

impl<'a> Pass<'_, 'a> {
    /// Adds the tasks of the `ready` jobs to the plan. Returns the tasks that wait for capacity, in order.
    fn start_tasks(
        &mut self,
        ready: Vec<(&'a Arc<Job>, u32)>,
        plan: &mut Plan<'a>,
        own_starts_left: &mut usize,
    ) -> Vec<Candidate<'a>> {
        let (mut line, mut blocked) = (Line::new(self.snapshot, ready, &self.active), Vec::new());
        while *own_starts_left > 0
            && let Some(candidate) = line.next_candidate()
        {
            let Candidate { job, task, attempt, .. } = candidate;
            match self.admit(&candidate) {
                Ok(place @ Place { home, .. }) => {
                    plan.starts.push(Start {
                        job,
                        task,
                        attempt,
                        home,
                        memory: self.memory_place(job, place),
                    });
                    *own_starts_left -= usize::from(home == self.snapshot.me);
                    line.on_started(job);
                }
                Err(delay) => {
                    blocked.extend((delay == Delay::NoCapacity).then_some(candidate));
                    line.on_delayed(&candidate, |id| plan.delays.push((id, delay)));
                }
            }
        }
        blocked
    }

    /// Reserves capacity for a task and returns its place, if it may start.
    fn admit(&mut self, candidate: &Candidate<'a>) -> Result<Place, Delay> {
        let job: &'a Job = candidate.job;
        let remaining = candidate.suspended_at.map(|suspended| suspended.remaining_needs(&job.spec));
        let (queue, spec, uid) =
            (self.snapshot.queue, remaining.as_ref().unwrap_or(&job.spec), job.owner.uid);
        if !candidate.suspended_at.is_some_and(|suspended| suspended.is_within_caps)
            && let Some((kind, cap)) = queue.settings().exceeded_cap(uid, candidate.load, spec)
        {
            return Err(Delay::Cap(kind, cap));
        }
        let Ok(place @ Place { home, guest }) =
            capacity::find_task_place(queue, job, candidate.suspended_at, &self.nodes)
        else {
            self.backfill.on_blocked(job, candidate.suspended_at);
            if self.waits_for_cores.is_none()
                && candidate.suspended_at.is_none()
                && capacity::waits_for_cores(spec, &self.nodes)
            {
                self.waits_for_cores = Some(job);
            }
            return Err(Delay::NoCapacity);
        };
        if spec.cpus == 0
            && candidate.coreless_tasks >= CORELESS_TASKS_WHILE_OTHERS_WAIT
            && queue.order() == QueueOrder::FairShare
            && let Some(first) = self.waits_for_cores.filter(|first| first.owner.uid != uid)
            // Otherwise a job that never fits would limit the other users for ever.
            && !self.nodes.iter().any(has_free_core)
        {
            return Err(Delay::CorelessBehind(first.id));
        }
        if spec.cpus == 0
            && candidate.coreless_tasks >= CORELESS_TASKS_WHILE_OTHERS_WAIT
            && self.nodes.iter().any(|node| node.id == home && node.tasks >= TASKS_PER_HOME_MAX - LAST_PLACES)
        {
            return Err(Delay::LastPlaces);
        }
        let away = guest.map(charge_at);
        let task =
            ActiveTask { id: candidate.task, job, home, away, since_unix_ms: self.snapshot.now_unix_ms };
        if let Some(first) = self.backfill.job_delayed_by(self.snapshot, &self.active, task) {
            return Err(Delay::ReservedFor(first));
        }
        match away {
            Some(away) => capacity::subtract_at_guest((task.id, spec), home, away, &mut self.nodes),
            None => capacity::reserve_at_home(home, spec, &mut self.nodes),
        }
        self.active.push(task);
        Ok(place)
    }

    fn memory_place(&self, job: &Job, Place { home, guest }: Place) -> Option<MemoryPlace> {
        if job.spec.memory_bytes == 0 || self.snapshot.queue.format() < StorageFormat::V3 {
            return None;
        }
        let node = self.nodes.iter().find(|node| node.id == guest.unwrap_or(home))?;
        let limit_bytes =
            if guest.is_some() { node.limit_bytes_for_guests() } else { node.resources.memory_bytes };
        Some(self.snapshot.memory_place(node.id, limit_bytes, &self.active))
    }
}

fn charge_at(guest: NodeId) -> GuestCharge {
    GuestCharge { guest: Some(guest), keeps_home_free: false }
}

fn has_free_core(node: &NodeCapacity) -> bool {
    node.is_reachable && !node.is_drained && !node.resources.refuses_guests && node.cores_free > 0
}

/// Returns the capacities that the nodes would have if the `gone` tasks had freed their memory, and `remaining` ran.
fn capacities_without(
    snapshot: &Snapshot<'_>,
    gone: &[ActiveTask<'_>],
    remaining: Vec<ActiveTask<'_>>,
) -> Vec<NodeCapacity> {
    let mut nodes = snapshot.idle_nodes.clone();
    for task in gone {
        if let Some(node) = nodes.iter_mut().find(|node| Some(node.id) == task.memory_node()) {
            let used = &mut node.resources.memory_used_bytes;
            *used = used.saturating_sub(task.job.spec.memory_bytes);
        }
    }
    subtract_tasks(nodes, remaining)
}

/// Subtracts tasks from idle nodes. The packing depends on their order, so it is the same however they were collected.
fn subtract_tasks(mut nodes: Vec<NodeCapacity>, mut tasks: Vec<ActiveTask<'_>>) -> Vec<NodeCapacity> {
    tasks.sort_by_key(|task| task.id);
    let mut at_home: Vec<(NodeId, &JobSpec)> = Vec::new();
    for ActiveTask { id, job, home, away, .. } in tasks {
        match away {
            Some(away) => capacity::subtract_at_guest((id, &job.spec), home, away, &mut nodes),
            None => at_home.push((home, &job.spec)),
        }
    }
    capacity::subtract_running_tasks(at_home, &mut nodes);
    nodes
}

/// Number of tasks with `--cpus 0` that a user may run while the cluster is full and a user who is ahead in line waits.
const CORELESS_TASKS_WHILE_OTHERS_WAIT: usize = 4;

/// Number of a home's places for tasks that one user cannot fill with `--cpus 0`.
const LAST_PLACES: usize = 100;
