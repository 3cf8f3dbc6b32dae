//! The resource usage of tasks and of guest families.

use cluster::queue::TaskId;
use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};
use transport::ProcessId;
use transport::wire::added;

use crate::view::GuestSilence;

/// The resource usage that a node reports for the accounting of jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// Usage of the tasks whose home is the sender and that still have processes.
    pub tasks: Vec<TaskUsage>,
    /// The jobs whose tasks cannot migrate away from the reporting node: each job's number, and the reason.
    pub immobile: Vec<(u64, String)>,
    /// Usage of the families whose home receives this report, and that run on the reporting node or did until recently.
    pub guest_usage: Vec<GuestUsage>,
}

/// Resource usage of a task, summed over its process tree on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUsage {
    /// ID of the task.
    pub task: TaskId,
    /// Attempt number.
    pub attempt: u32,
    /// Whether the task's main process has exited, so that only leftover processes remain.
    pub is_over: bool,
    /// Number of processes.
    pub processes: u32,
    /// CPU time, including that of processes that have exited.
    pub cpu_ms: u64,
    /// Memory in use, with shared pages counted once; `None` until all of the processes have been measured.
    pub memory_bytes: Option<u64>,
    /// Nodes on which the task's processes run, busiest first.
    pub nodes: Vec<NodeNumber>,
    /// A guest of the task that does not answer.
    #[serde(default, with = "added")]
    pub silent_guest: Option<(GuestSilence, NodeNumber)>,
    /// Number of cores that the task has kept busy during the last few seconds.
    #[serde(default, with = "added")]
    pub busy_cores: u32,
}

/// Resource usage of one family during one stay on a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestUsage {
    /// The family's first process.
    pub family: ProcessId,
    /// PID of the guest warden, which distinguishes this stay of the family on the guest from earlier ones.
    pub warden: u32,
    /// CPU time since the family arrived.
    pub cpu_ms: u64,
    /// Memory that the family uses on the guest; `None` until it has been measured, and once the family has left or
    /// exited.
    pub memory_bytes: Option<u64>,
}
