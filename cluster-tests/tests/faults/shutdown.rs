//! A guest's orderly shutdown without systemd. `tests/machines` has the one with it.

use cluster_tests::lab::Backend;
use cluster_tests::support::{location_and_state, migrate, try_to_migrate, wait_for};

use super::fixture::{Ledger, cluster};
use super::guest_signals::send;

/// SIGPWR evicts a pinned program and SIGTERM does not. A family that cannot leave does not block the shutdown.
pub(crate) fn only_a_shutdown_of_the_machine_evicts(backend: Backend) {
    let lab = cluster(backend, 3);
    let (home, guest, ledger) = (lab.node(1), lab.node(2), Ledger::start(&lab));
    let stop = |number: usize, signal| {
        send(signal, lab.node(number).agent_pid().unwrap());
        wait_for("the agent to exit", || lab.node(number).agent_pid().is_none());
    };
    migrate(&lab, ledger.pid(), "n2");
    stop(2, SIGTERM);
    assert_eq!(guest.bodies().unwrap().len(), 1);
    guest.start_agent().unwrap();
    lab.wait_for_members().unwrap();

    stop(2, SIGPWR);
    wait_for("the program to have left", || {
        location_and_state(&lab, ledger.pid()).is_some_and(|(at, _)| at != "n2")
    });
    guest.start_agent().unwrap();
    wait_for("the node to be open again", || try_to_migrate(&lab, ledger.pid(), "n2").is_ok());

    // Only home's agent can start a migration.
    stop(1, SIGTERM);
    stop(2, SIGPWR);
    assert!(guest.logs().contains("1 of its guest families could not leave"), "{}", guest.logs());
    [home, guest].iter().for_each(|node| node.start_agent().unwrap());
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

const SIGTERM: i32 = 15;
const SIGPWR: i32 = 30;
