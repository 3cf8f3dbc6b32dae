//! Memory accounting for the queue: a task's memory is reserved at its home or, if that has too little, at one guest.

use std::cmp::Reverse;

use cluster::StorageFormat;
use cluster::queue::{Job, JobSpec, Queue, ResourceLimit, TaskId};
use transport::NodeId;

use super::{NodeCapacity, Reach, SuspendedAt, WaitReason, cores, find_home};

/// The reservations of memory on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskMemory {
    /// Memory that tasks have reserved, whether or not they use it yet.
    pub reserved_bytes: u64,
    /// The part of it that belongs to the tasks of other homes.
    pub for_guests_bytes: u64,
    /// Memory that is in use without a reservation.
    pub other_use_bytes: u64,
    /// The next of the node's own tasks to return from a guest, and its memory. New tasks must leave that free.
    pub next_return: Option<(TaskId, u64)>,
}

/// Where a task starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The node that claims the task.
    pub home: NodeId,
    /// The node that has the task's memory and cores, if its home lacks the memory.
    pub guest: Option<NodeId>,
}

/// The capacity that a task without a reservation at its home takes from the nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GuestCharge {
    /// The node that has its memory and cores, unless it is stopped at home.
    pub(crate) guest: Option<NodeId>,
    /// Whether memory that becomes free at its home is kept for it.
    pub(crate) keeps_home_free: bool,
}

impl NodeCapacity {
    /// Returns the memory that is free for a new task of this home.
    pub(super) fn memory_free_bytes(&self) -> u64 {
        if self.memory.next_return.is_some() {
            return self.free_bytes_for_return(None);
        }
        self.resources
            .memory_bytes
            .saturating_sub(self.resources.memory_used_bytes.max(self.memory.reserved_bytes))
    }

    /// Returns the memory that is free for one of this home's tasks to return to.
    #[must_use]
    pub fn free_bytes_for_return(&self, task: Option<TaskId>) -> u64 {
        let ahead = self.memory.next_return.filter(|(next, _)| Some(*next) != task);
        let taken = self.memory.reserved_bytes.saturating_add(ahead.map_or(0, |(_, bytes)| bytes));
        self.reservable_bytes().saturating_sub(taken)
    }

    /// Returns the memory that would be free without any task.
    pub(crate) fn reservable_bytes(&self) -> u64 {
        self.resources.memory_bytes.saturating_sub(self.memory.other_use_bytes)
    }

    /// Returns the node's memory, less a tenth for its system and other programs.
    fn usable_bytes(&self) -> u64 {
        self.resources.memory_bytes / 10 * 9
    }

    /// Returns the memory that stays free even if all tasks fill their reservations, less a tenth of the node's.
    pub(crate) fn unreserved_bytes(&self) -> u64 {
        self.usable_bytes()
            .saturating_sub(self.memory.reserved_bytes)
            .saturating_sub(self.memory.other_use_bytes)
    }

    /// Returns the sum of reservations up to which the tasks of other homes can add theirs.
    pub(crate) fn limit_bytes_for_guests(&self) -> u64 {
        self.memory.reserved_bytes.saturating_add(self.free_bytes_for_guest())
    }

    /// Returns the memory that is free for a task of another home. The rule is stricter than for the node's own tasks,
    /// because a guest that runs short sends its families away.
    #[must_use]
    pub fn free_bytes_for_guest(&self) -> u64 {
        let offered = self.resources.guest_memory_bytes.saturating_sub(self.memory.for_guests_bytes);
        offered.min(self.unreserved_bytes()).min(self.memory_free_bytes())
    }
}

/// Like [`find_place`]. A task that is suspended at a node can only continue there.
///
/// # Errors
/// Returns the reason why the task has to wait.
pub fn find_task_place(
    queue: &Queue,
    job: &Job,
    suspended_at: Option<SuspendedAt>,
    nodes: &[NodeCapacity],
) -> Result<Place, WaitReason> {
    let Some(suspended) = suspended_at else { return find_place(queue, job, nodes) };
    suspended.check_home(&job.spec, nodes).map(|home| Place { home, guest: None })
}

