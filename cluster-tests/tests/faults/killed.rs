//! Kills agents and wardens at specific steps of a migration. The wardens perform the migration, so an agent's death
//! has no effect. The family also survives the death of a warden that does not own it yet, or no longer does.

use cluster_tests::lab::Ground;
use cluster_tests::support::{is_full, times};

use super::case::{Ledger, cluster};
use super::strike::Outcome::{Either, Moved, Stays};
use super::strike::Strike;
use super::strike::Victim::{Agent, GuestWarden, HomeWarden};

/// Failpoints before the family is frozen.
const EARLY: [&str; 3] = ["to prepare", "to copy", "to stop"];

/// Kills an agent or warden at the source while the family is still running.
pub(crate) fn the_source_while_it_runs(ground: Ground) {
    let agents = EARLY.map(|at| Strike::on_hop(at, Agent(2), Moved));
    let wardens = EARLY.map(|at| Strike::on_leave(at, HomeWarden, Stays));
    all(ground, &[agents, wardens].concat());
}

/// Kills an agent or warden at the target while the family is still running.
pub(crate) fn the_destination_while_it_runs(ground: Ground) {
    let agents = EARLY.map(|at| Strike::on_hop(at, Agent(3), Moved));
    let wardens = EARLY.map(|at| Strike::on_hop(at, GuestWarden(3), Stays));
    all(ground, &[agents, wardens].concat());
}

/// Kills an agent or warden at the source while the family is frozen.
pub(crate) fn the_source_after_the_stop(ground: Ground) {
    let strikes = ["to take", "to accept"];
    let agents = strikes.map(|at| Strike::on_hop(at, Agent(2), Moved));
    let wardens = strikes.map(|at| Strike::on_leave(at, HomeWarden, Stays));
    all(ground, &[agents, wardens].concat());
}

/// Kills an agent or warden at the target after it has received the whole family.
pub(crate) fn the_destination_before_the_commit(ground: Ground) {
    all(
        ground,
        &[
            Strike::on_hop("to start", Agent(3), Moved),
            Strike::on_hop("to start", GuestWarden(3), Stays),
            Strike::on_leave("to start", GuestWarden(2), Stays),
        ],
    );
}

/// Kills an agent or warden at the target after the commit, before the family has run there.
pub(crate) fn the_destination_after_the_commit(ground: Ground) {
    all(
        ground,
        &[
            Strike::on_hop("committed", GuestWarden(3), Stays),
            Strike::on_hop("committed", Agent(3), Moved),
            Strike::on_leave("committed", GuestWarden(2), Stays),
        ],
    );
}

/// The home warden drives the migration and does not need the agent that requested it.
pub(crate) fn home_at_each_step(ground: Ground) {
    let steps =
        ["committed", "to take", "to prepare", "to copy", "to stop", "to accept", "to start", "to discard"];
    let agents = steps.map(|at| Strike::on_hop(at, Agent(1), Either));
    // Even after the commit, home keeps a complete copy until the discard step.
    let wardens = steps.map(|at| Strike::on_leave(at, HomeWarden, Stays));
    let leaves = steps.map(|at| Strike::on_leave(at, Agent(1), Either));
    all(ground, &[agents, wardens, leaves].concat());
}

fn all(ground: Ground, strikes: &[Strike]) {
    let lab = cluster(ground, 3);
    // The short run tests one agent kill and one warden kill.
    let step = if is_full() { 1 } else { strikes.len().div_ceil(2) };
    for _ in 0..times(1, 10) {
        let strikes = strikes.iter().step_by(step);
        let ledger = Ledger::start(&lab);
        strikes.for_each(|strike| strike.make(&lab, &ledger));
        ledger.bring_home();
        ledger.ends_well();
    }
}
