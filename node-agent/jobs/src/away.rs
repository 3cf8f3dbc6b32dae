//! Decides what a home does next for a task whose memory is reserved at a guest.
//!
//! Such a task starts as a [gate](crate::program::gate), which migrates to the guest and executes the program there. Its
//! processes stay together, and follow the reservation. Once that has moved home, the task is like any other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster::queue::{GuestReservation, HomeWait, JobSpec, TaskId};
use transport::NodeId;

use crate::capacity::{NodeCapacity, WaitReason, choose_guest};

/// The state of a task that is not migrating.
#[derive(Clone, Debug)]
pub struct AwayTask<'a> {
    /// ID of the task.
    pub id: TaskId,
    /// The description of its job.
    pub spec: &'a JobSpec,
    /// Its reservation.
    pub reservation: GuestReservation,
    /// The guest that hosts its processes, if any.
    pub host: Option<NodeId>,
    /// Whether that host is about to kill them, or another process is blocked until they are home.
    pub is_urgent: bool,
    /// Whether moving its reservation has repeatedly had no effect, as without a quorum.
    pub is_queue_stuck: bool,
    /// Whether its program has yet to start.
    pub is_gate_closed: bool,
    /// Whether it is paused until it may run at home.
    pub needs_home: bool,
    /// The guests to which it has repeatedly failed to migrate.
    pub failed_guests: Vec<NodeId>,
    /// Whether the node that has the reservation does not want the task.
    pub is_evicted: bool,
    /// The memory that it uses.
    pub used_bytes: u64,
    /// The memory of all tasks that are stopped at its home or on their way there.
    pub stopped_bytes: u64,
}

/// An action of a task's home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Migrate the task to the guest that has its reservation.
    Migrate,
    /// Let the program start.
    OpenGate,
    /// Move the reservation to this node.
    MoveMemory(NodeId),
    /// Report whether the task waits for memory at home.
    AwaitHome(Option<HomeWait>),
    /// Bring the task home without a reservation. It is stopped there until it has one.
    Rescue,
}

impl AwayTask<'_> {
    /// Returns the next action. `nodes` returns the capacities with home's first, and is called only if they matter.
    pub fn next_step<'n>(&self, nodes: impl FnOnce() -> &'n [NodeCapacity]) -> Option<Step> {
        let wants_home = self.needs_home || self.needs_other_guest();
        if wants_home && let Some(step) = self.leave_guest(nodes()) {
            return Some(step);
        }
        let is_stopped = self.needs_home && !self.can_migrate();
        let wait = wants_home.then_some(if is_stopped { HomeWait::Stopped } else { HomeWait::AtGuest });
        if wait != self.reservation.home_wait {
            return Some(Step::AwaitHome(wait));
        }
        match self.host == Some(self.reservation.guest) {
            _ if self.is_evicted => None,
            true => self.is_gate_closed.then_some(Step::OpenGate),
            false => self.can_migrate().then_some(Step::Migrate),
        }
    }

    fn leave_guest(&self, nodes: &[NodeCapacity]) -> Option<Step> {
        let home = nodes.first()?;
        let fits = self.used_bytes.saturating_add(self.stopped_bytes) < home.unreserved_bytes();
        let rescue = (self.is_urgent && self.host.is_some() && fits).then_some(Step::Rescue);
        if self.is_queue_stuck && rescue.is_some() {
            return rescue;
        }
        if self.check_return(home).is_ok() {
            return Some(Step::MoveMemory(home.id));
        }
        let guest = (self.needs_other_guest() && self.can_migrate())
            .then(|| choose_guest(home.id, self.spec, &self.failed_guests, nodes));
        guest.flatten().map(|guest| Step::MoveMemory(guest.id)).or(rescue)
    }

    /// Checks that the task fits at home, with the memory that it uses if that exceeds its reservation.
    ///
    /// # Errors
    /// Fails if home lacks the memory.
    pub fn check_return(&self, home: &NodeCapacity) -> Result<(), WaitReason> {
        let others_stopped_bytes = match self.host {
            Some(_) => self.stopped_bytes,
            // Stopped tasks would otherwise wait for each other's memory for ever.
            None if home.memory.reserved_bytes == 0 => 0,
            None => self.stopped_bytes.saturating_sub(self.used_bytes),
        };
        // A task that is here already goes first: the next in line may be waiting for the memory that it holds.
        let in_line =
            home.memory.next_return.filter(|_| !self.can_migrate()).map_or(self.id, |(next, _)| next);
        let free_bytes = home.free_bytes_for_return(Some(in_line)).saturating_sub(others_stopped_bytes);
        self.check_fit(free_bytes)
    }

    /// Checks that the task fits at another guest, in the same way.
    ///
    /// # Errors
    /// Fails if that node lacks the memory.
    pub fn check_hop(&self, guest: &NodeCapacity) -> Result<(), WaitReason> {
        self.check_fit(guest.free_bytes_for_guest())
    }

    fn check_fit(&self, free_bytes: u64) -> Result<(), WaitReason> {
        let needed_bytes = self.spec.memory_bytes.max(self.used_bytes);
        (free_bytes >= needed_bytes)
            .then_some(())
            .ok_or(WaitReason::TargetLacksMemory { free_bytes, needed_bytes })
    }

    fn needs_other_guest(&self) -> bool {
        self.is_evicted || self.failed_guests.contains(&self.reservation.guest)
    }

    /// A program that is at home has been stopped there, and a stopped process cannot leave.
    fn can_migrate(&self) -> bool {
        self.is_gate_closed || self.host.is_some()
    }
}

