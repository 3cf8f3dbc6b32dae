//! Agents of two versions in one cluster, while it is upgraded node by node.

use std::time::Duration;

use cluster_tests::lab::{Ground, kill};
use cluster_tests::support::{cluster, migrate, place, times, wait_for};

use super::case::Ledger;

/// Each agent in turn is killed and restarted with a newer protocol version, while still supporting the older one. The
/// migrated program is unaffected, and migrates to and from nodes of either version.
pub(crate) fn node_by_node(ground: Ground) {
    let lab = cluster(ground, 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for round in 0..times(1, 5) {
        // Odd rounds downgrade, since an operator may have to roll back an upgrade.
        let newest = if round % 2 == 0 { NEWER } else { OLDER };
        for number in [3, 1, 2] {
            let node = lab.node(number);
            kill(node.agent_pid().unwrap());
            let alone = ledger.longest_gap(LOOK);
            assert!(alone < GAP_MAX, "the program stalled for {alone:?}");
            wait_for("the agent to exit", || node.agent_pid().is_none());
            node.start_agent_with(&["--speak-version", newest], &[]).unwrap();
            lab.wait_for_members().unwrap();
            wait_for("the program to be listed as away at n2", || {
                place(&lab, ledger.pid()) == Some(("n2".to_owned(), "away".to_owned()))
            });
            for to in ["n3", "n2"] {
                migrate(&lab, ledger.pid(), to);
                ledger.wait_for_more();
            }
            println!("n{number} runs protocol version {newest}: longest gap between records {alone:.1?}");
        }
    }
    ledger.ends_well();
}

/// The protocol version of this build, and that of a simulated next release.
const OLDER: &str = "1";
const NEWER: &str = "2";

/// How long the program is observed while an agent is down.
const LOOK: Duration = Duration::from_millis(500);

/// Longest allowed pause. The program should not pause at all, but a busy machine adds delays.
const GAP_MAX: Duration = Duration::from_millis(500);
