//! Decides which running process is worth migrating, and to which node.
//!
//! A process's remaining lifetime is unknown, but half of the processes that have used t CPU-seconds use at least t
//! more. The benefit of a migration is the time that the target saves on that much work, minus the freeze, minus a
//! penalty for the target's last free cores, plus the net effect on the other processes of both nodes.

use std::time::Duration;

use super::decision::{Cause, Estimate};
use super::desk::{Claim, Desk, Refusal};
use super::journey::Journey;
use super::load::{NodeLoad, NodeNumber};
use super::ties::{Distance, Ties};
use super::tunables::Tunables;

/// A process on this node that is a candidate for migration.
#[derive(Clone, Copy, Debug)]
pub struct Process<'a> {
    /// Caller-assigned ID of the process.
    pub number: u64,
    /// CPU demand, in cores.
    pub demand: f64,
    /// CPU-seconds used so far, at the reference speed.
    pub age_s: f64,
    /// Memory size, in MiB.
    pub mem_mib: f64,
    /// Rate at which the process dirties memory, in MiB/s.
    pub dirty_mib_s: f64,
    /// The process's home and communication peers.
    pub ties: Ties<'a>,
    /// The process's recent migrations.
    pub journey: &'a Journey,
    /// False if the process is pinned, frozen, already migrating, or cannot migrate.
    pub movable: bool,
}

/// A candidate migration, which the target still has to accept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Proposal {
    /// Caller-assigned ID of the process.
    pub process: u64,
    /// Reason for the migration.
    pub cause: Cause,
    /// Load of the target, as known to this node.
    pub there: NodeLoad,
    /// Estimated benefit and cost.
    pub estimate: Estimate,
}

/// Inputs to the ranking other than the local node and its processes.
#[derive(Debug)]
pub struct Surroundings<'a, D> {
    /// Loads of the other nodes with the most recent gossip entries.
    pub window: &'a [NodeLoad],
    /// Loads of the processes' homes and of their peers' nodes, whether or not they are in `window`.
    pub known: &'a [NodeLoad],
    /// Round-trip times between nodes.
    pub distance: &'a D,
    /// Current time.
    pub now: Duration,
    /// Minimum benefit for a migration, in seconds, after applying the churn brake.
    pub benefit_min_s: f64,
    /// Policy parameters.
    pub tunables: &'a Tunables,
}