/// Detects that a paused task waits for the memory of tasks that probably wait for it, such as for a lock that it holds.
#[derive(Debug, Default)]
pub struct DeadlockWatch {
    /// For each task at home, since when it has used almost no CPU time, and its CPU time then.
    idle_since: BTreeMap<TaskId, (Instant, u64)>,
}

impl DeadlockWatch {
    /// Returns whether idle tasks have kept the paused one from its home for [`DEADLOCK_TIMEOUT`]. `tasks` are those of the
    /// same user that have their memory there, each with its reservation and its CPU time in milliseconds.
    pub fn is_deadlocked(
        &mut self,
        now: Instant,
        needed_bytes: u64,
        home: &NodeCapacity,
        tasks: impl Iterator<Item = (TaskId, u64, u64)>,
    ) -> bool {
        let (before, mut idle_bytes) = (std::mem::take(&mut self.idle_since), 0_u64);
        for (task, reserved_bytes, cpu_ms) in tasks {
            let idle =
                before.get(&task).filter(|(_, then_ms)| cpu_ms.saturating_sub(*then_ms) <= IDLE_CPU_MS_MAX);
            let (since, _) = *self.idle_since.entry(task).or_insert(idle.copied().unwrap_or((now, cpu_ms)));
            if now - since >= DEADLOCK_TIMEOUT {
                idle_bytes = idle_bytes.saturating_add(reserved_bytes);
            }
        }
        home.reservable_bytes().checked_sub(needed_bytes).is_some_and(|spare_bytes| idle_bytes > spare_bytes)
    }
}

/// Returns the text by which a task's [mark](machine::away_task) names its attempt.
pub(crate) fn encode_attempt(task: TaskId, attempt: u32) -> String {
    format!("{}.{}.{attempt}", task.job, task.index)
}

/// Parses the text by which a task's mark names its attempt.
#[must_use]
pub fn decode_attempt(text: &str) -> Option<(TaskId, u32)> {
    let (job, rest) = text.split_once('.')?;
    let (index, attempt) = rest.split_once('.')?;
    Some((TaskId { job: job.parse().ok()?, index: index.parse().ok()? }, attempt.parse().ok()?))
}

/// How long a paused task waits for idle tasks of its user.
pub const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The CPU time that a task may use within [`DEADLOCK_TIMEOUT`] and still count as idle. It allows for polling a lock.
const IDLE_CPU_MS_MAX: u64 = 18_000;
