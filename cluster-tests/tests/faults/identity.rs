//! Cloned disks: only one running node may use an identity.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Finished, Ground, LabNode, Program, Running, User};
use cluster_tests::support::{PATIENCE, migrate, times, wait_for};

use super::case::cluster_with;

/// A second machine starts with a copy of the disk of `n2`, while `n2` is home to one migrated program and guest to
/// another. Neither program is affected, and the clone reports that it is a copy.
pub(crate) fn a_copied_disk(ground: Ground) {
    // Make n2 a Raft server, so that a vote is at stake.
    let lab = cluster_with(ground, 4, |lab| lab.start_cluster_with(3).unwrap());
    let from_it = start_counter(lab.node(2));
    migrate_from(lab.node(2), from_it.pid(), "n3");
    let to_it = start_counter(lab.node(1));
    migrate(&lab, to_it.pid(), "n2");
    // The fourth machine becomes the copy.
    let copy = lab.node(4);
    let left = copy.homing(&["leave"]).unwrap();
    assert_eq!(left.code, 0, "{}", said(&left));
    wait_for("the agent of n4 to exit", || copy.agent_pid().is_none());
    let own = format!("{}:7749", copy.address());
    for turn in 0..times(2, 20) {
        copy_disk(lab.node(2), copy);
        let mut agent = vec!["agent", "--allow-root", "--no-balance"];
        if turn % 2 == 0 {
            // With a new listen address, the clone itself checks whether the original still runs at the old one.
            agent.extend(["--listen", &own]);
        } else {
            // With an edited state file, the clone cannot see that its address changed, so its peers must detect it.
            let file = "/var/lib/homing/node.json";
            let node = String::from_utf8(copy.read_file(file).unwrap()).unwrap();
            let former = format!("{}:7749", lab.node(2).address());
            assert!(node.contains(&former), "{node}");
            copy.write_file(file, node.replace(&former, &own).as_bytes()).unwrap();
        }
        let refused = copy.homing(&agent).unwrap();
        assert_eq!(refused.code, 1, "{}", said(&refused));
        assert!(said(&refused).contains("this machine is a copy of n2"), "{}", said(&refused));
        assert!(said(&refused).contains("homing leave --force"), "{}", said(&refused));
        // The clone remembers its rejection, so it cannot remove the original from the cluster with `leave`.
        let again = copy.homing(&["leave"]).unwrap();
        assert_ne!(again.code, 0);
        thread::sleep(LOOK);
    }
    let forgotten = copy.homing(&["leave", "--force"]).unwrap();
    assert_eq!(forgotten.code, 0, "{}", said(&forgotten));
    assert!(
        said(&lab.node(1).homing(&["node", "revoke", "n2"]).unwrap()).contains("programs"),
        "the clone affected the original n2"
    );
    for (node, program) in [(lab.node(2), from_it), (lab.node(1), to_it)] {
        migrate_from(node, program.pid(), "home");
        node.write_file("/tmp/stop", b"").unwrap();
        let finished = program.finish(PATIENCE).unwrap();
        assert_eq!(finished.code, 0, "{}", lab.node(2).logs());
    }
}

fn start_counter(node: &LabNode) -> Running {
    let count = "while [ ! -e /tmp/stop ]; do i=$((i+1)); done";
    node.exec(&Program::new("sh").args(&["-c", count]).user(User::Worker)).unwrap()
}

fn migrate_from(node: &LabNode, pid: u32, to: &str) {
    let moved = node.homing(&["move", &pid.to_string(), to]).unwrap();
    assert_eq!(moved.code, 0, "{}", said(&moved));
}

fn said(finished: &Finished) -> String {
    String::from_utf8_lossy(&finished.errors).into_owned()
}

/// Copies a node's state directory, as cloning its virtual machine would.
fn copy_disk(from: &LabNode, to: &LabNode) {
    let state = |node: &LabNode| format!("/proc/{}/root/var/lib/homing", node.init_pid());
    let _ = fs::remove_dir_all(Path::new(&state(to)));
    let copied = Command::new("cp").args(["-aT", &state(from), &state(to)]).status().unwrap();
    assert!(copied.success());
}

/// Longer than the cluster would take to terminate the original's programs if it mistook the clone for a restart.
const LOOK: Duration = Duration::from_millis(600);
