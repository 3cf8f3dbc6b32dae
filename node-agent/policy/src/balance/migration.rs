//! Decides which running process is worth migrating, and to which node.
//!
//! A process's remaining lifetime is unknown, but half of the processes that have used t CPU-seconds use at least t
//! more. The benefit of a migration is the time that the target saves on that much work, minus the freeze, minus a
//! penalty for the target's last free cores, plus the net effect on the other processes of both nodes.

use std::collections::BTreeSet;

use super::affinity::Affinity;
use super::decision::{Cause, Estimate};
use super::distance::RttEstimates;
use super::facts::Surroundings;
use super::load::{NodeLoad, NodeNumber};
use super::migration_history::MigrationHistory;
use super::tunables::Tunables;

/// A process on this node that is a candidate for migration.
#[derive(Clone, Copy, Debug)]
pub struct Process<'a> {
    /// Caller-assigned ID of the process.
    pub id: u64,
    /// CPU demand, in cores.
    pub demand: f64,
    /// CPU-seconds that the process has used so far, scaled to a CPU of speed 1.
    pub cpu_age_s: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// Rate at which the process dirties memory, in MiB/s.
    pub dirty_mib_s: f64,
    /// The process's home and communication peers.
    pub affinity: Affinity<'a>,
    /// The process's recent migrations.
    pub history: &'a MigrationHistory,
    /// Whether the rest of the source's load [does not count](super::contention) for this process.
    pub has_node_to_itself: bool,
}

/// A candidate migration, which the target still has to accept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Proposal {
    /// Caller-assigned ID of the process.
    pub process: u64,
    /// Reason for the migration.
    pub cause: Cause,
    /// Load of the target, as known to this node.
    pub target: NodeLoad,
    /// Estimated benefit and cost.
    pub estimate: Estimate,
}

/// Estimates the benefit and cost of migrating `process` from `source`, whose load includes it, to `target`, whose load
/// does not.
#[must_use]
pub fn estimate(
    process: &Process<'_>,
    source: &NodeLoad,
    target: &NodeLoad,
    distance: &RttEstimates,
    tunables: &Tunables,
) -> Estimate {
    let Process { demand, mem_mib, dirty_mib_s, ref affinity, .. } = *process;
    let ignored_demand = if process.has_node_to_itself { (source.demand() - demand).max(0.0) } else { 0.0 };
    let source = &source.plus_load(-ignored_demand, 0.0);
    let remaining_s = predict_remaining_cpu_s(process.cpu_age_s);
    let after = target.plus_load(demand, mem_mib);
    let here_s = remaining_s * source.slowdown() * affinity.network_slowdown_at(source.node, distance);
    let there_s = remaining_s * after.slowdown() * affinity.network_slowdown_at(target.node, distance);
    let relief = source.time_gained_by_departure(demand, mem_mib);
    let delay = target.delay_caused_by_arrival(demand, mem_mib);
    // A process dominated by forwarded calls returns home whenever that is better for itself, whatever it costs the
    // processes there.
    let is_return_home = target.node == affinity.home && affinity.is_forwarding_bound(source.node, distance);
    let weight = if is_return_home { 0.0 } else { 1.0 };
    let others_s = here_s * relief - weight * there_s * delay;
    let scarcity = (after.demand() / after.cores()).min(1.0);
    let price_s = weight * remaining_s * scarcity * scarcity * scarcity;
    let round_s = mem_mib / tunables.bandwidth_mib_s;
    let transfer_s = PRE_COPY_VOLUME_FACTOR * round_s;
    // The pages that are dirtied during one round are sent while the process is frozen.
    let freeze_s = tunables.base_freeze_s + (dirty_mib_s * round_s).min(mem_mib) / tunables.bandwidth_mib_s;
    let cost_s = freeze_s + tunables.transfer_time_weight * transfer_s;
    let discount = |node: &NodeLoad| node.speed().powf(1.0 - tunables.faster_cpu_discount);
    let benefit_s = here_s * discount(source) - there_s * discount(target) - price_s - freeze_s + others_s;
    // Margin for the measurement error in the run times on the source.
    let error_s = tunables.load_error_margin * here_s * (1.0 + relief);
    let threshold_s = tunables.benefit_min_s + cost_s + error_s;
    Estimate {
        remaining_s,
        here_s,
        there_s,
        others_s,
        price_s,
        freeze_s,
        transfer_s,
        benefit_s,
        cost_s,
        threshold_s,
    }
}

