//! Kills agents and wardens at specific steps of a migration. The wardens perform the migration, so an agent's death
//! has no effect. The family also survives the death of a warden that does not own it yet, or no longer does.

use cluster_tests::lab::Backend;
use cluster_tests::support::{is_full, repetitions};

use super::fixture::{Ledger, cluster};
use super::kill_case::KillCase;
use super::kill_case::Outcome::{Finishes, Moved, Stays};
use super::kill_case::Victim::{Agent, GuestWarden, HomeWarden};

/// Failpoints before the family is frozen.
const PRECOPY_FAILPOINTS: [&str; 3] = ["to prepare", "to copy", "to stop"];

/// Kills an agent or warden at the source while the family is still running.
pub(crate) fn recovers_when_the_source_dies_during_precopy(backend: Backend) {
    let agents = PRECOPY_FAILPOINTS.map(|failpoint| KillCase::between_guests(failpoint, Agent(2), Moved));
    let wardens = PRECOPY_FAILPOINTS.map(|failpoint| KillCase::leaving_home(failpoint, HomeWarden, Stays));
    run_cases(backend, &[agents, wardens].concat());
}

/// Kills an agent or warden at the target while the family is still running.
pub(crate) fn recovers_when_the_target_dies_during_precopy(backend: Backend) {
    let agents = PRECOPY_FAILPOINTS.map(|failpoint| KillCase::between_guests(failpoint, Agent(3), Moved));
    let wardens =
        PRECOPY_FAILPOINTS.map(|failpoint| KillCase::between_guests(failpoint, GuestWarden(3), Stays));
    run_cases(backend, &[agents, wardens].concat());
}

/// Kills an agent or warden at the source while the family is frozen.
pub(crate) fn recovers_when_the_source_dies_after_the_freeze(backend: Backend) {
    let cases = ["to take", "to accept"];
    let agents = cases.map(|failpoint| KillCase::between_guests(failpoint, Agent(2), Moved));
    let wardens = cases.map(|failpoint| KillCase::leaving_home(failpoint, HomeWarden, Stays));
    run_cases(backend, &[agents, wardens].concat());
}

/// Kills an agent or warden at the target after it has received the whole family.
pub(crate) fn recovers_when_the_target_dies_before_the_commit(backend: Backend) {
    run_cases(
        backend,
        &[
            KillCase::between_guests("to start", Agent(3), Moved),
            KillCase::between_guests("to start", GuestWarden(3), Stays),
            KillCase::leaving_home("to start", GuestWarden(2), Stays),
        ],
    );
}

/// Kills an agent or warden at the target after the commit, before the family has run there.
pub(crate) fn recovers_when_the_target_dies_after_the_commit(backend: Backend) {
    run_cases(
        backend,
        &[
            KillCase::between_guests("committed", Agent(3), Moved),
            KillCase::between_guests("committed", GuestWarden(3), Stays),
            KillCase::leaving_home("committed", GuestWarden(2), Stays),
        ],
    );
}

/// The home warden drives the migration and does not need the agent that requested it.
pub(crate) fn recovers_when_home_dies_at_each_migration_step(backend: Backend) {
    let steps =
        ["committed", "to take", "to prepare", "to copy", "to stop", "to accept", "to start", "to discard"];
    let agents = steps.map(|failpoint| KillCase::between_guests(failpoint, Agent(1), Finishes));
    // Even after the commit, home keeps a complete copy until the discard step.
    let wardens = steps.map(|failpoint| KillCase::leaving_home(failpoint, HomeWarden, Stays));
    let agents_on_departure = steps.map(|failpoint| KillCase::leaving_home(failpoint, Agent(1), Finishes));
    run_cases(backend, &[agents, wardens, agents_on_departure].concat());
}

fn run_cases(backend: Backend, cases: &[KillCase]) {
    let lab = cluster(backend, 3);
    // The short run tests one agent kill and one warden kill.
    let step = if is_full() { 1 } else { cases.len().div_ceil(2) };
    for _ in 0..repetitions(1, 10) {
        let cases = cases.iter().step_by(step);
        let ledger = Ledger::start(&lab);
        cases.for_each(|case| case.run(&lab, &ledger));
        ledger.bring_home();
        ledger.finish_and_verify();
    }
}
