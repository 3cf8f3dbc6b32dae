//! Tests Raft consensus between real agents, including the loss and recovery of a quorum.

use crate::support::{Node, eventually, parse_join_line};

/// Joins `node` to the cluster of `first` as a Raft server and starts its agent.
fn join_as_server(first: &Node, node: &mut Node) {
    let token_output = first.homing(&["token", "create", "--role", "server"]);
    assert!(token_output.status.success(), "{token_output:?}");
    let (addr, token) = parse_join_line(&token_output);
    let joined = node.join(&addr, &token);
    assert!(joined.status.success(), "{joined:?}");
    node.start(&[]);
}

/// Returns the voter count (0 during a membership change), the leader and the voter IDs, as reported by `node`.
pub(crate) fn voters(node: &Node) -> (usize, u64, Vec<u64>) {
    let output = node.homing(&["raft", "status", "--json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let status = &json["raft"]["status"];
    let ids = |list: &serde_json::Value| -> Vec<u64> {
        list.as_array().into_iter().flatten().filter_map(serde_json::Value::as_u64).collect()
    };
    let outgoing_voters = ids(&status["conf"]["voters_outgoing"]).len();
    let leader = status["leader"].as_u64().unwrap_or(0);
    (
        if outgoing_voters == 0 { ids(&status["conf"]["voters"]).len() } else { 0 },
        leader,
        ids(&status["conf"]["voters"]),
    )
}

#[test]
#[ignore = "needs root and a process of its own"]
fn three_servers_commit_with_any_one_of_them_down() {
    let mut nodes =
        ["alpha", "bravo", "charlie"].into_iter().zip(1..).map(|(name, number)| Node::new(name, number));
    let (mut alpha, mut bravo, mut charlie) =
        (nodes.next().unwrap(), nodes.next().unwrap(), nodes.next().unwrap());
    alpha.init(&[]);
    alpha.start(&[]);
    assert!(eventually(|| voters(&alpha).0 == 1), "{}", alpha.log());
    join_as_server(&alpha, &mut bravo);
    join_as_server(&alpha, &mut charlie);
    for node in [&alpha, &bravo, &charlie] {
        assert!(eventually(|| voters(node).0 == 3), "{}", node.log());
    }

    // A node that is not a Raft server follows the replicated state, and a token created by alpha is committed.
    let mut delta = Node::new("delta", 4);
    let (addr, token) = parse_join_line(&alpha.homing(&["token", "create"]));
    assert!(delta.join(&addr, &token).status.success());
    delta.start(&[]);
    let follows = || {
        let json = delta.json(&["raft", "status", "--json"]);
        json["raft"]["status"].is_null()
            && json["raft"]["servers"].as_object().is_some_and(|all| all.len() == 3)
    };
    assert!(eventually(follows), "{}", delta.log());

    // With one server down there is still a quorum, so alpha can create tokens.
    bravo.kill();
    assert!(eventually(|| alpha.homing(&["token", "create"]).status.success()), "{}", alpha.log());

    // With two of three down nothing commits. The error explains why, and the node still serves other requests.
    charlie.kill();
    let refused = alpha.homing(&["token", "create"]);
    assert_eq!(refused.status.code(), Some(5), "{refused:?}");
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(stderr.contains("no majority"), "{stderr}");
    assert!(alpha.homing(&["nodes"]).status.success());

    // One server restarts from its on-disk state, which restores the quorum.
    charlie.start(&[]);
    assert!(eventually(|| alpha.homing(&["token", "create"]).status.success()), "{}", alpha.log());

    // Revoke the server that stays down. Two voters would tolerate no failure, so only one remains a voter.
    let revoked = alpha.homing(&["node", "revoke", "bravo"]);
    assert!(revoked.status.success(), "{revoked:?}");
    assert!(eventually(|| voters(&alpha).0 == 1 || voters(&charlie).0 == 1), "{}", alpha.log());
    assert!(alpha.homing(&["token", "create"]).status.success());
    bravo.start(&[]);
    let is_removed = || !delta.json(&["nodes", "--json"])["nodes"].to_string().contains("bravo");
    assert!(eventually(is_removed), "{}", delta.log());
}

#[test]
#[ignore = "needs root and a process of its own"]
fn committed_state_survives_a_restart_of_the_only_server() {
    let mut alpha = Node::new("alpha", 1);
    let (addr, token) = alpha.init(&[]);
    alpha.start(&[]);
    let mut bravo = Node::new("bravo", 2);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    alpha.kill();
    alpha.start(&[]);
    // The token is still marked as used after the restart.
    let charlie = Node::new("charlie", 3);
    let refused = charlie.join(&addr, &token);
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("used already"), "{refused:?}");
}

/// A Raft server that has lost its log and its votes must not vote again.
#[test]
#[ignore = "needs root and a process of its own"]
fn a_server_without_its_log_stays_out_of_raft_and_reports_it() {
    let mut alpha = Node::new("alpha", 1);
    alpha.init(&[]);
    std::fs::remove_file(alpha.dir("state").join("cluster.redb")).unwrap();
    alpha.start(&[]);
    let status = alpha.homing(&["raft", "status"]);
    assert_eq!(status.status.code(), Some(5), "{status:?}");
    assert!(String::from_utf8_lossy(&status.stderr).contains("join again"), "{status:?}");
}
