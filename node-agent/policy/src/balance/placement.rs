//! Initial placement: chooses the node on which a new program runs.
//!
//! The cost of a node is the time that one CPU-second of the program would take there, including waits for forwarded
//! calls, plus the delay to the processes already there. Asking the target for its actual load, and letting it refuse,
//! gains more than any refinement of this formula could.

use super::affinity::Affinity;
use super::decision::Estimate;
use super::distance::RttEstimates;
use super::load::NodeLoad;
use super::random::Random;
use super::tunables::Tunables;

/// A program about to start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Program<'a> {
    /// Expected CPU demand in cores, usually 1.
    pub demand: f64,
    /// Expected memory in MiB, from the program's profile or else a default.
    pub mem_mib: f64,
    /// The program's home and communication peers, as far as they are known.
    pub affinity: Affinity<'a>,
}

/// Returns the cost of running the program on `node`, in seconds per CPU-second.
#[must_use]
pub fn cost(program: &Program<'_>, node: &NodeLoad, distance: &RttEstimates, tunables: &Tunables) -> f64 {
    let after = node.plus_load(program.demand, program.mem_mib);
    let others_delay = DELAY_TO_OTHERS_WEIGHT * node.delay_caused_by_arrival(program.demand, program.mem_mib);
    let memory_penalty =
        (after.memory_used_fraction() - tunables.avoid_memory_fraction).max(0.0) * MEMORY_PENALTY_WEIGHT;
    let is_home = node.node == program.affinity.home;
    let startup_cost = if is_home { 0.0 } else { tunables.remote_startup_cost };
    after.slowdown() * (program.affinity.network_slowdown_at(node.node, distance) + others_delay)
        + memory_penalty
        + startup_cost
}

/// Returns up to [`Tunables::target_queries_max`] nodes to ask, best first, each with its [`estimate`]. If there are
/// none, the program starts at home.
///
/// Ties for the best node are broken at random, so that nodes that start programs at the same time do not all choose
/// the same target.
#[must_use]
pub fn rank(
    program: &Program<'_>,
    home: &NodeLoad,
    candidates: &[NodeLoad],
    distance: &RttEstimates,
    random: &mut Random,
    tunables: &Tunables,
) -> Vec<(NodeLoad, Estimate)> {
    let home_cost = cost(program, home, distance, tunables);
    let mut options: Vec<(NodeLoad, Estimate)> = candidates
        .iter()
        .filter(|node| node.admission.is_open() && node.node != home.node)
        .filter(|node| node.memory_used_fraction_with(program.mem_mib) <= tunables.memory_admit_max)
        .map(|node| (*node, estimate(home_cost, cost(program, node, distance, tunables))))
        .filter(|(_, option)| option.there_s < tunables.remote_cost_ratio_max * home_cost)
        .collect();
    // Reservoir-sample the nodes within 1 % of the best, so that each is equally likely to be asked first.
    let best_cost = options.iter().map(|(_, option)| option.there_s).fold(f64::INFINITY, f64::min);
    let mut first = None;
    for (index, tied) in
        options.iter().filter(|(_, option)| option.there_s <= best_cost * TIE_RATIO).enumerate()
    {
        if random.below(index + 1) == 0 {
            first = Some(*tied);
        }
    }
    let Some(first) = first else { return Vec::new() };
    options.retain(|(node, _)| node.node != first.0.node);
    options.sort_by(|(_, a), (_, b)| a.there_s.total_cmp(&b.there_s));
    std::iter::once(first).chain(options).take(tunables.target_queries_max).collect()
}

/// Returns the highest cost, in seconds per CPU-second, at which a target may accept a new program that costs
/// `home_cost` at home and must save `benefit_min_s` by leaving.
pub(super) fn acceptable_cost_max(home_cost: f64, benefit_min_s: f64) -> f64 {
    (TARGET_TO_HOME_COST_MAX * home_cost).min(home_cost - benefit_min_s)
}

/// Returns the benefit per CPU-second of starting on another node, given the costs of home and of that node.
#[must_use]
pub fn estimate(home_cost: f64, target_cost: f64) -> Estimate {
    Estimate {
        remaining_s: 1.0,
        here_s: home_cost,
        there_s: target_cost,
        benefit_s: home_cost - target_cost,
        ..Estimate::default()
    }
}

/// Weight of the delay to other processes, relative to the program's own time. Most new programs are short, but most of
/// those already running are long, and a second matters less to them. Tuned on the reference workload: a higher weight
/// raises the mean slowdown, a lower one delays long programs.
const DELAY_TO_OTHERS_WEIGHT: f64 = 0.4;

/// Cost that is added to placing a program on a node, per unit by which the node's used fraction of memory would exceed
/// [`Tunables::avoid_memory_fraction`].
const MEMORY_PENALTY_WEIGHT: f64 = 50.0;

/// Nodes on which a new program costs at most this multiple of the lowest cost count as equally good.
const TIE_RATIO: f64 = 1.01;

/// A target accepts a new program only if running it there costs at most this fraction of running it at home.
const TARGET_TO_HOME_COST_MAX: f64 = 0.97;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::NodeNumber;

    fn node(number: u32, demand: f64) -> NodeLoad {
        NodeLoad::new(NodeNumber(number), 4.0, 1.0, 8192.0).unwrap().with_load(demand, 100.0).unwrap()
    }

    fn ranked_nodes(home_demand: f64, calls_per_cpu_s: f64, candidates: &[NodeLoad]) -> Vec<u32> {
        let affinity = Affinity { home: NodeNumber(0), calls_per_cpu_s, peers: &[] };
        let program = Program { demand: 1.0, mem_mib: 256.0, affinity };
        let (distance, mut random) = (RttEstimates::new(NodeNumber(0), 100e-6), Random::new(1));
        let offers =
            rank(&program, &node(0, home_demand), candidates, &distance, &mut random, &Tunables::default());
        offers.iter().map(|(load, _)| load.node.0).collect()
    }

    #[test]
    fn a_program_leaves_only_a_home_that_is_busy() {
        assert!(ranked_nodes(3.0, 0.0, &[node(1, 0.0)]).is_empty());
        assert_eq!(ranked_nodes(8.0, 0.0, &[node(1, 6.0), node(2, 0.0)]), [2, 1]);
    }

    #[test]
    fn syscall_heavy_program_stays_at_home() {
        assert!(ranked_nodes(4.0, 20_000.0, &[node(1, 0.0)]).is_empty());
        assert_eq!(
            ranked_nodes(12.0, 20_000.0, &[node(1, 0.0)]),
            [1],
            "a heavily overloaded home must be worse than forwarding calls"
        );
    }

    #[test]
    fn closed_and_full_nodes_are_not_asked() {
        let closed = node(1, 0.0)
            .with_admission(crate::balance::AdmissionState { draining: true, ..Default::default() });
        let full = node(2, 0.0).with_load(0.0, 7200.0).unwrap();
        assert!(ranked_nodes(8.0, 0.0, &[closed, full]).is_empty());
    }
}
