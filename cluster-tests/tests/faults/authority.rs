//! Rotation of the cluster's certificate authority (CA).

use cluster_tests::lab::{Ground, LabNode, kill};
use cluster_tests::support::{migrate, wait_for};

use super::case::{Ledger, cluster};
use super::members::as_root;

/// No node is locked out, even one that was down during the rotation, and programs that are away are unaffected. Tokens
/// and certificates of the old CA are rejected afterwards.
pub(crate) fn another_authority(ground: Ground) {
    let lab = cluster(ground, 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    let old = authorities(lab.node(1));
    let old_token = done(lab.node(1), &["token", "create"]);
    as_root(lab.node(3), &format!("cp -a {IDENTITY} /tmp/stolen"));

    stop_agent(lab.node(3));
    done(lab.node(1), &["ca", "rotate", "--no-wait"]);
    let told = || done(lab.node(2), &["ca", "show"]);
    wait_for("the rotation to wait for n3", || told().contains("waiting for n3 to trust the new CA"));
    let again = lab.node(1).homing(&["ca", "rotate"]).unwrap();
    assert!(String::from_utf8_lossy(&again.errors).contains("rotation is already in progress"));
    assert_eq!(authorities(lab.node(1)).len(), 2);
    lab.node(3).start_agent().unwrap();
    for node in lab.nodes() {
        wait_for("the node to trust only the new CA", || {
            let now = authorities(node);
            now.len() == 1 && now != old
        });
    }

    // Restart the agents to check that the new CA is persisted.
    for node in lab.nodes() {
        stop_agent(node);
        node.start_agent().unwrap();
    }
    lab.wait_for_members().unwrap();
    ledger.wait_for_more();

    let words: Vec<&str> = old_token.split_whitespace().skip(1).collect();
    let state = ["--state-dir", "/tmp/joiner"];
    let refused = lab.node(3).homing(&[&words, &state[..]].concat()).unwrap();
    assert_ne!(refused.code, 0, "a token of the old CA was accepted");
    let new_token = done(lab.node(1), &["token", "create"]);
    let words: Vec<&str> = new_token.split_whitespace().skip(1).collect();
    done(lab.node(3), &[&words, &state[..], &["--name", "n4"]].concat());
    done(lab.node(1), &["node", "revoke", "n4"]);

    stop_agent(lab.node(3));
    as_root(lab.node(3), &format!("mv {IDENTITY} /tmp/own && cp -a /tmp/stolen {IDENTITY}"));
    lab.node(3).start_agent().unwrap();
    wait_for("the old certificate to be rejected", || {
        done(lab.node(3), &["events"]).contains("a certificate of another cluster")
    });
    stop_agent(lab.node(3));
    as_root(lab.node(3), &format!("rm -r {IDENTITY} && mv /tmp/own {IDENTITY}"));
    lab.node(3).start_agent().unwrap();
    lab.wait_for_members().unwrap();
    ledger.ends_well();
}

/// Returns the fingerprints of the CAs that a node trusts.
fn authorities(node: &LabNode) -> Vec<String> {
    let shown: serde_json::Value = serde_json::from_str(&done(node, &["ca", "show", "--json"])).unwrap();
    let authorities = shown["ca"]["authorities"].as_array().unwrap().iter();
    authorities.map(|authority| authority[0].as_str().unwrap().to_owned()).collect()
}

fn stop_agent(node: &LabNode) {
    kill(node.agent_pid().unwrap());
    wait_for("the agent to exit", || node.agent_pid().is_none());
}

fn done(node: &LabNode, args: &[&str]) -> String {
    let done = node.homing(args).unwrap();
    assert_eq!(done.code, 0, "{args:?}: {}", String::from_utf8_lossy(&done.errors));
    done.text()
}

/// Directory with a node's key, its certificate and its trusted CAs.
const IDENTITY: &str = "/var/lib/homing/identity";
