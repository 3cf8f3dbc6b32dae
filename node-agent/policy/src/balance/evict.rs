//! Evicts all processes from a node, for a drain or for the machine's owner.
//!
//! ```text
//!   [open] ──begin──▶ [leaving] ──no body left──▶ [empty]
//!                       │    ▲
//!             4 at a time    └── a move failed: tried again, home in the end
//! ```

use std::collections::BTreeSet;

use super::affinity::Affinity;
use super::distance::RttEstimates;
use super::load::{NodeLoad, NodeNumber};
use super::tunables::Tunables;

/// A body that must leave the node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Evictee<'a> {
    /// Caller-assigned ID of the body.
    pub id: u64,
    /// CPU demand, in cores.
    pub demand: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// The body's home and communication peers.
    pub affinity: Affinity<'a>,
}

/// The progress of migrating all processes away from a node that is drained or needed by its owner.
#[derive(Clone, Debug)]
pub struct Eviction {
    node: NodeNumber,
    migrating_ids: Vec<u64>,
    /// Bodies whose last migration failed, and which are sent straight home next.
    ids_to_send_home: BTreeSet<u64>,
}

impl Eviction {
    /// Starts evicting `node`. The caller must have closed the node to new processes and announced that.
    #[must_use]
    pub fn new(node: NodeNumber) -> Eviction {
        Eviction { node, migrating_ids: Vec::new(), ids_to_send_home: BTreeSet::new() }
    }

    /// Returns the IDs of the bodies that are currently migrating.
    #[must_use]
    pub fn migrating_ids(&self) -> &[u64] {
        &self.migrating_ids
    }

    /// Records that the body with this ID has left the node.
    pub fn record_departure(&mut self, number: u64) {
        self.migrating_ids.retain(|id| *id != number);
    }

    /// Records that the migration of the body with this ID failed.
    pub fn record_failure(&mut self, number: u64) {
        self.migrating_ids.retain(|id| *id != number);
        // If the migration home failed too, try the other nodes again.
        if !self.ids_to_send_home.remove(&number) && self.ids_to_send_home.len() < TRACKED_BODIES_MAX {
            self.ids_to_send_home.insert(number);
        }
    }

    /// Returns the ID and the target of each body that migrates now. `bodies` are those that must leave this node,
    /// and `nodes` are the loads of the other nodes, including the bodies' homes.
    pub fn start_migrations(
        &mut self,
        bodies: &[Evictee<'_>],
        nodes: &[NodeLoad],
        distance: &RttEstimates,
        tunables: &Tunables,
    ) -> Vec<(u64, NodeNumber)> {
        let mut moves = Vec::new();
        let mut waiting: Vec<_> =
            bodies.iter().filter(|body| !self.migrating_ids.contains(&body.id)).collect();
        waiting.sort_by(|a, b| a.mem_mib.total_cmp(&b.mem_mib).then(a.id.cmp(&b.id)));
        // Add each body sent in this step to its target's load.
        let mut nodes = nodes.to_vec();
        for body in waiting {
            if self.migrating_ids.len() >= CONCURRENT_EVICTIONS_MAX {
                break;
            }
            if let Some(index) = self.choose_target(body, &nodes, distance, tunables) {
                nodes[index] = nodes[index].plus_load(body.demand, body.mem_mib);
                self.migrating_ids.push(body.id);
                moves.push((body.id, nodes[index].node));
            }
        }
        moves
    }

    /// Returns the index of the fastest node with capacity for `body`, or else of its home, which always accepts its
    /// own processes.
    fn choose_target(
        &self,
        body: &Evictee<'_>,
        nodes: &[NodeLoad],
        distance: &RttEstimates,
        tunables: &Tunables,
    ) -> Option<usize> {
        let home = nodes.iter().position(|node| node.node == body.affinity.home && node.node != self.node);
        if self.ids_to_send_home.contains(&body.id) && home.is_some() {
            return home;
        }
        let seconds = |node: &NodeLoad| {
            let after = node.plus_load(body.demand, body.mem_mib);
            after.slowdown() * body.affinity.network_slowdown_at(node.node, distance)
        };
        let fits = |node: &NodeLoad| {
            let share = node.memory_used_fraction_with(body.mem_mib);
            node.node != self.node && node.admission.is_open() && share <= tunables.memory_admit_max
        };
        let best = nodes.iter().enumerate().filter(|(_, node)| fits(node));
        best.min_by(|a, b| seconds(a.1).total_cmp(&seconds(b.1))).map(|(index, _)| index).or(home)
    }
}

/// Maximum number of bodies that migrate concurrently.
pub const CONCURRENT_EVICTIONS_MAX: usize = 4;

/// Maximum number of bodies tracked, which is as many as a node can hold.
const TRACKED_BODIES_MAX: usize = 1024;
