//! Core accounting for the queue: all cores of a running task are charged to one node, unless no node is that large.
//!
//! The accounting is rebuilt from the running tasks for every decision. It shows that a valid placement exists, not
//! where the balancer has put the processes.

use std::cmp::Reverse;
use std::hash::{DefaultHasher, Hash, Hasher};

use cluster::queue::{JobSpec, ProgramSpec};
use transport::NodeId;

use super::{NodeCapacity, Reach, WaitReason};

/// A hash of a job's command line and working directory, which identifies jobs that run the same program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandHash(u64);

impl CommandHash {
    /// Hashes the command line and working directory of a job.
    #[must_use]
    pub fn from_spec(spec: &JobSpec) -> CommandHash {
        let (ProgramSpec::Command(argv) | ProgramSpec::Lines(argv)) = &spec.program;
        let mut hasher = DefaultHasher::new();
        // Hash only a prefix, because a batch can be long and this runs for each of its tasks.
        (argv.len(), &argv[..argv.len().min(HASHED_ARGS_MAX)], &spec.setting.dir).hash(&mut hasher);
        CommandHash(hasher.finish())
    }
}

impl NodeCapacity {
    /// Returns whether tasks of this job's program are known to be unable to migrate away from this node.
    pub(super) fn cannot_migrate_away(&self, spec: &JobSpec) -> bool {
        spec.needs_devices()
            || spec.is_exclusive()
            || !self.immobile_programs.is_empty()
                && self.immobile_programs.contains(&CommandHash::from_spec(spec))
    }

    /// Refuses a task if tasks that cannot migrate already use up this node's cores. One that cannot migrate and is
    /// larger than this node needs all of them, because it would otherwise never start.
    pub(super) fn check_cores_left_by_immobile(&self, spec: &JobSpec) -> Result<(), WaitReason> {
        let (taken, cores) = (self.immobile_task_cores, self.resources.cores);
        match self.cannot_migrate_away(spec) {
            _ if spec.cpus == 0 => Ok(()),
            true if self.cores_free < i64::from(spec.cpus.min(cores)) => {
                Err(WaitReason::CannotLeaveBusyHome(self.name.clone()))
            }
            false if taken >= i64::from(cores) => {
                Err(WaitReason::HomeFullOfImmobileTasks { home: self.name.clone(), taken, cores })
            }
            _ => Ok(()),
        }
    }
}

/// Returns how many of a task's cores must be on one node: all of them, because it may be one process with threads. A task
/// that is larger than every node must consist of workers that spread.
pub(super) fn cores_together(spec: &JobSpec, nodes: &[NodeCapacity]) -> u32 {
    // A node that has not reported its cores may be large enough.
    let is_large_enough =
        |node: &NodeCapacity| !(1..spec.cpus).contains(&node.resources.cores) && spec.allows_node(&node.name);
    if spec.cpus <= 1 || spec.needs_devices() || nodes.iter().any(is_large_enough) { spec.cpus } else { 1 }
}

/// Checks that one node has enough cores for a task, and that the cluster still has them after subtracting
/// overcommitted cores.
pub(super) fn check_free_cores(
    spec: &JobSpec,
    reach: Reach,
    nodes: &[NodeCapacity],
) -> Result<(), WaitReason> {
    let needed = i64::from(spec.cpus);
    let accepting = || nodes.iter().filter(|node| node.accepts_tasks(spec));
    let allowed = || accepting().filter(|node| reach.includes(node));
    let is_open =
        |node: &NodeCapacity| node.accepts_tasks(spec) || !node.resources.refuses_guests && !node.is_drained;
    let balance = |node: &NodeCapacity| if is_open(node) { node.cores_free } else { node.cores_free.min(0) };
    let in_cluster: i64 = nodes.iter().filter(|node| node.is_reachable).map(balance).sum();
    let free = allowed().map(|node| node.cores_free.max(0)).sum::<i64>().min(in_cluster).max(0);
    let cores: u64 = allowed().map(|node| u64::from(node.resources.cores)).sum();
    let others = || reach.describe_others(accepting());
    if free < needed {
        return Err(WaitReason::TooFewFreeCores { free, cores, needed, others: others() });
    }
    let together = i64::from(cores_together(spec, nodes));
    if needed > 0 && allowed().all(|node| node.cores_free < together) {
        return Err(WaitReason::TooFewCoresOnOneNode { free, cores, needed, others: others() });
    }
    Ok(())
}