/// Estimates the migration of `process` from `source`, whose load includes it, to `target`, whose load does not.
#[must_use]
pub fn estimate(
    process: &Process<'_>,
    here: &NodeLoad,
    there: &NodeLoad,
    distance: &impl Distance,
    benefit_min_s: f64,
    tunables: &Tunables,
) -> Estimate {
    let Process { demand, mem_mib, .. } = *process;
    let remaining_s = remaining_s(process.age_s, tunables);
    let after = there.with(demand, mem_mib);
    let here_s = remaining_s * here.stretch() * process.ties.slowdown_at(here.node, distance);
    let there_s = remaining_s * after.stretch() * process.ties.slowdown_at(there.node, distance);
    let relief = here.relief_of_departure(demand, mem_mib);
    let delay = there.delay_of_arrival(demand, mem_mib);
    // A process dominated by forwarded calls returns home whenever that is better for itself, whatever it costs the
    // processes there.
    let homeward = there.node == process.ties.home && process.ties.lives_by_calls(here.node, distance);
    let weight = if homeward { 0.0 } else { 1.0 };
    let others_s = tunables.lambda * (here_s * relief - weight * there_s * delay);
    let scarcity = (after.demand() / after.cores()).min(1.0);
    let price_s = weight * tunables.price * remaining_s * scarcity * scarcity * scarcity;
    let (freeze_s, transfer_s, cost_s) = cost(process, tunables);
    let discount = |node: &NodeLoad| node.speed().powf(1.0 - tunables.eta);
    let benefit_s = here_s * discount(here) - there_s * discount(there) - price_s - freeze_s + others_s;
    // Margin for the measurement error in the run times on the source.
    let error_s = tunables.error * here_s * (1.0 + tunables.lambda * relief);
    let threshold_s = benefit_min_s + tunables.cost_factor * cost_s + error_s;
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

/// Returns the median remaining CPU-seconds of processes of this age.
#[must_use]
pub fn remaining_s(age_s: f64, tunables: &Tunables) -> f64 {
    let median =
        if tunables.lifetime_alpha == 1.0 { 1.0 } else { 2_f64.powf(1.0 / tunables.lifetime_alpha) - 1.0 };
    (age_s * median).clamp(tunables.remaining_s.0, tunables.remaining_s.1)
}

/// Returns the freeze time, transfer time and total cost of a migration, in seconds.
fn cost(process: &Process<'_>, tunables: &Tunables) -> (f64, f64, f64) {
    let Process { mem_mib, dirty_mib_s, .. } = *process;
    let bandwidth = tunables.bandwidth_mib_s;
    let round_s = mem_mib / bandwidth;
    let transfer_s = PRE_COPY_FACTOR * round_s;
    if dirty_mib_s < PRE_COPY_BELOW * bandwidth {
        let freeze_s = tunables.freeze_s + (dirty_mib_s * round_s).min(mem_mib) / bandwidth;
        (freeze_s, transfer_s, freeze_s + tunables.transfer_weight * transfer_s)
    } else {
        // Pre-copy would not converge, so count the whole transfer as if the process were frozen for it.
        (tunables.freeze_s, transfer_s, tunables.freeze_s + transfer_s)
    }
}

/// Returns up to [`Tunables::max_attempts`] candidate migrations, best first. The load `source` must include all of
/// `processes`.
#[must_use]
pub fn rank<D: Distance>(
    here: &NodeLoad,
    processes: &[Process<'_>],
    around: &Surroundings<'_, D>,
) -> Vec<Proposal> {
    let tunables = around.tunables;
    let open = |node: &NodeLoad| node.doors.open() && node.node != here.node;
    // Lower bound on the time that any node in the window needs for one CPU-second.
    let discounted = |node: &NodeLoad| node.stretch() * node.speed().powf(1.0 - tunables.eta);
    let window_best = around.window.iter().filter(|node| open(node)).map(discounted);
    let window_best = window_best.fold(f64::INFINITY, f64::min);
    let mut proposals = Vec::with_capacity(tunables.tries + 1);
    for process in processes {
        let eligible = process.movable
            && process.age_s >= tunables.age_min_s
            && process.journey.may_leave(Cause::Benefit, around.now, tunables);
        if !eligible {
            continue;
        }
        let known: Vec<&NodeLoad> = process
            .ties
            .nodes()
            .filter_map(|number| around.known.iter().find(|node| node.node == number))
            .collect();
        for there in &known {
            if open(there) || (there.node == process.ties.home && there.node != here.node) {
                consider(process, here, there, around, &mut proposals);
            }
        }
        let at_most = remaining_s(process.age_s, tunables)
            * (here.stretch()
                * process.ties.slowdown_at(here.node, around.distance)
                * (here.speed().powf(1.0 - tunables.eta)
                    + tunables.lambda * here.relief_of_departure(process.demand, process.mem_mib))
                - window_best);
        if at_most <= around.benefit_min_s {
            continue;
        }
        for there in around.window.iter().filter(|node| open(node)) {
            if !known.iter().any(|node| node.node == there.node) {
                consider(process, here, there, around, &mut proposals);
            }
        }
    }
    proposals
}

fn consider<D: Distance>(
    process: &Process<'_>,
    here: &NodeLoad,
    there: &NodeLoad,
    around: &Surroundings<'_, D>,
    proposals: &mut Vec<Proposal>,
) {
    let tunables = around.tunables;
    let fits = there.with(0.0, process.mem_mib).memory_share() <= tunables.memory_hard;
    if !fits || !process.journey.may_go_to(there.node, Cause::Benefit, around.now, tunables) {
        return;
    }
    let estimate = estimate(process, here, there, around.distance, around.benefit_min_s, tunables);
    if !estimate.worth_it() {
        return;
    }
    let place = proposals.partition_point(|better: &Proposal| better.estimate.merit() >= estimate.merit());
    if place < tunables.tries {
        let proposal = Proposal { process: process.number, cause: Cause::Benefit, there: *there, estimate };
        proposals.insert(place, proposal);
        proposals.truncate(tunables.tries);
    }
}

/// Decides at the target whether to accept a load-balancing migration, and reserves capacity if so. Uses the target's
/// actual load and the load that the source reported.
///
/// # Errors
/// Returns the reason if the target refuses.
#[expect(clippy::too_many_arguments, reason = "needs the figures of both nodes")]
pub fn answer(
    desk: &mut Desk,
    claim: &Claim,
    truth: &NodeLoad,
    process: &Process<'_>,
    here: &NodeLoad,
    distance: &impl Distance,
    benefit_min_s: f64,
    tunables: &Tunables,
) -> Result<Estimate, Refusal> {
    let mut confirmed = Estimate::default();
    desk.admit(claim, truth, tunables.memory_hard, tunables, |now| {
        confirmed = estimate(process, here, now, distance, benefit_min_s, tunables);
        confirmed.worth_it()
    })?;
    Ok(confirmed)
}

/// Returns whether a process should stay and let its peer migrate instead, so that the two never swap nodes. The one
/// with less memory migrates; on a tie, the one with the larger ID.
#[must_use]
pub fn yields_to_peer(mine: (f64, u64), peer: (f64, u64), peer_on_its_way: bool) -> bool {
    peer_on_its_way || mine.0 > peer.0 || (mine.0 == peer.0 && mine.1 < peer.1)
}

/// Returns the nodes that are always candidates for these processes: their homes and the nodes of their peers.
#[must_use]
pub fn tied_nodes(processes: &[Process<'_>]) -> Vec<NodeNumber> {
    let mut nodes: Vec<_> = processes.iter().flat_map(|process| process.ties.nodes()).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Bytes that pre-copy sends per byte of memory, because dirtied pages are sent again. Measured in the lab.
const PRE_COPY_FACTOR: f64 = 1.15;

/// Pre-copy converges if the dirty rate is below this fraction of the bandwidth.
const PRE_COPY_BELOW: f64 = 0.5;
