//! Migrates processes away from a node that is running out of memory, regardless of its CPU load.

use super::decision::{Cause, Estimate};
use super::desk::{Claim, Desk, Refusal};
use super::load::NodeLoad;
use super::migration::{Process, Proposal, Surroundings};
use super::ties::Distance;
use super::tunables::Tunables;

/// Indicators of memory pressure that the amount of used memory does not show.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pressure {
    /// Swap-in rate, in MiB/s.
    pub swap_in_mib_s: f64,
    /// Percentage of time in which some task stalled on memory (PSI `some avg10`).
    pub stalled_percent: f64,
}

/// Returns whether the node must migrate processes away to free memory.
#[must_use]
pub fn needed(here: &NodeLoad, pressure: Pressure, tunables: &Tunables) -> bool {
    here.memory_share() > tunables.memory_usher
        || pressure.swap_in_mib_s > SWAP_IN_MIB_S
        || pressure.stalled_percent > STALLED_PERCENT
}

/// Returns the migrations that would free memory, best first: the smallest process that frees enough, or else the
/// largest. Each process is paired with the targets that have capacity for it, best first. At most
/// [`Tunables::max_attempts`] processes and as many targets per process are returned.
#[must_use]
pub fn rank<D: Distance>(
    here: &NodeLoad,
    processes: &[Process<'_>],
    around: &Surroundings<'_, D>,
) -> Vec<Proposal> {
    let tunables = around.tunables;
    let excess_mib = here.mem_used_mib() - tunables.memory_usher * here.mem_total_mib();
    let movable = |process: &&Process<'_>| {
        process.movable && process.journey.may_leave(Cause::Memory, around.now, tunables)
    };
    let mut leaving: Vec<&Process<'_>> = processes.iter().filter(movable).collect();
    // Processes that free enough memory come first, smallest first; then the others, largest first.
    leaving.sort_by(|a, b| {
        let (enough_a, enough_b) = (a.mem_mib >= excess_mib, b.mem_mib >= excess_mib);
        let size = a.mem_mib.total_cmp(&b.mem_mib);
        enough_b.cmp(&enough_a).then(if enough_a { size } else { size.reverse() })
    });
    // A home or a peer's node may also be in the window; do not list it twice.
    let known = around.known.iter().filter(|node| !around.window.iter().any(|seen| seen.node == node.node));
    let open = |there: &&NodeLoad| there.node != here.node && there.doors.open();
    let open: Vec<&NodeLoad> = around.window.iter().chain(known).filter(open).collect();
    let mut proposals = Vec::new();
    for process in leaving.into_iter().take(tunables.tries) {
        let estimate = |there: &NodeLoad| {
            let (distance, limit) = (around.distance, around.benefit_min_s);
            let estimate = super::migration::estimate(process, here, there, distance, limit, tunables);
            Estimate { threshold_s: f64::NEG_INFINITY, ..estimate }
        };
        let targets = open.iter().filter(|there| {
            process.journey.may_go_to(there.node, Cause::Memory, around.now, tunables)
                && takes(there, process.demand, process.mem_mib, tunables)
        });
        let mut targets: Vec<(&NodeLoad, Estimate)> =
            targets.map(|there| (*there, estimate(there))).collect();
        targets.sort_by(|a, b| a.1.there_s.total_cmp(&b.1.there_s));
        proposals.extend(targets.into_iter().take(tunables.tries).map(|(there, estimate)| Proposal {
            process: process.number,
            cause: Cause::Memory,
            there: *there,
            estimate,
        }));
    }
    proposals
}

/// Decides at the target whether to accept a process that was evicted for memory, and reserves capacity if so.
///
/// # Errors
/// Returns the reason if the target refuses.
pub fn answer(desk: &mut Desk, claim: &Claim, truth: &NodeLoad, tunables: &Tunables) -> Result<(), Refusal> {
    desk.admit(claim, truth, tunables.memory_ushered, tunables, |now| {
        takes(now, claim.demand, claim.mem_mib, tunables)
    })
}

fn takes(there: &NodeLoad, demand: f64, mem_mib: f64, tunables: &Tunables) -> bool {
    let after = there.with(demand, mem_mib);
    after.memory_share() <= tunables.memory_ushered && after.demand() <= LOAD_MAX * after.cores()
}

/// Maximum demand per core on a target. It exceeds 1 because swapping is worse than waiting for a core.
const LOAD_MAX: f64 = 2.0;

/// Swap-in rate above which a node is short of memory, in MiB/s.
const SWAP_IN_MIB_S: f64 = 1.0;

/// Percentage of time stalled on memory above which a node is short of memory.
const STALLED_PERCENT: f64 = 20.0;