/// Chooses the home of a task and, if that lacks the memory, a guest. Reserves nothing.
///
/// # Errors
/// Returns the reason why the task has to wait.
pub fn find_place(queue: &Queue, job: &Job, nodes: &[NodeCapacity]) -> Result<Place, WaitReason> {
    let (spec, at_home) = (&job.spec, find_home(&job.spec, nodes));
    if let Err(WaitReason::HomeLacksMemory { home, .. }) = &at_home
        && let Some(home) = nodes.iter().find(|node| node.name == *home)
        && queue.format() >= StorageFormat::V3
        && can_start_away(job, home)
        && !spec.is_exclusive()
        && !queue.needs_its_home(job.id)
        && possible_guests(home.id, spec, nodes).next().is_some()
    {
        let guest =
            choose_guest(home.id, spec, &[], nodes).ok_or(WaitReason::NoNodeWithMemory(spec.memory_bytes))?;
        cores::check_free_cores(spec, Reach::new(home.id, spec, nodes), nodes)?;
        if !has_cores(guest, spec) {
            return Err(WaitReason::NoCoresBesideMemory(spec.memory_bytes));
        }
        return Ok(Place { home: home.id, guest: Some(guest.id) });
    }
    at_home.map(|home| Place { home, guest: None })
}

/// Returns the guest that has a task's memory free, and the most free cores.
pub(crate) fn choose_guest<'a>(
    home: NodeId,
    spec: &JobSpec,
    excluded: &[NodeId],
    nodes: &'a [NodeCapacity],
) -> Option<&'a NodeCapacity> {
    let guests =
        possible_guests(home, spec, nodes).filter(|node| node.free_bytes_for_guest() >= spec.memory_bytes);
    guests.filter(|node| !excluded.contains(&node.id)).max_by_key(|node| (node.cores_free, Reverse(node.id)))
}

/// Subtracts the cores and memory of a task from its guest. Tasks return home in the order of these calls.
pub(crate) fn subtract_at_guest(
    (task, spec): (TaskId, &JobSpec),
    home: NodeId,
    charge: GuestCharge,
    nodes: &mut [NodeCapacity],
) {
    // A task of an unreachable home uses nothing of the other nodes.
    let Some(home) = nodes.iter_mut().find(|node| node.id == home && node.is_reachable) else { return };
    home.tasks += 1;
    if charge.keeps_home_free {
        home.memory.next_return.get_or_insert((task, spec.memory_bytes));
    }
    if let Some(guest) = nodes.iter_mut().find(|node| Some(node.id) == charge.guest) {
        guest.cores_free -= i64::from(spec.cpus);
        for bytes in [&mut guest.memory.reserved_bytes, &mut guest.memory.for_guests_bytes] {
            *bytes = bytes.saturating_add(spec.memory_bytes);
        }
    }
}

/// Returns the nodes that could host a whole task if they were idle.
fn possible_guests<'a>(
    home: NodeId,
    spec: &JobSpec,
    nodes: &'a [NodeCapacity],
) -> impl Iterator<Item = &'a NodeCapacity> {
    let reach = Reach::new(home, spec, nodes);
    nodes.iter().filter(move |node| {
        node.id != home
            && !node.resources.is_balancing_off
            && node.resources.guest_memory_bytes >= spec.memory_bytes
            && node.could_run_when_idle(spec, spec.cpus)
            && reach.includes(node)
    })
}

fn has_cores(guest: &NodeCapacity, spec: &JobSpec) -> bool {
    spec.cpus == 0 || guest.cores_free >= i64::from(spec.cpus)
}

/// Returns whether a job's tasks can leave their home, as far as that is known before they start, and could return.
fn can_start_away(job: &Job, home: &NodeCapacity) -> bool {
    let is_obstacle = |limit: &ResourceLimit| match limit.resource {
        libc::RLIMIT_CPU => limit.soft.is_some(),
        libc::RLIMIT_AS | libc::RLIMIT_DATA => {
            limit.soft.is_some_and(|bytes| bytes < GATE_ADDRESS_SPACE_BYTES)
        }
        _ => false,
    };
    job.owner.uid != 0
        // The process that relays the streams of an interactive job cannot migrate.
        && job.spec.options.console_port.is_none()
        && !home.resources.is_balancing_off
        && home.reservable_bytes().max(home.usable_bytes()) >= job.spec.memory_bytes
        && !home.cannot_migrate_away(&job.spec)
        && !job.spec.setting.limits.iter().any(is_obstacle)
}

/// A generous bound for the address space of the [gate](crate::program::gate), which runs under the job's limits.
const GATE_ADDRESS_SPACE_BYTES: u64 = 256 << 20;
