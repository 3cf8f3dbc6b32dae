//! Initial placement: chooses the node on which a new program runs.
//!
//! The cost of a node is the time that one CPU-second of the program would take there, including waits for forwarded
//! calls, plus the delay to the processes already there. Asking the target for its actual load, and letting it refuse,
//! gains more than any refinement of this formula could.

use super::decision::{Cause, Decision, Estimate, Side, Verdict};
use super::desk::{Claim, Desk, Refusal};
use super::load::NodeLoad;
use super::random::Random;
use super::ties::{Distance, Ties};
use super::tunables::Tunables;

/// A program about to start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Program<'a> {
    /// Expected CPU demand in cores, usually 1.
    pub demand: f64,
    /// Expected memory in MiB, from the program's profile or else a default.
    pub mem_mib: f64,
    /// The program's home and communication peers, as far as they are known.
    pub ties: Ties<'a>,
}

/// A candidate node for a new program.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Offer {
    /// Load of the node as known here, without the program.
    pub node: NodeLoad,
    /// Cost of running the program on that node.
    pub cost: f64,
    /// Cost of running the program at home.
    pub at_home: f64,
}

/// Returns the cost of running the program on `node`, in seconds per CPU-second.
#[must_use]
pub fn cost(program: &Program<'_>, node: &NodeLoad, distance: &impl Distance, tunables: &Tunables) -> f64 {
    let after = node.with(program.demand, program.mem_mib);
    let others = OTHERS_WEIGHT * node.delay_of_arrival(program.demand, program.mem_mib).min(OTHERS_MAX);
    let crowded = (after.memory_share() - tunables.memory_soft).max(0.0) * MEMORY_WEIGHT;
    let start = if node.node == program.ties.home { 0.0 } else { tunables.start_s / tunables.start_scale_s };
    after.stretch() * (program.ties.slowdown_at(node.node, distance) + others) + crowded + start
}

/// Returns up to [`Tunables::max_attempts`] nodes to ask, best first. If there are none, the program starts at home.
///
/// Ties for the best node are broken at random, so that nodes that start programs at the same time do not all choose
/// the same target.
#[must_use]
pub fn rank(
    program: &Program<'_>,
    home: &NodeLoad,
    candidates: &[NodeLoad],
    distance: &impl Distance,
    random: &mut Random,
    tunables: &Tunables,
) -> Vec<Offer> {
    let at_home = cost(program, home, distance, tunables);
    let mut offers: Vec<Offer> = Vec::with_capacity(tunables.tries + 1);
    let mut ties_seen = 0;
    for node in candidates {
        let usable = node.doors.open() && node.node != home.node;
        let share = node.with(0.0, program.mem_mib).memory_share();
        if !usable || share > tunables.memory_hard {
            continue;
        }
        let cost = cost(program, node, distance, tunables);
        if cost >= tunables.remote_below * at_home {
            continue;
        }
        let offer = Offer { node: *node, cost, at_home };
        let place = offers.partition_point(|better| better.cost <= cost);
        if place < tunables.tries {
            offers.insert(place, offer);
            offers.truncate(tunables.tries);
        }
    }
    // Reservoir-sample the nodes within 1 % of the best, so that each is equally likely to be asked first.
    if let Some(best) = offers.first().map(|best| best.cost) {
        let mut chosen = None;
        for node in candidates.iter().filter(|node| node.doors.open() && node.node != home.node) {
            if node.with(0.0, program.mem_mib).memory_share() > tunables.memory_hard {
                continue;
            }
            let cost = cost(program, node, distance, tunables);
            if cost <= best * AS_GOOD && cost < tunables.remote_below * at_home {
                ties_seen += 1;
                if random.below(ties_seen) == 0 {
                    chosen = Some(Offer { node: *node, cost, at_home });
                }
            }
        }
        if let Some(chosen) = chosen {
            offers.retain(|offer| offer.node.node != chosen.node.node);
            offers.insert(0, chosen);
            offers.truncate(tunables.tries);
        }
    }
    offers
}

