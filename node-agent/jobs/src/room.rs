//! Where there is room for a task. The one place that chooses its home.

use std::cmp::Reverse;

use cluster::queue::{Home, Spec};
use machine::proc::mib;
use transport::NodeId;

mod cores;

pub use cores::{Program, charge_running};

/// What a node has, as it was told last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Its processors.
    pub cores: u32,
    /// Its memory.
    pub memory_bytes: u64,
    /// What is in use of that.
    pub memory_used_bytes: u64,
    /// It is its owner's alone, or lets no guests in.
    pub is_closed: bool,
    /// Its disk has lately refused a record.
    pub disk_fails: bool,
}

/// A node as whoever places tasks sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// Which node.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its agent is heard.
    pub answers: bool,
    /// It is to be emptied.
    pub is_drained: bool,
    /// It is its owner's alone, or lets no guests in.
    pub is_closed: bool,
    /// Its disk has lately refused a record: nobody takes a core for who could only begin there.
    pub disk_fails: bool,
    /// It has been heard of: what it has is known.
    pub is_known: bool,
    /// Its processors.
    pub cores: u32,
    /// Cores without a task; below zero if there are more tasks than cores.
    pub cores_free: i64,
    /// Its memory.
    pub memory_bytes: u64,
    /// What is in use of that.
    pub memory_used_bytes: u64,
    /// What its tasks have asked for, whether they use it by now or not.
    pub memory_promised_bytes: u64,
    /// Tasks whose home it is.
    pub tasks: usize,
    /// Programs whose tasks were seen to be unable to leave this node.
    pub immobile: Vec<Program>,
    /// Cores reserved by the running tasks of those programs.
    pub immobile_cores: i64,
}

impl Room {
    /// A node with all its cores free.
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

    /// Whether tasks of this kind may come now.
    fn takes(&self, spec: &Spec) -> bool {
        let is_open = !self.is_closed || matches!(&spec.home, Home::Node(name) if *name == self.name);
        is_open && self.keeps(spec)
    }

    /// Returns whether the task would fit here if no other ran.
    fn could_run(&self, spec: &Spec) -> bool {
        self.takes(spec) && self.cores >= spec.cpus
    }

    /// Whether those that have begun here may stay.
    fn keeps(&self, spec: &Spec) -> bool {
        self.answers && !self.is_drained && spec.may_be_at(&self.name)
    }

    fn memory_free_bytes(&self) -> u64 {
        self.memory_bytes.saturating_sub(self.memory_used_bytes.max(self.memory_promised_bytes))
    }
}

/// The home of a job whose user names none: where it was submitted, for its files are there, unless it must not be there
/// or could never have its memory there.
#[must_use]
pub fn usual_home(spec: &Spec, here: &Room) -> Home {
    if spec.may_be_at(&here.name) && lacks(spec, here).is_empty() {
        Home::Node(here.name.clone())
    } else {
        Home::Any
    }
}

/// Chooses the home of a task and takes the room that it needs, or says why it has to wait.
///
/// A task starts at its home and migrates from there, so its cores must be free on one of the nodes where it may be, and its
/// memory at its home. Work that homing did not start takes no core here: it shares them fairly, and moves spread the load.
///
/// # Errors
/// What it waits for.
pub fn take(spec: &Spec, rooms: &mut [Room]) -> Result<NodeId, String> {
    let home = find(spec, rooms)?;
    cores::charge(home, spec, rooms);
    Ok(home)
}

/// Whether a task that finds no room lacks nothing but cores that others have.
#[must_use]
pub fn waits_for_cores(spec: &Spec, rooms: &[Room]) -> bool {
    home(spec, rooms).is_ok() && rooms.iter().any(|room| room.could_run(spec))
}

/// Keeps the cores where a task may be for it: those who come after it and need fewer would have each as soon as it is free.
pub fn keep(spec: &Spec, rooms: &mut [Room]) {
    let kept = rooms.iter_mut().filter(|room| room.could_run(spec));
    kept.for_each(|room| room.cores_free = room.cores_free.min(0));
}

/// The same without taking the room.
///
/// # Errors
/// What it waits for.
pub fn find(spec: &Spec, rooms: &[Room]) -> Result<NodeId, String> {
    let home = home(spec, rooms)?;
    cores::check(spec, rooms)?;
    Ok(home)
}

/// Why no node could ever run a task: one reason each. Empty if one could, or if there is one of which nothing is known.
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
                return Err(format!("{name} is the home of {} tasks and takes no more", home.tasks));
            }
            if home.disk_fails {
                return Err(format!("the disk of its home {name} is full or fails"));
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
            // Free memory is no measure here: every node has another view of it, and each must find the same home.
            let best = roomy()
                .filter(|room| !room.disk_fails && room.check_immobile(spec).is_ok())
                .max_by_key(|room| (room.cores_free, Reverse(room.id)));
            best.map(|room| room.id).ok_or_else(|| {
                if roomy().any(|room| !room.disk_fails) {
                    return "all nodes with room for it are busy with tasks that cannot leave them".into();
                }
                if roomy().next().is_some() {
                    return "the disks of all nodes with room for it are full or fail".into();
                }
                if allowed().next().is_none() {
                    return "no node that it may use answers and takes it now".into();
                }
                if large().next().is_none() {
                    return format!("no node that answers and that it may use has {} cores", spec.cpus);
                }
                format!("no node that answers and that it may use has {} free", mib(spec.memory_bytes))
            })
        }
    }
}

/// It begins at its home, so that must have the memory.
fn home_obstacles(spec: &Spec, rooms: &[Room]) -> Vec<String> {
    let Home::Node(name) = &spec.home else { return Vec::new() };
    let home = rooms.iter().find(|room| room.name == *name && room.is_known);
    let small = home.filter(|room| room.memory_bytes < spec.memory_bytes);
    small.map(|room| format!("{name}, its home: {}", memory(spec, room))).into_iter().collect()
}

fn lacks(spec: &Spec, room: &Room) -> Vec<String> {
    let mut reasons = Vec::new();
    if !spec.may_be_at(&room.name) {
        reasons.push("it must not be there".to_owned());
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

/// Tasks that one node is the home of at once: those that ask for no core find room without an end.
const TASKS_MAX: usize = 1000;

#[cfg(test)]
mod tests;
