//! Tests address changes, and the departure of nodes, including the one that holds the CA.

use std::process::Command;

use crate::support::{Node, assert_exit, eventually, parse_join_line};

#[test]
#[ignore = "needs root and a process of its own"]
fn a_node_is_found_at_its_new_address() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    let both_connected = |node: &Node| eventually(|| node.sees_ok(&["alpha", "bravo"]));
    assert!(both_connected(&alpha) && both_connected(&bravo));
    // First change the address of the node that is the CA and the Raft voter, then that of the other node.
    for moves_alpha in [true, false] {
        let node = if moves_alpha { &mut alpha } else { &mut bravo };
        node.kill();
        let new = node.addr.replace(":7749", ":7748");
        node.start(&["--listen", &new]);
        assert!(both_connected(&alpha) && both_connected(&bravo), "{}{}", alpha.log(), bravo.log());
    }
    // The new address is persisted across a restart.
    alpha.kill();
    alpha.start(&[]);
    assert!(both_connected(&alpha) && both_connected(&bravo), "{}{}", alpha.log(), bravo.log());
}

#[test]
#[ignore = "needs root and a process of its own"]
fn the_ca_node_can_leave_once_another_node_has_the_ca() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    alpha.init(&[]);
    alpha.start(&[]);
    let create_token = || alpha.homing(&["token", "create", "--role", "server"]);
    assert!(eventually(|| create_token().status.success()), "{}", alpha.log());
    let (addr, token) = parse_join_line(&create_token());
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    let both_connected = |alpha: &Node, bravo: &Node| {
        eventually(|| [alpha, bravo].iter().all(|node| node.sees_ok(&["alpha", "bravo"])))
    };
    assert!(both_connected(&alpha, &bravo));
    assert_exit(
        &bravo.homing(&["node", "revoke", "alpha"]),
        6,
        "it is the only node with the cluster's CA key",
    );
    assert_exit(&alpha.homing(&["leave"]), 6, "to another server");

    let copied =
        Command::new("cp").arg("-a").args([alpha.dir("state/authority"), bravo.dir("state")]).status();
    assert!(copied.unwrap().success());
    bravo.kill();
    bravo.start(&[]);
    assert!(both_connected(&alpha, &bravo));
    let left = || alpha.homing(&["leave"]).status.success();
    assert!(eventually(left), "{}{}", alpha.log(), bravo.log());
    assert!(!alpha.dir("state/node.json").exists() && !alpha.dir("state/authority").exists());

    let create_token = || bravo.homing(&["token", "create"]);
    assert!(eventually(|| create_token().status.success()), "{}", bravo.log());
    let (addr, token) = parse_join_line(&create_token());
    alpha.kill();
    let again = alpha.join(&addr, &token);
    assert!(again.status.success(), "{again:?}");
    alpha.start(&[]);
    assert!(both_connected(&alpha, &bravo), "{}{}", alpha.log(), bravo.log());
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_revoked_node_can_force_leave_and_rejoin() {
    let (mut alpha, mut bravo) = (Node::new("alpha", 1), Node::new("bravo", 2));
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    assert!(eventually(|| alpha.sees_ok(&["alpha", "bravo"])));
    let revoked = || alpha.homing(&["node", "revoke", "bravo"]).status.success();
    assert!(eventually(revoked), "{}", alpha.log());
    let is_notified = || {
        let events = bravo.homing(&["events"]);
        String::from_utf8_lossy(&events.stdout).contains("homing leave --force")
    };
    assert!(eventually(is_notified), "{}", bravo.log());
    assert_exit(&bravo.homing(&["leave", "--force"]), 6, "its agent is still running");
    bravo.kill();
    let force_left = bravo.homing(&["leave", "--force"]);
    assert!(force_left.status.success(), "{force_left:?}");
    let (addr, token) = parse_join_line(&alpha.homing(&["token", "create"]));
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    assert!(eventually(|| alpha.sees_ok(&["alpha", "bravo"])), "{}", alpha.log());
}
