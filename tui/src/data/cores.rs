//! The cluster's cores. They are *reserved* by the queue's account, and *idle* or *busy* by measurement.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use itertools::Itertools;
use protocol::view::{CoreUsage, NodeState, TaskCounts, View};

use crate::format::format_cores;

/// A share of fewer cores than this is noise, and is not named.
pub(crate) const NOTABLE_CORES: f32 = 0.3;

/// The use of the cores of the nodes that respond.
#[derive(Debug, Default)]
pub(crate) struct Cores {
    /// The use of each node, in the order of the view.
    pub(crate) nodes: Vec<CoreUsage>,
    /// The idle cores of each node; `None` if it does not respond.
    pub(crate) idle: Vec<Option<f32>>,
    /// The users that have processes or tasks, by name.
    pub(crate) users: Vec<UserLoad>,
    pub(crate) total: f32,
    pub(crate) busy: f32,
    /// Cores of the nodes that accept work.
    open: u64,
    /// Those of them that running tasks have reserved; `None` if the agent does not report the queue.
    reserved: Option<u64>,
}

/// One user's part of the cluster.
#[derive(Debug, Default)]
pub(crate) struct UserLoad {
    pub(crate) name: String,
    pub(crate) cores: f32,
    pub(crate) tasks: TaskCounts,
}

impl Cores {
    pub(super) fn new(view: &View) -> Cores {
        let mut cores = Cores::default();
        let usages = view.core_usage();
        let mut users: BTreeMap<&str, UserLoad> = BTreeMap::new();
        let mut reserved_on_closed = 0;
        for (node, usage) in view.nodes.iter().zip(&usages) {
            if node.state == NodeState::Lost || node.cpu_percent.is_none() {
                cores.idle.push(None);
                continue;
            }
            let cpus = node.cpus as f32;
            let idle = (cpus - usage.own - usage.guest - usage.other).max(0.0);
            cores.idle.push(Some(idle));
            cores.total += cpus;
            cores.busy += cpus - idle;
            if node.closed.is_none() {
                cores.open += u64::from(node.cpus);
            } else {
                reserved_on_closed += u64::from(node.requested_cpus.unwrap_or(0).min(node.cpus));
            }
            for (user, used) in &usage.by_user {
                users.entry(user.as_str()).or_default().cores += used;
            }
        }
        for (user, tasks) in view.queue.iter().flat_map(|queue| &queue.users) {
            users.entry(user.as_str()).or_default().tasks = *tasks;
        }
        cores.users =
            users.into_iter().map(|(name, load)| UserLoad { name: name.to_owned(), ..load }).collect();
        cores.reserved = view
            .queue
            .as_ref()
            .map(|queue| queue.total.cores.saturating_sub(reserved_on_closed).min(cores.open));
        cores.nodes = usages;
        cores
    }

    /// Returns a summary such as `jobs reserve 15 of 24 cores: ana 12, bob 3`.
    pub(crate) fn summary(&self) -> String {
        let Some(reserved) = self.reserved else {
            return format!(
                "{} of {} cores idle",
                format_cores(self.total - self.busy),
                format_cores(self.total)
            );
        };
        let holders = self
            .users
            .iter()
            .filter(|user| user.tasks.cores > 0)
            .sorted_by_key(|user| Reverse(user.tasks.cores))
            .map(|user| format!("{} {}", user.name, user.tasks.cores))
            .join(", ");
        let separator = if holders.is_empty() { "" } else { ": " };
        format!("jobs reserve {reserved} of {} cores{separator}{holders}", self.open)
    }
}

/// Returns who keeps a node busy, such as `ana 0.4, unmanaged 2`. Whole numbers could add up to more than the node has.
pub(crate) fn node_holders(usage: &CoreUsage) -> String {
    let users = usage.by_user.iter().map(|(user, cores)| (user.as_str(), *cores));
    users
        .chain([("unmanaged", usage.other)])
        .filter(|(_, cores)| *cores >= NOTABLE_CORES)
        .map(|(name, cores)| format!("{name} {}", format!("{cores:.1}").trim_end_matches(".0")))
        .join(", ")
}
