//! Rotation of the cluster's certificate authority (CA).

use cluster_tests::lab::{Backend, LabNode};
use cluster_tests::support::{migrate, wait_for};

use super::fixture::{Ledger, cluster};
use super::members::as_root;

/// No node is locked out, even one that was down during the rotation, and programs that are away are unaffected. Tokens
/// and certificates of the old CA are rejected afterwards.
pub(crate) fn ca_rotation_keeps_all_nodes_and_revokes_the_old_ca(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    let old = trusted_cas(lab.node(1));
    let old_token = homing_ok(lab.node(1), &["token", "create"]);
    as_root(lab.node(3), &format!("cp -a {IDENTITY_DIR} /tmp/stolen"));

    lab.node(3).kill_agent();
    homing_ok(lab.node(1), &["ca", "rotate", "--no-wait"]);
    let ca_status = || homing_ok(lab.node(2), &["ca", "show"]);
    wait_for("the rotation to wait for n3", || ca_status().contains("waiting for n3 to trust the new CA"));
    let again = lab.node(1).homing(&["ca", "rotate"]).unwrap();
    assert!(String::from_utf8_lossy(&again.stderr).contains("rotation is already in progress"));
    assert_eq!(trusted_cas(lab.node(1)).len(), 2);
    lab.node(3).start_agent().unwrap();
    for node in lab.nodes() {
        wait_for("the node to trust only the new CA", || {
            let now = trusted_cas(node);
            now.len() == 1 && now != old
        });
    }

    // Restart the agents to check that the new CA is persisted.
    for node in lab.nodes() {
        node.kill_agent();
        node.start_agent().unwrap();
    }
    lab.wait_for_members().unwrap();
    ledger.wait_for_progress();

    let join_args: Vec<&str> = old_token.split_whitespace().skip(1).collect();
    let state = ["--state-dir", "/tmp/joiner"];
    let refused = lab.node(3).homing(&[&join_args, &state[..]].concat()).unwrap();
    assert_ne!(refused.code, 0, "a token of the old CA was accepted");
    let new_token = homing_ok(lab.node(1), &["token", "create"]);
    let join_args: Vec<&str> = new_token.split_whitespace().skip(1).collect();
    homing_ok(lab.node(3), &[&join_args, &state[..], &["--name", "n4"]].concat());
    homing_ok(lab.node(1), &["node", "revoke", "n4"]);

    lab.node(3).kill_agent();
    as_root(lab.node(3), &format!("mv {IDENTITY_DIR} /tmp/own && cp -a /tmp/stolen {IDENTITY_DIR}"));
    lab.node(3).start_agent().unwrap();
    wait_for("the old certificate to be rejected", || {
        homing_ok(lab.node(3), &["events"]).contains("a certificate of another cluster")
    });
    lab.node(3).kill_agent();
    as_root(lab.node(3), &format!("rm -r {IDENTITY_DIR} && mv /tmp/own {IDENTITY_DIR}"));
    lab.node(3).start_agent().unwrap();
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

/// Returns the fingerprints of the CAs that a node trusts.
fn trusted_cas(node: &LabNode) -> Vec<String> {
    let shown: serde_json::Value = serde_json::from_str(&homing_ok(node, &["ca", "show", "--json"])).unwrap();
    let trusted_cas = shown["ca"]["authorities"].as_array().unwrap().iter();
    trusted_cas.map(|ca| ca[0].as_str().unwrap().to_owned()).collect()
}

fn homing_ok(node: &LabNode, args: &[&str]) -> String {
    let finished = node.homing(args).unwrap();
    assert_eq!(finished.code, 0, "{args:?}: {}", String::from_utf8_lossy(&finished.stderr));
    finished.text()
}

/// Directory with a node's key, its certificate and its trusted CAs.
const IDENTITY_DIR: &str = "/var/lib/homing/identity";
