//! Migrates processes away from a node that is running out of memory, regardless of its CPU load.

use super::decision::Cause;
use super::facts::Surroundings;
use super::load::{LOW_MEMORY_FRACTION, NodeLoad};
use super::migration::{Process, Proposal, estimate};
use super::tunables::Tunables;

/// Returns the processes that are considered for freeing memory: those that free enough, smallest first, and then the others,
/// largest first. If none of these fits anywhere, sending smaller ones away would not help.
#[must_use]
pub fn candidates<T>(
    source: &NodeLoad,
    mut processes: Vec<T>,
    mem_mib: impl Fn(&T) -> f64,
    tunables: &Tunables,
) -> Vec<T> {
    let excess_mib = source.mem_used_mib() - LOW_MEMORY_FRACTION * source.mem_total_mib();
    processes.sort_by(|a, b| {
        let (a, b) = (mem_mib(a), mem_mib(b));
        let (size, is_enough) = (a.total_cmp(&b), a >= excess_mib);
        (b >= excess_mib).cmp(&is_enough).then(if is_enough { size } else { size.reverse() })
    });
    processes.truncate(tunables.target_queries_max);
    processes
}

/// Returns the migrations that would free memory, best first: the smallest process that frees enough, or else the
/// largest. Each process is paired with the targets that have capacity for it, best first. At most
/// [`Tunables::target_queries_max`] processes and as many targets per process are returned.
#[must_use]
pub fn rank(here: &Surroundings, processes: &[Process<'_>], tunables: &Tunables) -> Vec<Proposal> {
    let source = &here.load;
    let movable = |process: &&Process<'_>| process.history.may_leave(Cause::Memory, here.now, tunables);
    let leaving =
        candidates(source, processes.iter().filter(movable).collect(), |process| process.mem_mib, tunables);
    // A home or a peer's node may also be in the window; do not list it twice.
    let is_unseen = |node: &&NodeLoad| !here.targets.iter().any(|seen| seen.node == node.node);
    let affine_nodes = here.homes_and_peers.iter().filter(is_unseen);
    let open = |target: &&NodeLoad| target.node != source.node && target.admission.is_open();
    let open: Vec<&NodeLoad> = here.targets.iter().chain(affine_nodes).filter(open).collect();
    let mut proposals = Vec::new();
    for process in leaving {
        let propose = |target: &NodeLoad| {
            let mut estimate = estimate(process, source, target, &here.distance, tunables);
            estimate.threshold_s = f64::NEG_INFINITY;
            Proposal { process: process.id, cause: Cause::Memory, target: *target, estimate }
        };
        let targets = open.iter().copied().filter(|target| {
            process.history.may_go_to(target.node, Cause::Memory, here.now, tunables)
                && has_capacity(target, process.demand, process.mem_mib, tunables)
        });
        let mut options: Vec<Proposal> = targets.map(propose).collect();
        options.sort_by(|a, b| a.estimate.there_s.total_cmp(&b.estimate.there_s));
        proposals.extend(options.into_iter().take(tunables.target_queries_max));
    }
    proposals
}

pub(super) fn has_capacity(target: &NodeLoad, demand: f64, mem_mib: f64, tunables: &Tunables) -> bool {
    let after = target.plus_load(demand, mem_mib);
    after.memory_used_fraction() <= tunables.avoid_memory_fraction
        && after.demand() <= TARGET_DEMAND_PER_CORE_MAX * after.cores()
}

/// Maximum CPU demand per core on a node that takes a process evicted for memory. It exceeds 1 because swapping is
/// worse than waiting for a core.
const TARGET_DEMAND_PER_CORE_MAX: f64 = 2.0;
