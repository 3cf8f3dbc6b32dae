//! Removes Raft servers permanently and rejoins their machines as new servers.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::support::Chance;

use super::stage::{Stage, ask};

/// Repeatedly replaces a random server, except the first, which is the only one that can admit nodes.
pub(super) fn replace_servers(stage: &Stage<'_>, mut chance: Chance) {
    loop {
        thread::sleep(REST);
        if !stage.goes_on() {
            return;
        }
        let number = 2 + chance.below(stage.lab.nodes().len() - 1);
        // Skip this round if another fault thread has locked the node.
        if let Some(taken) = stage.take(number) {
            replace(stage, number);
            drop(taken);
            stage.replaced.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Revokes a node and rejoins it. Any reply can be lost, so each retry starts from the first step.
fn replace(stage: &Stage<'_>, number: usize) {
    let (first, node) = (stage.lab.node(1), stage.lab.node(number));
    let listen = format!("{}:7749", node.address());
    let deadline = Instant::now() + REPLACED_MAX;
    loop {
        let mut why = String::new();
        let mut is_done = |on, args: &[&str], fine: &[i32]| {
            let done = ask(on, args);
            why = format!("{args:?}: {done:?}");
            done.filter(|done| fine.contains(&done.code))
        };
        // Revoke first: an earlier attempt may have admitted the node without the node learning of it.
        if is_done(first, &["node", "revoke", "--now", node.name()], &[0, NOT_FOUND]).is_some() {
            stage.kill_agent(number);
            // Retry, because job parent processes may still be writing there.
            node.run(&["sh", "-c", "until rm -rf /var/lib/homing; do :; done"]).unwrap();
            if let Some(line) = is_done(first, &["token", "create", "--role", "server"], &[0]) {
                let line = line.text();
                let own = ["--name", node.name(), "--listen", &listen];
                let join: Vec<&str> = line.split_whitespace().skip(1).chain(own).collect();
                if is_done(node, &join, &[0]).is_some() {
                    return node.start_agent().unwrap();
                }
            }
        }
        assert!(Instant::now() < deadline, "cannot replace {}: {why}", node.name());
        thread::sleep(AGAIN_AFTER);
    }
}

/// Exit code for an unknown node name.
const NOT_FOUND: i32 = 3;

/// Pause between two replacements.
const REST: Duration = Duration::from_secs(7);

/// Timeout for a replacement, including the time until the faults stop.
const REPLACED_MAX: Duration = Duration::from_secs(150);

const AGAIN_AFTER: Duration = Duration::from_millis(300);
