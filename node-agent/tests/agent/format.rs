//! Tests the raise of the storage format between real agents.

use crate::support::{Node, eventually, parse_join_line};

fn storage_format(node: &Node) -> Option<u64> {
    node.json(&["raft", "status", "--json"])["raft"]["storage_format"].as_u64()
}

#[test]
#[ignore = "needs root and a process of its own"]
fn the_first_job_raises_the_storage_format_on_all_nodes() {
    let (mut alpha, mut bravo, mut charlie) =
        (Node::new("alpha", 1), Node::new("bravo", 2), Node::new("charlie", 3));
    let (addr, token) = alpha.init(&["--storage-format", "1"]);
    alpha.start(&[]);
    assert!(bravo.join(&addr, &token).status.success());
    bravo.start(&[]);
    assert!(eventually(|| bravo.sees_ok(&["alpha", "bravo"])), "{}", bravo.log());
    assert_eq!(storage_format(&alpha), Some(1));

    let submitted = bravo.homing(&["submit", "--", "true"]);
    assert!(submitted.status.success(), "{submitted:?}");
    assert_eq!([&alpha, &bravo].map(storage_format), [Some(4); 2]);
    assert!(bravo.homing(&["wait", "1"]).status.success(), "{}", bravo.log());

    alpha.kill();
    alpha.start(&[]);
    let (addr, token) = parse_join_line(&alpha.homing(&["token", "create", "--role", "server"]));
    assert!(charlie.join(&addr, &token).status.success());
    charlie.start(&[]);
    assert!(eventually(|| storage_format(&charlie) == Some(4)), "{}", charlie.log());
    assert_eq!(charlie.json(&["jobs", "--all", "--json"])["jobs"][0]["state"], "done");
}
