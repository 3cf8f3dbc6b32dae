//! Tests address changes, and the departure of nodes, including the one that holds the CA.

use std::process::Command;

use crate::support::{Node, eventually, join_line, refused};

#[test]
fn a_node_is_found_at_its_new_address() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    let both = |node: &Node| eventually(|| node.sees_ok(&["alpha", "bravo"]));
    assert!(both(&alpha) && both(&bravo));
    // First change the address of the node that is the CA and the Raft voter, then that of the other node.
    for moves_alpha in [true, false] {
        let node = if moves_alpha { &mut alpha } else { &mut bravo };
        node.kill();
        let new = node.addr.replace(":7749", ":7748");
        node.start(&["--listen", &new]);
        assert!(both(&alpha) && both(&bravo), "{}{}", alpha.log(), bravo.log());
    }
    // The new address is persisted across a restart.
    alpha.kill();
    alpha.start(&[]);
    assert!(both(&alpha) && both(&bravo), "{}{}", alpha.log(), bravo.log());
}

#[test]
fn the_node_that_signs_goes_when_another_one_does() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    alpha.init(&[]);
    alpha.start(&[]);
    let made = || alpha.homing(&["token", "create", "--role", "server"]);
    assert!(eventually(|| made().status.success()), "{}", alpha.log());
    let (addr, token) = join_line(&made());
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    let both = |alpha: &Node, bravo: &Node| {
        eventually(|| [alpha, bravo].iter().all(|node| node.sees_ok(&["alpha", "bravo"])))
    };
    assert!(both(&alpha, &bravo));
    refused(&bravo.homing(&["node", "revoke", "alpha"]), 6, "it is the only node with the cluster's CA key");
    refused(&alpha.homing(&["leave"]), 6, "to another server");

    let copied =
        Command::new("cp").arg("-a").args([alpha.dir("state/authority"), bravo.dir("state")]).status();
    assert!(copied.unwrap().success());
    bravo.kill();
    bravo.start(&[]);
    assert!(both(&alpha, &bravo));
    let left = || alpha.homing(&["leave"]).status.success();
    assert!(eventually(left), "{}{}", alpha.log(), bravo.log());
    assert!(!alpha.dir("state/node.json").exists() && !alpha.dir("state/authority").exists());

    let made = || bravo.homing(&["token", "create"]);
    assert!(eventually(|| made().status.success()), "{}", bravo.log());
    let (addr, token) = join_line(&made());
    alpha.kill();
    let again = alpha.join(&addr, &token);
    assert!(again.status.success(), "{again:?}");
    alpha.start(&[]);
    assert!(both(&alpha, &bravo), "{}{}", alpha.log(), bravo.log());
}

#[test]
fn who_was_removed_forgets_the_cluster_and_joins_anew() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    assert!(eventually(|| alpha.sees_ok(&["alpha", "bravo"])));
    let revoked = || alpha.homing(&["node", "revoke", "bravo"]).status.success();
    assert!(eventually(revoked), "{}", alpha.log());
    let is_told = || {
        let events = bravo.homing(&["events"]);
        String::from_utf8_lossy(&events.stdout).contains("homing leave --force")
    };
    assert!(eventually(is_told), "{}", bravo.log());
    refused(&bravo.homing(&["leave", "--force"]), 6, "its agent is still running");
    bravo.kill();
    let forgotten = bravo.homing(&["leave", "--force"]);
    assert!(forgotten.status.success(), "{forgotten:?}");
    let (addr, token) = join_line(&alpha.homing(&["token", "create"]));
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    assert!(eventually(|| alpha.sees_ok(&["alpha", "bravo"])), "{}", alpha.log());
}
