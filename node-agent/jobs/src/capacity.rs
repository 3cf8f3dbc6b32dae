//! Tracks node capacity for tasks. This is the only place that chooses a task's home.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cluster::queue::{Home, JobSpec};
use machine::units::format_mib;
use transport::NodeId;

mod cores;
mod devices;
mod memory;
mod reach;
mod suspended;
mod wait_reason;

use cores::cores_together;
pub use cores::{CommandHash, subtract_running_tasks};
pub(crate) use memory::{GuestCharge, choose_guest, subtract_at_guest};
pub use memory::{Place, TaskMemory, find_place, find_task_place};
use reach::Reach;
pub(crate) use reach::cpu_baseline;
pub use suspended::{SuspendedAt, subtract_suspended_tasks};
pub use wait_reason::WaitReason;

/// A node's resources, as last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeResources {
    /// Number of CPU cores.
    pub cores: u32,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// Memory in use, in bytes.
    pub memory_used_bytes: u64,
    /// Whether the node accepts no guest processes, for example because its owner is using it.
    pub refuses_guests: bool,
    /// Whether writing a task record to the node's disk has failed recently. The node is then not chosen as a home.
    pub is_disk_failing: bool,
    /// The [CPU features](migration::cpu::feature_bits) that the node's own programs use.
    pub cpu_features: u128,
    /// The CPU features that the node does not offer to guest processes.
    pub lacking_cpu_features: u128,
    /// Whether the node's self-test has shown that programs cannot leave it.
    pub cannot_send: bool,
    /// Whether the node's self-test has shown that it cannot host programs.
    pub cannot_host: bool,
    /// Whether no process migrates to or from the node automatically.
    pub is_balancing_off: bool,
    /// Memory that the tasks of other homes may reserve on the node, in bytes.
    pub guest_memory_bytes: u64,
}

/// A node's capacity, as seen by the task scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCapacity {
    /// ID of the node.
    pub id: NodeId,
    /// Name of the node, which jobs use to choose or exclude it.
    pub name: String,
    /// Whether the node's agent responds.
    pub is_reachable: bool,
    /// Whether the node runs a version of homing that exchanges no programs with this one.
    pub runs_other_version: bool,
    /// Whether the node is being drained.
    pub is_drained: bool,
    /// The resources that the node last reported; all zero if it has reported none.
    pub resources: NodeResources,
    /// Cores without a task; negative if the node is overcommitted.
    pub cores_free: i64,
    /// The reservations of memory on the node.
    pub memory: TaskMemory,
    /// Number of tasks whose home is this node.
    pub tasks: usize,
    /// Whether one of them has the node to itself.
    pub has_exclusive_task: bool,
    /// Programs whose running tasks have turned out to be unable to migrate away from this node.
    pub immobile_programs: Vec<CommandHash>,
    /// Cores reserved by the running tasks that cannot migrate away from this node.
    pub immobile_task_cores: i64,
    /// Number of the node's devices, by the name of their resource.
    pub devices: BTreeMap<String, u32>,
    /// Number of those devices that tasks hold.
    pub devices_held: BTreeMap<String, u32>,
}

impl NodeCapacity {
    /// Creates the capacity of a node with all its cores free.
    #[must_use]
    pub fn new(id: NodeId, name: &str, is_reachable: bool, resources: Option<NodeResources>) -> NodeCapacity {
        let resources = resources.filter(|resources| resources.cores > 0).unwrap_or_default();
        NodeCapacity {
            id,
            name: name.to_owned(),
            is_reachable: is_reachable && resources.cores > 0,
            runs_other_version: false,
            is_drained: false,
            resources,
            cores_free: i64::from(resources.cores),
            memory: TaskMemory::default(),
            tasks: 0,
            has_exclusive_task: false,
            immobile_programs: Vec::new(),
            immobile_task_cores: 0,
            devices: BTreeMap::new(),
            devices_held: BTreeMap::new(),
        }
    }

    /// Returns whether the node currently accepts new tasks of this job.
    fn accepts_tasks(&self, spec: &JobSpec) -> bool {
        let is_open =
            !self.resources.refuses_guests || matches!(&spec.home, Home::Node(name) if *name == self.name);
        (is_open || self.is_exclusive_node_of(spec))
            && !self.has_exclusive_task
            && self.can_run_tasks_locally(spec)
    }

    fn is_exclusive_node_of(&self, spec: &JobSpec) -> bool {
        spec.options.newer.exclusive_node.as_ref() == Some(&self.name)
    }

    /// Returns whether no task runs here, and none has been counted against the node's cores.
    fn is_empty(&self) -> bool {
        self.tasks == 0 && self.cores_free >= i64::from(self.resources.cores)
    }

