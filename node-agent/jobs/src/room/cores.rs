//! Core accounting for the queue: all cores of a running task are charged to one node.
//!
//! The accounting is rebuilt from the running tasks for every decision. It shows that a valid placement exists, not
//! where the balancer has put the processes.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};

use cluster::queue::{ProgramSpec, Spec};
use transport::NodeId;

use super::Room;

/// Identifies the jobs that have the same command line and working directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Program(u64);

impl Program {
    /// Computes the program key of a job.
    #[must_use]
    pub fn of(spec: &Spec) -> Program {
        let (ProgramSpec::Command(words) | ProgramSpec::Lines(words)) = &spec.program;
        let mut hasher = DefaultHasher::new();
        // Hash only a prefix, because a batch can be long and this runs for each of its tasks.
        (words.len(), &words[..words.len().min(WORDS_HASHED)], &spec.setting.dir).hash(&mut hasher);
        Program(hasher.finish())
    }
}

impl Room {
    fn holds(&self, spec: &Spec) -> bool {
        !self.immobile.is_empty() && self.immobile.contains(&Program::of(spec))
    }

    /// Refuses a task if tasks that cannot migrate already use up this node's cores.
    pub(super) fn check_immobile(&self, spec: &Spec) -> Result<(), String> {
        let (name, advice) = (&self.name, "submit with --home any to use the other nodes");
        match self.holds(spec) {
            _ if spec.cpus == 0 => Ok(()),
            true if self.cores_free < i64::from(spec.cpus) => {
                Err(format!("its tasks cannot leave {name}, whose cores are taken; {advice}"))
            }
            false if self.immobile_cores >= i64::from(self.cores) => Err(format!(
                "tasks that cannot leave {name} need {} of its {} cores; {advice}",
                self.immobile_cores, self.cores
            )),
            _ => Ok(()),
        }
    }
}

/// Checks that one node has enough cores for a task, and that the cluster still has them after subtracting
/// overcommitted cores.
pub(super) fn check(spec: &Spec, rooms: &[Room]) -> Result<(), String> {
    let needed = i64::from(spec.cpus);
    let allowed = || rooms.iter().filter(|room| room.takes(spec));
    let balance = |room: &Room| match room.takes(spec) || !room.is_closed && !room.is_drained {
        true => room.cores_free,
        false => room.cores_free.min(0),
    };
    let in_cluster: i64 = rooms.iter().filter(|room| room.answers).map(balance).sum();
    let free = allowed().map(|room| room.cores_free.max(0)).sum::<i64>().min(in_cluster).max(0);
    let cores: u64 = allowed().map(|room| u64::from(room.cores)).sum();
    if free < needed {
        return Err(format!("{free} of {cores} cores are free, it needs {needed}"));
    }
    if needed > 0 && allowed().all(|room| room.cores_free < needed) {
        return Err(format!("{free} of {cores} cores are free, it needs {needed} on one node"));
    }
    Ok(())
}

/// Charges the running tasks, each given with its home, to nodes that have no charges yet.
pub fn charge_running(mut running: Vec<(NodeId, &Spec)>, rooms: &mut [Room]) {
    // Charge the tasks with the fewest possible nodes first, and large ones before small ones.
    running.sort_by_cached_key(|(home, spec)| {
        let is_immobile = rooms.iter().any(|room| room.id == *home && room.holds(spec));
        (!is_immobile, rooms.iter().filter(|room| room.could_run(spec)).count(), Reverse(spec.cpus))
    });
    let charged: Vec<_> = running.iter().map(|(home, spec)| (charge(*home, spec, rooms), *spec)).collect();
    // This greedy packing can fail although a valid one exists. Free cores are then unreliable on the nodes that the
    // unplaced task could use, and transitively on the nodes that tasks charged to those could use.
    let mut is_unreliable = vec![false; rooms.len()];
    loop {
        let known = is_unreliable.clone();
        for (charge, spec) in &charged {
            if matches!(charge, Charge::Overflow) || matches!(charge, Charge::At(index) if known[*index]) {
                is_unreliable.iter_mut().zip(&*rooms).for_each(|(flag, room)| *flag |= room.could_run(spec));
            }
        }
        if is_unreliable == known {
            break;
        }
    }
    for (room, _) in rooms.iter_mut().zip(is_unreliable).filter(|(_, is_unreliable)| *is_unreliable) {
        room.cores_free = room.cores_free.min(0);
    }
}

/// Where the cores of a task were charged.
pub(super) enum Charge {
    /// Charged to the node with this index, which had enough free cores.
    At(usize),
    /// Charged to the task's home, because no node had enough free cores.
    Overflow,
    /// The task needs no cores or has no choice of node.
    Fixed,
}

/// Charges one task: memory to its home, and cores to its home or else to the fullest node that has them.
pub(super) fn charge(home: NodeId, spec: &Spec, rooms: &mut [Room]) -> Charge {
    let needed = i64::from(spec.cpus);
    let Some(at_home) = rooms.iter().position(|room| room.id == home) else { return Charge::Fixed };
    let home = &mut rooms[at_home];
    home.memory_promised_bytes = home.memory_promised_bytes.saturating_add(spec.memory_bytes);
    home.tasks += 1;
    let is_immobile = home.holds(spec);
    if is_immobile {
        home.immobile_cores += needed;
    }
    // What runs at a home that does not answer takes nothing from the others.
    if needed == 0 || is_immobile || !home.answers {
        home.cores_free -= needed;
        return Charge::Fixed;
    }
    let (home_keeps, home_fits) = (home.keeps(spec), home.cores_free >= needed);
    let others = rooms.iter().enumerate().filter(|(_, room)| room.takes(spec) && room.cores_free >= needed);
    let elsewhere = others.min_by_key(|(_, room)| (room.cores_free, room.id)).map(|(index, _)| index);
    let chosen =
        if home_keeps && home_fits { Some(at_home) } else { elsewhere.or(home_fits.then_some(at_home)) };
    rooms[chosen.unwrap_or(at_home)].cores_free -= needed;
    chosen.map_or(Charge::Overflow, Charge::At)
}

const WORDS_HASHED: usize = 16;
