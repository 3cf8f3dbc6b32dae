//! Removes Raft servers permanently and rejoins their machines as new servers.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::support::Rng;

use super::scenario::{FaultScenario, run_homing};

/// Repeatedly replaces a random server, except the first, which is the only one that can admit nodes.
pub(super) fn replace_servers(scenario: &FaultScenario<'_>, mut rng: Rng) {
    loop {
        thread::sleep(REPLACE_INTERVAL);
        if !scenario.is_running() {
            return;
        }
        let number = 2 + rng.below(scenario.lab.nodes().len() - 1);
        // Skip this round if another fault thread has locked the node.
        if let Some(guard) = scenario.try_lock_node(number) {
            scenario.record_replacement(number, || replace(scenario, number));
            drop(guard);
        }
    }
}

/// Revokes a node and rejoins it. Any reply can be lost, so each retry starts from the first step.
fn replace(scenario: &FaultScenario<'_>, number: usize) {
    let (first, node) = (scenario.lab.node(1), scenario.lab.node(number));
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    loop {
        let mut last_result = String::new();
        let mut try_command = |target, args: &[&str], accepted_codes: &[i32]| {
            let finished = run_homing(target, args);
            last_result = format!("{args:?}: {finished:?}");
            finished.filter(|finished| accepted_codes.contains(&finished.code))
        };
        // Revoke first: an earlier attempt may have admitted the node without the node learning of it.
        if try_command(first, &["node", "revoke", "--now", node.name()], &[0, NOT_FOUND]).is_some() {
            scenario.kill_agent(number);
            // Retry, because job parent processes may still be writing there.
            node.run(&["sh", "-c", "until rm -rf /var/lib/homing; do :; done"]).unwrap();
            if let Some(line) = try_command(first, &["token", "create", "--role", "server"], &[0]) {
                let join = node.join_args(&line.text());
                if try_command(node, &join.iter().map(String::as_str).collect::<Vec<_>>(), &[0]).is_some() {
                    return node.start_agent().unwrap();
                }
            }
        }
        assert!(Instant::now() < deadline, "cannot replace {}: {last_result}", node.name());
        thread::sleep(RETRY_DELAY);
    }
}

/// Exit code for an unknown node name.
const NOT_FOUND: i32 = 3;

/// Pause between two replacements.
const REPLACE_INTERVAL: Duration = Duration::from_secs(7);

/// Timeout for a replacement, including the time until the faults stop.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(150);

const RETRY_DELAY: Duration = Duration::from_millis(300);
