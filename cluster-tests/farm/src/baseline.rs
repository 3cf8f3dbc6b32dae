//! Cost functions of other schedulers as published, adapted to heterogeneous multi-core nodes.

use policy::balance::NodeLoad;

use super::world::World;

/// A function for the cost of running a job on a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CostModel {
    /// Jobs per core, divided by the node's speed.
    Load,
    /// Opportunity cost: `N^(load/L) + N^(memory used)`, where N is the number of nodes and L the smallest power of two
    /// that no load exceeds. The cost of a job is the amount by which it increases this.
    Opportunity {
        /// N, the number of nodes.
        nodes: f64,
        /// L, the load scale.
        scale: f64,
    },
}

impl CostModel {
    /// Returns the opportunity cost model for the cluster's current state.
    pub(super) fn opportunity(world: &World<'_>) -> CostModel {
        let loads = world.machines.iter().map(|machine| normalized_load(&machine.measured_load()));
        let scale = loads.fold(1.0, f64::max).log2().ceil().exp2();
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let nodes = world.machines.len() as f64;
        CostModel::Opportunity { nodes, scale }
    }

    /// Returns the cost of adding a job with `mem_mib` of memory to `node`.
    #[must_use]
    pub fn cost(self, node: &NodeLoad, mem_mib: f64) -> f64 {
        let after = node.plus_load(1.0, mem_mib);
        match self {
            CostModel::Load => normalized_load(&after),
            CostModel::Opportunity { nodes, scale } => {
                let total = |node: &NodeLoad| {
                    nodes.powf(normalized_load(node) / scale) + nodes.powf(node.memory_used_fraction())
                };
                total(&after) - total(node)
            }
        }
    }
}

/// Returns whether a target accepts a job that actually costs `actual` there, when its home estimated `claimed`.
#[must_use]
pub fn acceptable(actual: f64, claimed: f64, home_cost: f64) -> bool {
    actual <= 0.97 * home_cost || actual <= 1.2 * claimed
}

/// Returns whether a process of this age should migrate by the rule of Harchol-Balter and Downey: it is expected to
/// live as long again, and must gain more in that time than the migration costs. Queue lengths are jobs per core.
#[must_use]
pub fn old_enough(age_s: f64, cost_s: f64, source: &NodeLoad, target: &NodeLoad) -> bool {
    let queue_length = |node: &NodeLoad| (node.demand() / node.cores()).max(1.0) / node.speed();
    let gain = queue_length(source) - queue_length(&target.plus_load(1.0, 0.0));
    gain > 0.0 && age_s > cost_s / gain
}

/// Returns the jobs per core, normalized to speed 1.
fn normalized_load(node: &NodeLoad) -> f64 {
    node.demand() / (node.cores() * node.speed())
}
