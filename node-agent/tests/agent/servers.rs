//! Tests tokens with several uses, and how nodes become Raft servers and stop being ones.

use std::os::unix::fs::PermissionsExt;
use std::thread;

use crate::consensus::voters;
use crate::support::{Node, assert_exit, eventually, parse_join_line};

/// Returns the names of the Raft servers that `homing nodes` lists, sorted.
fn servers(node: &Node) -> Vec<String> {
    let view = node.json(&["nodes", "--json"]);
    let rows = view["nodes"].as_array().unwrap().iter().filter(|row| row["server"] == true);
    let mut names: Vec<String> = rows.map(|row| row["name"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

fn can_sign(node: &Node) -> bool {
    node.homing(&["token", "list"]).status.success()
}

fn join_and_start(node: &mut Node, (addr, token): &(String, String)) {
    let joined = node.join(addr, token);
    assert!(joined.status.success(), "{joined:?}");
    node.start(&[]);
}

fn start_trio(init_args: &[&str]) -> [Node; 3] {
    let (mut alpha, mut bravo, mut charlie) =
        (Node::new("alpha", 1), Node::new("bravo", 2), Node::new("charlie", 3));
    let invitation = alpha.init_with(&[&["--uses", "2"], init_args].concat());
    alpha.start(&[]);
    join_and_start(&mut bravo, &invitation);
    join_and_start(&mut charlie, &invitation);
    let nodes = [alpha, bravo, charlie];
    for node in &nodes {
        let is_ready = || node.sees_ok(&["alpha", "bravo", "charlie"]) && !servers(node).is_empty();
        assert!(eventually(is_ready), "{}", node.log());
    }
    nodes
}

#[test]
#[ignore = "needs root and a process of its own"]
fn a_new_cluster_gets_three_servers_that_share_the_uses_of_a_token() {
    let [mut alpha, bravo, charlie] = start_trio(&[]);
    for node in [&alpha, &bravo, &charlie] {
        assert!(eventually(|| voters(node).0 == 3 && can_sign(node)), "{}", node.log());
    }
    let key = bravo.dir("state/authority/ca.key").metadata().unwrap();
    assert_eq!(key.permissions().mode() & 0o077, 0);

    // The cluster admits machines without the node that created it.
    alpha.kill();
    let mut created = None;
    let is_created =
        eventually(|| created.insert(bravo.homing(&["token", "create", "--uses", "2"])).status.success());
    assert!(is_created, "{created:?}");
    let (_, token) = parse_join_line(&created.unwrap());
    let is_replicated = || charlie.json(&["token", "list", "--json"])["tokens"][0]["uses_left"] == 2;
    assert!(eventually(is_replicated), "{}", charlie.log());

    let joiners =
        [("delta", 4), ("echo", 5), ("foxtrot", 6), ("golf", 7)].map(|(name, n)| Node::new(name, n));
    let results = thread::scope(|scope| {
        let token = &token;
        let attempts = joiners.iter().zip([&bravo, &charlie, &bravo, &charlie]);
        let threads: Vec<_> =
            attempts.map(|(node, server)| scope.spawn(move || node.join(&server.addr, token))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
    });
    let (admitted, refused): (Vec<_>, Vec<_>) = results.iter().partition(|output| output.status.success());
    assert_eq!(admitted.len(), 2, "{results:?}");
    refused.into_iter().for_each(|output| assert_exit(output, 4, "used already"));
    assert_eq!(bravo.json(&["raft", "status", "--json"])["raft"]["servers"].as_object().unwrap().len(), 3);
}

#[test]
#[ignore = "needs root and a process of its own"]
fn the_server_role_and_the_ca_key_move_between_nodes_across_crashes() {
    let [mut alpha, mut bravo, mut charlie] = start_trio(&["--servers", "1"]);
    let change = |at: &Node, verb: &str, name: &str| {
        let output = at.homing(&["node", verb, name]);
        assert!(output.status.success(), "{output:?}\n{}", at.log());
    };
    assert_eq!(servers(&charlie), ["alpha"]);
    assert_exit(&alpha.homing(&["node", "demote", "alpha"]), 6, "it is the only Raft server");
    assert_exit(&bravo.homing(&["node", "promote", "bravo"]), 4, "only a Raft server");

    change(&alpha, "promote", "bravo");
    change(&alpha, "promote", "charlie");
    bravo.kill();
    bravo.start(&[]);
    for node in [&alpha, &bravo, &charlie] {
        assert!(eventually(|| voters(node).0 == 3 && can_sign(node)), "{}", node.log());
    }

    // A server that is demoted while it is down learns of it when it returns.
    charlie.kill();
    let is_demoted = || alpha.homing(&["node", "demote", "charlie"]).status.success();
    assert!(eventually(is_demoted), "{}", alpha.log());
    charlie.start(&[]);
    let is_plain_node = |node: &Node| {
        node.json(&["raft", "status", "--json"])["raft"]["status"].is_null()
            && !node.dir("state/authority").exists()
    };
    assert!(eventually(|| is_plain_node(&charlie)), "{}", charlie.log());

    change(&alpha, "demote", "alpha");
    assert!(eventually(|| is_plain_node(&alpha)), "{}", alpha.log());
    alpha.kill();
    assert!(eventually(|| bravo.homing(&["token", "create"]).status.success()), "{}", bravo.log());
    alpha.start(&[]);
    assert!(eventually(|| is_plain_node(&alpha) && servers(&alpha) == ["bravo"]), "{}", alpha.log());

    // A former server resumes from the log that it has kept.
    assert!(eventually(|| bravo.sees_ok(&["alpha", "bravo", "charlie"])), "{}", bravo.log());
    change(&bravo, "promote", "alpha");
    change(&bravo, "promote", "charlie");
    for node in [&bravo, &alpha, &charlie] {
        assert!(eventually(|| voters(node).0 == 3 && can_sign(node)), "{}", node.log());
    }
}
