//! The parts of a view that describe the caller and the cluster as a whole.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use transport::wire::added;

use super::{NodeState, Process, View};

/// The user for whom a view was built. The rights only decide what the dashboard offers: agents check every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Viewer {
    /// User ID.
    pub uid: u32,
    /// User name, or the numeric UID if there is no name.
    pub user: String,
    /// Whether the user is in the group `homing` on the view's node.
    pub is_in_homing_group: bool,
}

impl Viewer {
    /// Returns whether the viewer may drain any node, and block the view's own node.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Returns whether the viewer may signal the processes of `owner`, and control their jobs and read their logs.
    #[must_use]
    pub fn may_control(&self, owner: &str) -> bool {
        self.is_root() || self.owns(owner)
    }

    /// Returns whether the viewer may move and pin the processes of `owner`, and ask why they do not move.
    #[must_use]
    pub fn may_migrate(&self, owner: &str) -> bool {
        self.may_control(owner) || (self.is_in_homing_group && owner != "root")
    }

    /// Returns whether `owner` is the viewer. A node that has no name for a user reports the number.
    #[must_use]
    pub fn owns(&self, owner: &str) -> bool {
        owner == self.user || owner.parse() == Ok(self.uid)
    }
}

/// The number of tasks in the queue, according to the view's node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSummary {
    /// Whether jobs can be submitted and started: enough Raft servers for a quorum respond, and this node has caught up.
    pub is_available: bool,
    /// The tasks of all users.
    pub total: TaskCounts,
    /// The tasks of each user who has some, by user name.
    pub users: BTreeMap<String, TaskCounts>,
}

/// Numbers of tasks by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCounts {
    /// Tasks that are starting or running.
    pub running: u64,
    /// Tasks that are waiting or held.
    pub waiting: u64,
    /// Tasks that ended without status 0, in jobs that are unfinished or have finished within [`RECENT_JOBS_MS`].
    /// Cancelled jobs are not counted.
    pub failed: u64,
    /// Cores that the running tasks have requested.
    pub cores: u64,
    /// How many of the waiting tasks are held.
    #[serde(default, with = "added")]
    pub held: u64,
}

/// How long a finished job counts as recent: one hour.
pub const RECENT_JOBS_MS: u64 = 3_600_000;

/// How many Raft servers respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerCount {
    /// Servers that are not lost.
    pub up: usize,
    /// All servers; 0 if the agent does not report them.
    pub total: usize,
}

/// The CPU usage of one node, split by its source. All figures are in cores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CoreUsage {
    /// Managed processes whose home is this node.
    pub own: f32,
    /// Guest processes.
    pub guest: f32,
    /// Everything that homing does not manage.
    pub other: f32,
    /// The managed processes by user name, busiest user first.
    pub by_user: Vec<(String, f32)>,
}

impl View {
    /// Counts the Raft servers.
    #[must_use]
    pub fn servers(&self) -> ServerCount {
        let servers = || self.nodes.iter().filter(|node| node.server == Some(true));
        ServerCount {
            up: servers().filter(|node| node.state != NodeState::Lost).count(),
            total: servers().count(),
        }
    }

    /// Returns the CPU usage of each node, in the order of `nodes`. It takes one pass over the processes.
    #[must_use]
    pub fn core_usage(&self) -> Vec<CoreUsage> {
        let mut by_node: HashMap<&str, CoreUsage> = HashMap::new();
        for Process { home, at, user, cpu_percent, .. } in &self.processes {
            let Some(cores) = cpu_percent.filter(|percent| *percent > 0.0).map(|percent| percent / 100.0)
            else {
                continue;
            };
            let usage = by_node.entry(at.as_str()).or_default();
            *(if at == home { &mut usage.own } else { &mut usage.guest }) += cores;
            match usage.by_user.iter_mut().find(|(name, _)| name == user) {
                Some((_, sum)) => *sum += cores,
                None => usage.by_user.push((user.clone(), cores)),
            }
        }
        let usages = self.nodes.iter().map(|node| {
            let mut usage = by_node.remove(node.name.as_str()).unwrap_or_default();
            let busy = node.cpu_percent.unwrap_or(0.0) / 100.0 * node.cpus as f32;
            usage.other = (busy - usage.own - usage.guest).max(0.0);
            usage.by_user.sort_by(|(a, a_cores), (b, b_cores)| b_cores.total_cmp(a_cores).then(a.cmp(b)));
            usage
        });
        usages.collect()
    }
}