/// Returns the median remaining CPU-seconds of processes that have used `age_s`. Lifetimes follow a Pareto distribution
/// of shape 1, for which that equals the age (Harchol-Balter and Downey).
fn predict_remaining_cpu_s(age_s: f64) -> f64 {
    age_s.clamp(REMAINING_CPU_S_RANGE.0, REMAINING_CPU_S_RANGE.1)
}

/// Returns up to [`Tunables::target_queries_max`] candidate migrations, best first. The load of `here` must include all
/// of `processes`.
#[must_use]
pub fn rank(here: &Surroundings, processes: &[Process<'_>], tunables: &Tunables) -> Vec<Proposal> {
    let source = &here.load;
    let open = |node: &&NodeLoad| node.admission.is_open() && node.node != source.node;
    // Lower bound on the time that any node in the window needs for one CPU-second.
    let discounted =
        |node: &NodeLoad| node.slowdown() * node.speed().powf(1.0 - tunables.faster_cpu_discount);
    let window_best = here.targets.iter().filter(open).map(discounted).fold(f64::INFINITY, f64::min);
    let mut proposals = Vec::with_capacity(tunables.target_queries_max + 1);
    for process in processes {
        let eligible = process.cpu_age_s >= tunables.cpu_used_min_s
            && process.history.may_leave(Cause::Benefit, here.now, tunables);
        if !eligible {
            continue;
        }
        let load_of = |number| here.homes_and_peers.iter().find(|node| node.node == number);
        let affine_nodes: Vec<&NodeLoad> =
            process.affinity.home_and_peer_nodes().filter_map(load_of).collect();
        for target in &affine_nodes {
            if open(target) || (target.node == process.affinity.home && target.node != source.node) {
                add_if_worthwhile(process, here, target, tunables, &mut proposals);
            }
        }
        let benefit_upper_bound_s = predict_remaining_cpu_s(process.cpu_age_s)
            * (source.slowdown()
                * process.affinity.network_slowdown_at(source.node, &here.distance)
                * (source.speed().powf(1.0 - tunables.faster_cpu_discount)
                    + source.time_gained_by_departure(process.demand, process.mem_mib))
                - window_best);
        if benefit_upper_bound_s <= tunables.benefit_min_s {
            continue;
        }
        for target in here.targets.iter().filter(open) {
            if !affine_nodes.iter().any(|node| node.node == target.node) {
                add_if_worthwhile(process, here, target, tunables, &mut proposals);
            }
        }
    }
    proposals
}

fn add_if_worthwhile(
    process: &Process<'_>,
    here: &Surroundings,
    target: &NodeLoad,
    tunables: &Tunables,
    proposals: &mut Vec<Proposal>,
) {
    let fits = target.memory_used_fraction_with(process.mem_mib) <= tunables.memory_admit_max;
    if !fits || !process.history.may_go_to(target.node, Cause::Benefit, here.now, tunables) {
        return;
    }
    let has_idle_core = target.cores() - target.demand() >= IDLE_FRACTION_MIN * target.cores().min(1.0);
    if !has_idle_core && process.history.has_recently_left(target.node, here.now, tunables) {
        return;
    }
    let estimate = estimate(process, &here.load, target, &here.distance, tunables);
    let gain = estimate.benefit_per_cost();
    let index = proposals.partition_point(|better| better.estimate.benefit_per_cost() >= gain);
    if estimate.is_worthwhile() && index < tunables.target_queries_max {
        let proposal = Proposal { process: process.id, cause: Cause::Benefit, target: *target, estimate };
        proposals.insert(index, proposal);
        proposals.truncate(tunables.target_queries_max);
    }
}

/// Returns the nodes that are always candidate targets for these processes: their homes and the nodes of the processes
/// that they communicate with.
#[must_use]
pub fn home_and_peer_nodes<'a>(affinities: impl Iterator<Item = Affinity<'a>>) -> BTreeSet<NodeNumber> {
    affinities.flat_map(Affinity::home_and_peer_nodes).collect()
}

/// Minimum and maximum of a process's predicted remaining CPU-seconds.
pub(super) const REMAINING_CPU_S_RANGE: (f64, f64) = (0.2, 600.0);

/// Fraction of a core that must be free for it to count as idle. Forwarded calls and waiting parents use the rest.
const IDLE_FRACTION_MIN: f64 = 0.75;

/// Bytes that pre-copy sends per byte of memory, because dirtied pages are sent again. Measured in the lab.
const PRE_COPY_VOLUME_FACTOR: f64 = 1.15;
