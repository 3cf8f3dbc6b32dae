//! The nodes on which the memory of running tasks is reserved. That is a task's home, unless it is listed here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::{Queue, Refused, TaskId};

/// A node that is chosen for a task's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryPlace {
    /// The task's home or a guest.
    pub node: NodeId,
    /// Limit for all reservations on that node together. Two homes may choose the same free memory at once.
    pub limit_bytes: u64,
}

/// The reservation of a task's memory on another node than its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestReservation {
    /// The node that has the memory.
    pub guest: NodeId,
    /// Whether the task waits for memory at its home, where it then goes before new tasks.
    pub home_wait: Option<HomeWait>,
}

/// Where a task waits for memory at its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeWait {
    /// The task is at its guest, or may still get there.
    AtGuest,
    /// The task is stopped at home and cannot leave, so the guest's memory is free for others.
    Stopped,
}

impl GuestReservation {
    /// Returns the guest, unless the task has left it for good.
    #[must_use]
    pub fn occupied_node(self) -> Option<NodeId> {
        (self.home_wait != Some(HomeWait::Stopped)).then_some(self.guest)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GuestReservations {
    by_task: BTreeMap<TaskId, GuestReservation>,
    by_job: BTreeMap<u64, GuestStarts>,
}

/// How many tasks of a job have started at a guest, and how many of those have then had to wait for their home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct GuestStarts {
    started: u32,
    waited: u32,
}

impl GuestReservations {
    pub(super) fn release(&mut self, task: TaskId) {
        self.by_task.remove(&task);
    }
}

impl Queue {
    /// Returns the reservation of a running task, unless that is at its home.
    #[must_use]
    pub fn guest_reservation(&self, task: TaskId) -> Option<GuestReservation> {
        self.guest_reservations.by_task.get(&task).copied()
    }

    /// Iterates over the reservations that a job's tasks have at guests.
    pub fn guest_reservations_of(&self, job: u64) -> impl Iterator<Item = (TaskId, GuestReservation)> {
        let tasks = TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX };
        self.guest_reservations.by_task.range(tasks).map(|(task, reservation)| (*task, *reservation))
    }

    /// Returns whether most of a job's tasks that started at a guest have had to wait for their home. Further ones would
    /// only keep the memory of guests from other jobs.
    #[must_use]
    pub fn needs_its_home(&self, job: u64) -> bool {
        let starts = self.guest_reservations.by_job.get(&job);
        starts.is_some_and(|starts| starts.waited > (starts.started / 2).max(1))
    }

    /// Lets a home claim a task, and reserves its memory at `place`.
    pub(super) fn claim_with_memory(
        &mut self,
        id: TaskId,
        attempt: u32,
        home: NodeId,
        at_unix_ms: u64,
        place: MemoryPlace,
    ) -> Result<(), Refused> {
        if self.job_of_task_mut(id)?.running_attempt(id, attempt, home).is_ok() {
            // The home must not take the reply to a repeated claim as the permission to use another node's memory.
            let is_same = self.memory_node(id, home) == Some(place.node);
            return is_same.then_some(()).ok_or_else(|| refusal(id, attempt, "claimed with other memory"));
        }
        // A home counts its own tasks itself. It knows which of them are only prefetched.
        if place.node != home || self.guest_reservations.by_task.values().any(|other| other.guest == home) {
            self.check_free_memory(id, attempt, place)?;
        }
        self.claim_task(id, attempt, home, at_unix_ms)?;
        if place.node != home {
            let GuestReservations { by_task, by_job } = &mut self.guest_reservations;
            by_task.insert(id, GuestReservation { guest: place.node, home_wait: None });
            by_job.retain(|job, _| self.unfinished.contains(job));
            let starts = by_job.entry(id.job).or_default();
            starts.started = starts.started.saturating_add(1);
        }
        Ok(())
    }

    /// Moves a task's reservation from a guest to another guest, or to its home, where it then stays.
    pub(super) fn move_memory(
        &mut self,
        id: TaskId,
        attempt: u32,
        home: NodeId,
        to: MemoryPlace,
    ) -> Result<(), Refused> {
        self.check_free_memory(id, attempt, to)?;
        self.reservation_mut(id, attempt, home)?.guest = to.node;
        if to.node == home {
            self.guest_reservations.release(id);
        }
        Ok(())
    }

    pub(super) fn set_home_wait(
        &mut self,
        id: TaskId,
        attempt: u32,
        home: NodeId,
        wait: Option<HomeWait>,
    ) -> Result<(), Refused> {
        let before = std::mem::replace(&mut self.reservation_mut(id, attempt, home)?.home_wait, wait);
        let starts = self.guest_reservations.by_job.entry(id.job).or_default();
        starts.waited =
            starts.waited.saturating_add(wait.is_some().into()).saturating_sub(before.is_some().into());
        Ok(())
    }

    fn reservation_mut(
        &mut self,
        id: TaskId,
        attempt: u32,
        home: NodeId,
    ) -> Result<&mut GuestReservation, Refused> {
        self.job_of_task_mut(id)?.running_attempt(id, attempt, home)?;
        let reservation = self.guest_reservations.by_task.get_mut(&id);
        reservation.ok_or_else(|| refusal(id, attempt, "using the memory of its home"))
    }

    fn memory_node(&self, id: TaskId, home: NodeId) -> Option<NodeId> {
        self.guest_reservation(id).map_or(Some(home), GuestReservation::occupied_node)
    }

    fn check_free_memory(&self, id: TaskId, attempt: u32, place: MemoryPlace) -> Result<(), Refused> {
        let needed = self.job(id.job).ok_or(Refused::NoSuchJob { job: id.job })?.spec.memory_bytes;
        let others = self.running_tasks().filter(|(other, _, task)| {
            *other != id
                && task.state.node().is_some_and(|home| self.memory_node(*other, home) == Some(place.node))
        });
        let total = others.map(|(_, job, _)| job.spec.memory_bytes).fold(needed, u64::saturating_add);
        (total <= place.limit_bytes).then_some(()).ok_or_else(|| refusal(id, attempt, "waiting for memory"))
    }
}

fn refusal(task: TaskId, attempt: u32, state: &str) -> Refused {
    Refused::Stale { task, attempt, state: state.into() }
}
