//! The reasons why a task cannot start yet, as `homing jobs` shows them.

use cluster::queue::describe_devices;
use machine::units::format_mib;

/// Why a task has to wait.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum WaitReason {
    #[error("its home {0} is not in the cluster")]
    HomeUnknown(String),
    #[error("its home {0} does not answer")]
    HomeUnreachable(String),
    #[error("its home {0} is drained")]
    HomeDrained(String),
    #[error("an exclusive job has its home {0} to itself")]
    HomeIsExclusive(String),
    #[error("it needs a node to itself, and none that it may use is empty")]
    NoEmptyNode,
    #[error("{home} is already the home of {tasks} tasks, which is the limit")]
    HomeAtTaskLimit { home: String, tasks: usize },
    #[error("the disk of its home {0} is full or failing")]
    HomeDiskFailing(String),
    #[error(
        "{} are free at {home}, it needs {}; with --home any it could start at another node",
        format_mib(*free_bytes),
        format_mib(*needed_bytes)
    )]
    HomeLacksMemory { home: String, free_bytes: u64, needed_bytes: u64 },
    #[error("its job's --mem cannot be reserved there: {} are free, it needs {}", format_mib(*free_bytes), format_mib(*needed_bytes))]
    TargetLacksMemory { free_bytes: u64, needed_bytes: u64 },
    #[error("the nodes that have {} free for it have too few free cores", format_mib(*.0))]
    NoCoresBesideMemory(u64),
    #[error("its tasks cannot leave {0}, whose cores are taken; {HOME_ANY_HINT}")]
    CannotLeaveBusyHome(String),
    #[error("tasks that cannot leave {home} need {taken} of its {cores} cores; {HOME_ANY_HINT}")]
    HomeFullOfImmobileTasks { home: String, taken: i64, cores: u32 },
    #[error("all nodes with capacity for the task are busy with tasks that cannot leave them")]
    AllFullOfImmobileTasks,
    #[error("the disks of all nodes with capacity for the task are full or failing")]
    AllDisksFailing,
    #[error("none of the nodes that the task may use is reachable and accepting tasks")]
    NoOpenNode,
    #[error("no reachable node that the task may use has {0} cores")]
    NoNodeWithCores(u32),
    #[error("no reachable node that the task may use has {} free", format_mib(*.0))]
    NoNodeWithMemory(u64),
    #[error("{home} has {} free, it needs {needed}", describe_devices(name, *free))]
    HomeLacksDevices { home: String, name: String, free: u32, needed: u32 },
    #[error("no reachable node that the task may use has {0} free")]
    NoNodeWithDevices(String),
    #[error("it needs {0} free cores on the node that has its devices")]
    NoCoresBesideDevices(u32),
    #[error("{free} of {cores} cores are free, it needs {needed}{others}")]
    TooFewFreeCores { free: i64, cores: u64, needed: i64, others: String },
    #[error("{free} of {cores} cores are free, it needs {needed} on one node{others}")]
    TooFewCoresOnOneNode { free: i64, cores: u64, needed: i64, others: String },
}

const HOME_ANY_HINT: &str = "submit with --home any to use the other nodes";