/// Decides at the target whether to accept a new program, and reserves capacity if so. At the target's actual load the
/// cost must not exceed `cost_max`.
///
/// # Errors
/// Returns the reason if the target refuses.
pub fn answer(
    desk: &mut Desk,
    claim: &Claim,
    truth: &NodeLoad,
    cost_max: f64,
    program: &Program<'_>,
    distance: &impl Distance,
    tunables: &Tunables,
) -> Result<(), Refusal> {
    desk.admit(claim, truth, tunables.memory_hard, tunables, |now| {
        cost(program, now, distance, tunables) <= cost_max
    })
}

/// Returns the highest acceptable cost for a program that costs `home_cost` at home and must gain `benefit_min_s` by
/// leaving.
#[must_use]
pub fn cost_max(at_home: f64, benefit_min_s: f64) -> f64 {
    (ACCEPT_BELOW_HOME * at_home).min(at_home - benefit_min_s)
}

/// Returns the benefit per CPU-second of starting on another node, given the costs of home and of that node.
#[must_use]
pub fn estimate(at_home: f64, there: f64) -> Estimate {
    Estimate {
        remaining_s: 1.0,
        here_s: at_home,
        there_s: there,
        benefit_s: at_home - there,
        ..Estimate::default()
    }
}

/// Returns the placement as a [`Decision`] for `homing events`, with home as the source.
#[must_use]
pub fn decision(process: u64, home: &NodeLoad, offer: Option<&Offer>, verdict: Verdict) -> Decision {
    let there = offer.map_or(home, |offer| &offer.node);
    let claimed = offer.map_or_else(Estimate::default, |offer| estimate(offer.at_home, offer.cost));
    Decision {
        process,
        cause: Cause::Benefit,
        here: Side::from(home),
        there: Side::from(there),
        truth: None,
        claimed,
        confirmed: None,
        verdict,
    }
}

/// Upper bound on the delay to other processes that counts, because the new program may exit at once.
const OTHERS_MAX: f64 = 3.0;

/// Weight of the delay to other processes, relative to the program's own time. Most new programs are short, but most of
/// those already running are long, and a second matters less to them. Tuned on the reference workload: a higher weight
/// raises the mean slowdown, a lower one delays long programs.
const OTHERS_WEIGHT: f64 = 0.4;

/// Cost per unit of memory usage above [`Tunables::memory_soft`].
const MEMORY_WEIGHT: f64 = 50.0;

/// Nodes whose cost is at most this multiple of the best cost count as tied.
const AS_GOOD: f64 = 1.01;

/// A target accepts a program only if it costs at most this fraction of its cost at home.
const ACCEPT_BELOW_HOME: f64 = 0.97;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::{NodeNumber, SameDistance};

    fn node(number: u32, demand: f64) -> NodeLoad {
        NodeLoad::new(NodeNumber(number), 4.0, 1.0, 8192.0).unwrap().loaded(demand, 100.0).unwrap()
    }

    fn asked(home_demand: f64, calls_per_cpu_s: f64, candidates: &[NodeLoad]) -> Vec<u32> {
        let ties = Ties { home: NodeNumber(0), calls_per_cpu_s, peers: &[] };
        let program = Program { demand: 1.0, mem_mib: 256.0, ties };
        let (distance, mut random) = (SameDistance(100e-6), Random::new(1));
        let offers =
            rank(&program, &node(0, home_demand), candidates, &distance, &mut random, &Tunables::default());
        offers.iter().map(|offer| offer.node.node.0).collect()
    }

    #[test]
    fn a_program_leaves_only_a_home_that_is_busy() {
        assert!(asked(3.0, 0.0, &[node(1, 0.0)]).is_empty());
        assert_eq!(asked(8.0, 0.0, &[node(1, 6.0), node(2, 0.0)]), [2, 1]);
    }

    #[test]
    fn a_program_that_calls_home_all_the_time_stays_there() {
        assert!(asked(4.0, 20_000.0, &[node(1, 0.0)]).is_empty());
        assert_eq!(asked(12.0, 20_000.0, &[node(1, 0.0)]), [1], "a heavily overloaded home must be worse than forwarding calls");
    }

    #[test]
    fn closed_and_full_nodes_are_not_asked() {
        let closed = node(1, 0.0).with_doors(crate::balance::Doors { draining: true, ..Default::default() });
        let full = node(2, 0.0).loaded(0.0, 7200.0).unwrap();
        assert!(asked(8.0, 0.0, &[closed, full]).is_empty());
    }
}