    /// Returns whether a task that needs `cores_together` on one node could use this one if it were idle.
    fn could_run_when_idle(&self, spec: &JobSpec, cores_together: u32) -> bool {
        self.accepts_tasks(spec) && self.resources.cores >= cores_together
    }

    /// Returns whether tasks of this job that start on this node may also run here, instead of having to migrate away.
    fn can_run_tasks_locally(&self, spec: &JobSpec) -> bool {
        self.is_reachable && !self.is_drained && spec.allows_node(&self.name)
    }
}

/// Returns the default home of a job: the submitting node, because the job's files are there.
///
/// # Errors
/// Returns why that node is excluded or too small for the job, which then gets any home.
pub fn default_home(spec: &JobSpec, origin: &NodeCapacity, nodes: &[NodeCapacity]) -> Result<Home, String> {
    if spec.is_exclusive() {
        return Ok(Home::Any);
    }
    let reasons = unmet_requirements(spec, cores_together(spec, nodes), origin);
    if reasons.is_empty() { Ok(Home::Node(origin.name.clone())) } else { Err(reasons.join(", ")) }
}

/// Reserves the capacity of a task at the home that [`find_home`] has chosen.
pub(crate) fn reserve_at_home(home: NodeId, spec: &JobSpec, nodes: &mut [NodeCapacity]) {
    cores::subtract_task(home, spec, nodes);
}

/// Returns whether a task that cannot be placed is only waiting for cores that other tasks use.
#[must_use]
pub fn waits_for_cores(spec: &JobSpec, nodes: &[NodeCapacity]) -> bool {
    let reach = choose_home_ignoring_cores(spec, nodes).map(|home| Reach::new(home, spec, nodes));
    reach.is_ok_and(|reach| {
        let together = cores_together(spec, nodes);
        let usable =
            nodes.iter().filter(|node| reach.includes(node) && node.could_run_when_idle(spec, together));
        usable.map(|node| u64::from(node.resources.cores)).sum::<u64>() >= u64::from(spec.cpus.max(1))
    })
}

/// Chooses the home of a task without reserving capacity.
///
/// A task starts at its home and migrates from there, so its cores must be free on the nodes that it can reach,
/// and its memory at its home. Processes that homing did not start are not charged: they share the cores fairly, and
/// migration spreads the load.
///
/// # Errors
/// Returns the reason why the task has to wait.
pub fn find_home(spec: &JobSpec, nodes: &[NodeCapacity]) -> Result<NodeId, WaitReason> {
    let home = choose_home_ignoring_cores(spec, nodes)?;
    cores::check_free_cores(spec, Reach::new(home, spec, nodes), nodes)?;
    Ok(home)
}

/// Returns, for each node, why it could never run the task. The result is empty if some node could, or if a node's
/// resources are unknown.
#[must_use]
pub fn reasons_job_cannot_run(spec: &JobSpec, nodes: &[NodeCapacity]) -> Vec<String> {
    let (mut all, together) = (Vec::new(), cores_together(spec, nodes));
    for node in nodes {
        let reasons = unmet_requirements(spec, together, node);
        if reasons.is_empty() {
            return cluster_shortfall(spec, nodes)
                .or_else(|| home_shortfall(spec, nodes))
                .into_iter()
                .collect();
        }
        all.push(format!("{}: {}", node.name, reasons.join(", ")));
    }
    all.extend(cluster_shortfall(spec, nodes));
    all
}

/// Chooses the home of a task by every criterion except the free cores of the cluster.
fn choose_home_ignoring_cores(spec: &JobSpec, nodes: &[NodeCapacity]) -> Result<NodeId, WaitReason> {
    let Home::Node(name) = &spec.home else { return choose_any_home(spec, nodes) };
    let home = name.clone();
    let Some(node) = nodes.iter().find(|node| node.name == home) else {
        return Err(WaitReason::HomeUnknown(home));
    };
    let (free_bytes, needed_bytes) = (node.memory_free_bytes(), spec.memory_bytes);
    if !node.is_reachable {
        Err(WaitReason::HomeUnreachable(home))
    } else if node.is_drained {
        Err(WaitReason::HomeDrained(home))
    } else if node.has_exclusive_task {
        Err(WaitReason::HomeIsExclusive(home))
    } else if spec.is_exclusive() && !node.is_empty() {
        Err(WaitReason::NoEmptyNode)
    } else if node.tasks >= TASKS_PER_HOME_MAX {
        Err(WaitReason::HomeAtTaskLimit { home, tasks: node.tasks })
    } else if node.resources.is_disk_failing {
        Err(WaitReason::HomeDiskFailing(home))
    } else if free_bytes < needed_bytes {
        Err(WaitReason::HomeLacksMemory { home, free_bytes, needed_bytes })
    } else {
        node.check_free_devices(spec)?;
        if !node.has_cores_beside_devices(spec) {
            return Err(WaitReason::NoCoresBesideDevices(spec.cpus));
        }
        node.check_cores_left_by_immobile(spec).map(|()| node.id)
    }
}

