//! Tracks node capacity for tasks. This is the only place that chooses a task's home.

use std::cmp::Reverse;

use cluster::queue::{Home, Spec};
use machine::proc::mib;
use transport::NodeId;

mod cores;

pub use cores::{Program, charge_running};

/// A node's resources, as last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Number of CPU cores.
    pub cores: u32,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// Memory in use, in bytes.
    pub memory_used_bytes: u64,
    /// Whether the node is reserved for its owner or accepts no guests.
    pub is_closed: bool,
    /// Whether writing a job record to the node's disk has failed recently.
    pub disk_fails: bool,
}

/// A node's capacity, as seen by the task scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// Node ID.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// Whether the node's agent responds.
    pub answers: bool,
    /// Whether the node is being drained.
    pub is_drained: bool,
    /// Whether the node is reserved for its owner or accepts no guests.
    pub is_closed: bool,
    /// Whether writing a job record has failed recently. No cores are taken for a task that could start only there.
    pub disk_fails: bool,
    /// Whether the node has reported its resources.
    pub is_known: bool,
    /// Number of CPU cores.
    pub cores: u32,
    /// Cores without a task; negative if the node is overcommitted.
    pub cores_free: i64,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// Memory in use, in bytes.
    pub memory_used_bytes: u64,
    /// Memory that the node's tasks have requested, whether or not they use it yet.
    pub memory_promised_bytes: u64,
    /// Number of tasks whose home is this node.
    pub tasks: usize,
    /// Programs whose tasks were found to be unable to migrate from this node.
    pub immobile: Vec<Program>,
    /// Cores reserved by the running tasks of those programs.
    pub immobile_cores: i64,
}

impl Room {
    /// Creates the capacity of a node with all its cores free.
    #[must_use]
    pub fn new(id: NodeId, name: &str, answers: bool, size: Option<Size>) -> Room {
        let size = size.filter(|size| size.cores > 0);
        let Size { cores, memory_bytes, memory_used_bytes, is_closed, disk_fails } = size.unwrap_or_default();
        Room {
            id,
            name: name.to_owned(),
            answers: answers && size.is_some(),
            is_drained: false,
            is_closed,
            disk_fails,
            is_known: size.is_some(),
            cores,
            cores_free: i64::from(cores),
            memory_bytes,
            memory_used_bytes,
            memory_promised_bytes: 0,
            tasks: 0,
            immobile: Vec::new(),
            immobile_cores: 0,
        }
    }

    /// Returns whether the node currently accepts new tasks of this job.
    fn takes(&self, spec: &Spec) -> bool {
        let is_open = !self.is_closed || matches!(&spec.home, Home::Node(name) if *name == self.name);
        is_open && self.keeps(spec)
    }

    /// Returns whether the task would fit on this node if no other task were running.
    fn could_run(&self, spec: &Spec) -> bool {
        self.takes(spec) && self.cores >= spec.cpus
    }

    /// Returns whether tasks of this job that started on the node may stay there.
    fn keeps(&self, spec: &Spec) -> bool {
        self.answers && !self.is_drained && spec.may_be_at(&self.name)
    }

    fn memory_free_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.memory_used_bytes.max(self.memory_promised_bytes))
    }
}

/// Returns the default home of a job: the submitting node, because the job's files are there, unless that node is
/// excluded or too small for the job.
#[must_use]
pub fn usual_home(spec: &Spec, here: &Room) -> Home {
    if spec.may_be_at(&here.name) && lacks(spec, here).is_empty() {
        Home::Node(here.name.clone())
    } else {
        Home::Any
    }
}

/// Chooses the home of a task and reserves the capacity that it needs.
///
/// A task starts at its home and migrates from there, so its cores must be free on one of the nodes that it may use,
/// and its memory at its home. Processes that homing did not start are not charged: they share the cores fairly, and
/// migration spreads the load.
///
/// # Errors
/// Returns the reason why the task has to wait.
pub fn take(spec: &Spec, rooms: &mut [Room]) -> Result<NodeId, String> {
    let home = find(spec, rooms)?;
    cores::charge(home, spec, rooms);
    Ok(home)
}

/// Returns whether a task that cannot be placed is only waiting for cores that other tasks use.
#[must_use]
pub fn waits_for_cores(spec: &Spec, rooms: &[Room]) -> bool {
    home(spec, rooms).is_ok() && rooms.iter().any(|room| room.could_run(spec))
}

/// Holds back the free cores that a waiting task could use. Otherwise later, smaller tasks would take each core as soon
/// as it is free.
pub fn keep(spec: &Spec, rooms: &mut [Room]) {
    let kept = rooms.iter_mut().filter(|room| room.could_run(spec));
    kept.for_each(|room| room.cores_free = room.cores_free.min(0));
}

