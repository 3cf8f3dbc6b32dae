//! Agents of two versions in one cluster, while it is upgraded node by node.

use std::time::Duration;

use cluster_tests::lab::{Backend, kill};
use cluster_tests::support::{by_tier, cluster, location_and_state, migrate, restart_agents, wait_for};

use super::fixture::Ledger;

/// Each agent in turn is killed and restarted with a newer protocol version, while still supporting the older one. The
/// migrated program is unaffected, and migrates to and from nodes of either version.
pub(crate) fn a_rolling_upgrade_does_not_affect_programs(backend: Backend) {
    let lab = cluster(backend, 3);
    restart_agents(&lab, 1..=3, &["--speak-version", OLDER_VERSION], &[]);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for round in 0..by_tier(1, 2, 5) {
        // Odd rounds downgrade, since an operator may have to roll back an upgrade.
        let newest = if round % 2 == 0 { NEWER_VERSION } else { OLDER_VERSION };
        for number in [3, 1, 2] {
            let node = lab.node(number);
            kill(node.agent_pid().unwrap());
            ledger.assert_runs_after(OBSERVATION_TIME);
            wait_for("the agent to exit", || node.agent_pid().is_none());
            node.start_agent_with(&["--speak-version", newest], &[]).unwrap();
            lab.wait_for_members().unwrap();
            wait_for("the program to be listed as away at n2", || {
                location_and_state(&lab, ledger.pid()) == Some(("n2".to_owned(), "away".to_owned()))
            });
            for to in ["n3", "n2"] {
                migrate(&lab, ledger.pid(), to);
                ledger.wait_for_progress();
            }
            println!("n{number} runs protocol version {newest}");
        }
    }
    ledger.finish_and_verify();
}

/// The protocol version of the first releases, and that of this build.
const OLDER_VERSION: &str = "1";
const NEWER_VERSION: &str = "2";

/// How long the program is observed while an agent is down.
const OBSERVATION_TIME: Duration = Duration::from_millis(500);