/// Chooses the home of a task that was submitted with `--home any`: the suitable node with the most free cores. The
/// error names the requirement that ruled out the last node.
fn choose_any_home(spec: &JobSpec, nodes: &[NodeCapacity]) -> Result<NodeId, WaitReason> {
    let mut suitable: Vec<&NodeCapacity> = nodes.iter().collect();
    let mut require = |is_met: &dyn Fn(&NodeCapacity) -> bool, reason| {
        suitable.retain(|node| is_met(node));
        if suitable.is_empty() { Err(reason) } else { Ok(()) }
    };
    let needed_bytes = spec.memory_bytes;
    require(&|node| node.accepts_tasks(spec) && node.tasks < TASKS_PER_HOME_MAX, WaitReason::NoOpenNode)?;
    require(&|node| !spec.is_exclusive() || node.is_empty(), WaitReason::NoEmptyNode)?;
    let together = cores_together(spec, nodes);
    require(&|node| node.resources.cores >= together, WaitReason::NoNodeWithCores(spec.cpus))?;
    require(&|node| node.memory_free_bytes() >= needed_bytes, WaitReason::NoNodeWithMemory(needed_bytes))?;
    require(&|node| !node.resources.is_disk_failing, WaitReason::AllDisksFailing)?;
    if spec.needs_devices() {
        let needed: Vec<String> =
            spec.resources.iter().map(|(name, count)| format!("{name}={count}")).collect();
        let no_devices = WaitReason::NoNodeWithDevices(needed.join(", "));
        require(&|node| node.check_free_devices(spec).is_ok(), no_devices)?;
        require(&|node| node.has_cores_beside_devices(spec), WaitReason::NoCoresBesideDevices(spec.cpus))?;
    }
    suitable.retain(|node| node.check_cores_left_by_immobile(spec).is_ok());
    // Do not rank by free memory: every node sees different values, and all must choose the same home.
    let is_preferred =
        |node: &NodeCapacity| node.is_exclusive_node_of(spec) != spec.options.newer.prefers_other_node;
    let best = suitable.iter().max_by_key(|node| (is_preferred(node), node.cores_free, Reverse(node.id)));
    best.map(|node| node.id).ok_or(WaitReason::AllFullOfImmobileTasks)
}

/// Returns a message if the nodes that the job may use have too few cores together.
fn cluster_shortfall(spec: &JobSpec, nodes: &[NodeCapacity]) -> Option<String> {
    let allowed = nodes.iter().filter(|node| spec.allows_node(&node.name));
    let known_cores = |node: &NodeCapacity| Some(u64::from(node.resources.cores)).filter(|cores| *cores > 0);
    let (cores, needed) = (allowed.map(known_cores).sum::<Option<u64>>()?, spec.cpus);
    (cores < needed.into()).then(|| format!("all nodes together: {cores} cores, it needs {needed}"))
}

/// Returns a message if the home that the job names has too little memory or too few devices.
fn home_shortfall(spec: &JobSpec, nodes: &[NodeCapacity]) -> Option<String> {
    let Home::Node(name) = &spec.home else { return None };
    let home = nodes.iter().find(|node| node.name == *name)?;
    let shortfall = memory_shortfall(spec, home).or_else(|| home.device_shortfalls(spec).pop())?;
    Some(format!("{name}, its home: {shortfall}"))
}

/// Returns the reasons why `node` could not run a task of the job even if it were idle.
fn unmet_requirements(spec: &JobSpec, cores_together: u32, node: &NodeCapacity) -> Vec<String> {
    let excluded = (!spec.allows_node(&node.name)).then(|| "the job excludes this node".to_owned());
    let cores = node.resources.cores;
    let too_few =
        (cores > 0 && cores < cores_together).then(|| format!("{cores} cores, it needs {}", spec.cpus));
    let reasons = [excluded, too_few, memory_shortfall(spec, node)].into_iter().flatten();
    reasons.chain(node.device_shortfalls(spec)).collect()
}

/// Returns a message if `node` has reported its resources and has less memory in total than one task needs.
fn memory_shortfall(spec: &JobSpec, node: &NodeCapacity) -> Option<String> {
    let NodeResources { cores, memory_bytes, .. } = node.resources;
    (cores > 0 && memory_bytes < spec.memory_bytes).then(|| {
        format!("{} of memory, it needs {}", format_mib(memory_bytes), format_mib(spec.memory_bytes))
    })
}

/// Maximum number of running tasks with the same home. Without it, tasks that request no cores would be admitted
/// without bound.
pub(crate) const TASKS_PER_HOME_MAX: usize = 1000;

#[cfg(test)]
mod tests;