/// Subtracts the cores and memory of the running tasks, each given with its home, from the free capacity of `nodes`,
/// which may count only the tasks whose memory is at a guest so far.
pub fn subtract_running_tasks(mut running: Vec<(NodeId, &JobSpec)>, nodes: &mut [NodeCapacity]) {
    // Charge the tasks with the fewest possible nodes first, and large ones before small ones. Those that
    // spread fill the gaps.
    running.sort_by_cached_key(|(home, spec)| {
        let is_immobile = nodes.iter().any(|node| node.id == *home && node.cannot_migrate_away(spec));
        let reach = Reach::new(*home, spec, nodes);
        let together = cores_together(spec, nodes);
        let possible =
            nodes.iter().filter(|node| reach.includes(node) && node.could_run_when_idle(spec, together));
        (!is_immobile, together < spec.cpus, possible.count(), Reverse(spec.cpus))
    });
    let charged: Vec<_> =
        running.iter().map(|(home, spec)| (subtract_task(*home, spec, nodes), *home, *spec)).collect();
    // This greedy packing can fail although a valid one exists. Free cores are then unreliable on the nodes that the
    // unplaced task could use, and transitively on the nodes that tasks charged to those could use.
    let mut is_unreliable = vec![false; nodes.len()];
    loop {
        let previous = is_unreliable.clone();
        for (charge, home, spec) in &charged {
            if matches!(charge, CoresTakenFrom::OvercommittedHome)
                || matches!(charge, CoresTakenFrom::Nodes(all) if all.iter().any(|index| previous[*index]))
            {
                let (reach, together) = (Reach::new(*home, spec, nodes), cores_together(spec, nodes));
                for (flag, node) in is_unreliable.iter_mut().zip(&*nodes) {
                    *flag |= reach.includes(node) && node.could_run_when_idle(spec, together);
                }
            }
        }
        if is_unreliable == previous {
            break;
        }
    }
    for (node, _) in nodes.iter_mut().zip(is_unreliable).filter(|(_, is_unreliable)| *is_unreliable) {
        node.cores_free = node.cores_free.min(0);
    }
}

/// The node from whose free cores the scheduler subtracted those of a task.
pub(super) enum CoresTakenFrom {
    /// The cores count against the nodes with these indices: one, unless the task is larger than any node.
    Nodes(Vec<usize>),
    /// The cores count against the task's home, because no node had enough free cores.
    OvercommittedHome,
    /// No node was chosen for the task's cores, because it needs none or has no choice of node.
    NoNodeChosen,
}

/// Subtracts one task's needs from the free capacity: its memory at its home, and its cores at its home or else at the
/// fullest node that has enough free.
pub(super) fn subtract_task(home: NodeId, spec: &JobSpec, nodes: &mut [NodeCapacity]) -> CoresTakenFrom {
    let needed = i64::from(spec.cpus);
    let Some(home_index) = nodes.iter().position(|node| node.id == home) else {
        return CoresTakenFrom::NoNodeChosen;
    };
    let reach = Reach::new(home, spec, nodes);
    let home = &mut nodes[home_index];
    home.memory.reserved_bytes = home.memory.reserved_bytes.saturating_add(spec.memory_bytes);
    home.tasks += 1;
    home.has_exclusive_task |= spec.is_exclusive();
    home.hold_devices(spec);
    let is_immobile = home.cannot_migrate_away(spec);
    if is_immobile {
        home.immobile_task_cores += needed;
    }
    // A task of an unreachable home uses no cores of the other nodes.
    if needed == 0 || is_immobile || !home.is_reachable {
        home.cores_free -= needed;
        return CoresTakenFrom::NoNodeChosen;
    }
    if cores_together(spec, nodes) < spec.cpus {
        return subtract_spread_task(home_index, spec, reach, nodes);
    }
    let home = &nodes[home_index];
    let at_home = (home.cores_free >= needed).then_some(home_index);
    let preferred = at_home.filter(|_| home.can_run_tasks_locally(spec));
    let others = nodes
        .iter()
        .enumerate()
        .filter(|(_, node)| node.cores_free >= needed && reach.includes(node) && node.accepts_tasks(spec));
    let elsewhere = others.min_by_key(|(_, node)| (node.cores_free, node.id)).map(|(index, _)| index);
    let chosen = preferred.or(elsewhere).or(at_home);
    nodes[chosen.unwrap_or(home_index)].cores_free -= needed;
    chosen.map_or(CoresTakenFrom::OvercommittedHome, |index| CoresTakenFrom::Nodes(vec![index]))
}

/// Subtracts the cores of a task that is larger than any node, first at its home and then at the fullest nodes.
fn subtract_spread_task(
    home: usize,
    spec: &JobSpec,
    reach: Reach,
    nodes: &mut [NodeCapacity],
) -> CoresTakenFrom {
    let is_usable =
        |node: &NodeCapacity| node.cores_free > 0 && reach.includes(node) && node.accepts_tasks(spec);
    let mut usable: Vec<usize> = (0..nodes.len()).filter(|index| is_usable(&nodes[*index])).collect();
    usable.sort_by_key(|index| (*index != home, nodes[*index].cores_free, nodes[*index].id));
    let mut missing = i64::from(spec.cpus);
    usable.retain(|index| {
        let taken = nodes[*index].cores_free.min(missing);
        nodes[*index].cores_free -= taken;
        missing -= taken;
        taken > 0
    });
    nodes[home].cores_free -= missing;
    if missing == 0 { CoresTakenFrom::Nodes(usable) } else { CoresTakenFrom::OvercommittedHome }
}

/// Number of leading arguments of a command line that go into its [`CommandHash`].
const HASHED_ARGS_MAX: usize = 16;
