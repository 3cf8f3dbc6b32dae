//! What the frozen processes of suspended tasks keep at their homes, and what those tasks need to continue.

use cluster::queue::{Home, JobSpec, Queue, Suspension};
use transport::NodeId;

use super::{NodeCapacity, WaitReason, find_home};

/// The facts about a suspended task that decide where it can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SuspendedAt {
    /// The only node that can claim it.
    pub home: NodeId,
    /// Whether its user's load already includes it.
    pub(crate) is_within_caps: bool,
    kept_bytes: u64,
    must_finish: bool,
}

impl SuspendedAt {
    /// Describes a suspended task of a job with this `spec`.
    #[must_use]
    pub fn of(spec: &JobSpec, suspension: &Suspension) -> SuspendedAt {
        let kept_bytes = suspension.kept.reserved_bytes(spec);
        SuspendedAt {
            home: suspension.node,
            is_within_caps: suspension.kept.stays_within_caps(),
            kept_bytes,
            must_finish: suspension.must_finish_before_reboot(),
        }
    }

    /// Returns what the task needs beyond what it has kept. Its devices stay listed, because its cores must be beside them.
    pub(crate) fn remaining_needs(self, spec: &JobSpec) -> JobSpec {
        let mut rest = JobSpec { memory_bytes: spec.memory_bytes - self.kept_bytes, ..spec.clone() };
        rest.resources.values_mut().for_each(|count| *count = 0);
        rest
    }

    /// Checks that the task can continue now. An unsaved one can at a drained home too, because the drain waits for its end.
    pub(super) fn check_home(self, spec: &JobSpec, nodes: &[NodeCapacity]) -> Result<NodeId, WaitReason> {
        let home = nodes.iter().position(|node| node.id == self.home);
        let name = home.map(|index| nodes[index].name.clone()).unwrap_or_default();
        let spec = JobSpec { home: Home::Node(name), ..self.remaining_needs(spec) };
        let Some(drained) = home.filter(|index| self.must_finish && nodes[*index].is_drained) else {
            return find_home(&spec, nodes);
        };
        let mut nodes = nodes.to_vec();
        nodes[drained].is_drained = false;
        find_home(&spec, &nodes)
    }
}

/// Subtracts the memory and the devices of all suspended tasks from their homes.
pub fn subtract_suspended_tasks(queue: &Queue, nodes: &mut [NodeCapacity]) {
    for (_, job, suspension) in queue.suspended_tasks() {
        if let Some(home) = nodes.iter_mut().find(|node| node.id == suspension.node) {
            home.keep(&job.spec, suspension.kept.reserved_bytes(&job.spec));
        }
    }
}

impl NodeCapacity {
    /// Reserves this much memory, and the devices, for a task that is or will be suspended.
    pub(crate) fn keep(&mut self, spec: &JobSpec, bytes: u64) {
        self.memory.reserved_bytes = self.memory.reserved_bytes.saturating_add(bytes);
        self.hold_devices(spec);
    }
}