/// Chooses the home of a task without reserving capacity.
///
/// # Errors
/// Returns the reason why the task has to wait.
pub fn find(spec: &Spec, rooms: &[Room]) -> Result<NodeId, String> {
    let home = home(spec, rooms)?;
    cores::check(spec, rooms)?;
    Ok(home)
}

/// Returns, for each node, why it could never run the task. The result is empty if some node could, or if a node's
/// resources are unknown.
#[must_use]
pub fn obstacles(spec: &Spec, rooms: &[Room]) -> Vec<String> {
    let mut all = Vec::new();
    for room in rooms {
        let reasons = lacks(spec, room);
        if reasons.is_empty() {
            return home_obstacles(spec, rooms);
        }
        all.push(format!("{}: {}", room.name, reasons.join(", ")));
    }
    all
}

fn home(spec: &Spec, rooms: &[Room]) -> Result<NodeId, String> {
    let has_memory = |room: &Room| room.memory_free_bytes() >= spec.memory_bytes;
    match &spec.home {
        Home::Node(name) => {
            let home = rooms.iter().find(|room| room.name == *name);
            let Some(home) = home else { return Err(format!("its home {name} is not in the cluster")) };
            if !home.answers {
                return Err(format!("its home {name} does not answer"));
            }
            if home.is_drained {
                return Err(format!("its home {name} is drained"));
            }
            if home.tasks >= TASKS_MAX {
                return Err(format!("{name} is already the home of {} tasks, which is the limit", home.tasks));
            }
            if home.disk_fails {
                return Err(format!("the disk of its home {name} is full or failing"));
            }
            if !has_memory(home) {
                return Err(format!(
                    "{} are free at {name}, it needs {}; with --home any it could start at another node",
                    mib(home.memory_free_bytes()),
                    mib(spec.memory_bytes)
                ));
            }
            home.check_immobile(spec)?;
            Ok(home.id)
        }
        Home::Any => {
            let allowed = || rooms.iter().filter(|room| room.takes(spec) && room.tasks < TASKS_MAX);
            let large = || allowed().filter(|room| room.cores >= spec.cpus);
            let roomy = || large().filter(|room| has_memory(room));
            // Do not rank by free memory: every node sees different values, and all must choose the same home.
            let best = roomy()
                .filter(|room| !room.disk_fails && room.check_immobile(spec).is_ok())
                .max_by_key(|room| (room.cores_free, Reverse(room.id)));
            best.map(|room| room.id).ok_or_else(|| {
                if roomy().any(|room| !room.disk_fails) {
                    return "all nodes with capacity for the task are busy with tasks that cannot leave them".into();
                }
                if roomy().next().is_some() {
                    return "the disks of all nodes with capacity for the task are full or failing".into();
                }
                if allowed().next().is_none() {
                    return "none of the nodes that the task may use is reachable and accepting tasks".into();
                }
                if large().next().is_none() {
                    return format!("no reachable node that the task may use has {} cores", spec.cpus);
                }
                format!("no reachable node that the task may use has {} free", mib(spec.memory_bytes))
            })
        }
    }
}

/// Checks that the task's home has enough memory, because the task starts there.
fn home_obstacles(spec: &Spec, rooms: &[Room]) -> Vec<String> {
    let Home::Node(name) = &spec.home else { return Vec::new() };
    let home = rooms.iter().find(|room| room.name == *name && room.is_known);
    let small = home.filter(|room| room.memory_bytes < spec.memory_bytes);
    small.map(|room| format!("{name}, its home: {}", memory(spec, room))).into_iter().collect()
}

fn lacks(spec: &Spec, room: &Room) -> Vec<String> {
    let mut reasons = Vec::new();
    if !spec.may_be_at(&room.name) {
        reasons.push("the job excludes this node".to_owned());
    }
    if room.is_known && room.cores < spec.cpus {
        reasons.push(format!("{} cores, it needs {}", room.cores, spec.cpus));
    }
    if room.is_known && room.memory_bytes < spec.memory_bytes {
        reasons.push(memory(spec, room));
    }
    reasons
}

fn memory(spec: &Spec, room: &Room) -> String {
    format!("{} of memory, it needs {}", mib(room.memory_bytes), mib(spec.memory_bytes))
}

/// Maximum number of running tasks with the same home. Without it, tasks that request no cores would be admitted
/// without bound.
const TASKS_MAX: usize = 1000;

#[cfg(test)]
mod tests;
