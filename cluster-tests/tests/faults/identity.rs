//! Cloned disks: only one running node may use an identity.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Backend, LabNode, Program, ProgramOutput, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, repetitions, wait_for};

use super::fixture::cluster_with;

/// A second machine starts with a copy of the disk of `n2`, while `n2` is home to one migrated program and guest to
/// another. Neither program is affected, and the clone reports that it is a copy.
pub(crate) fn a_clone_of_a_running_node_is_rejected(backend: Backend) {
    // Make n2 a Raft server, so that a vote is at stake.
    let lab = cluster_with(backend, 4, |lab| lab.start_cluster_with_servers(3).unwrap());
    let program_from_n2 = start_counter(lab.node(2));
    migrate_from(lab.node(2), program_from_n2.pid(), "n3");
    let program_at_n2 = start_counter(lab.node(1));
    migrate(&lab, program_at_n2.pid(), "n2");
    // The fourth machine becomes the copy.
    let copy = lab.node(4);
    let left = copy.homing(&["leave"]).unwrap();
    assert_eq!(left.code, 0, "{}", stderr_text(&left));
    wait_for("the agent of n4 to exit", || copy.agent_pid().is_none());
    let clone_address = format!("{}:7749", copy.address());
    for round in 0..repetitions(2, 20) {
        copy_disk(lab.node(2), copy);
        let mut agent = vec!["agent", "--allow-root", "--no-balance"];
        if round % 2 == 0 {
            // With a new listen address, the clone itself checks whether the original still runs at the old one.
            agent.extend(["--listen", &clone_address]);
        } else {
            // With an edited state file, the clone cannot see that its address changed, so its peers must detect it.
            let file = "/var/lib/homing/node.json";
            let node = String::from_utf8(copy.read_file(file).unwrap()).unwrap();
            let original_address = format!("{}:7749", lab.node(2).address());
            assert!(node.contains(&original_address), "{node}");
            copy.write_file(file, node.replace(&original_address, &clone_address).as_bytes()).unwrap();
        }
        let refused = copy.homing(&agent).unwrap();
        assert_eq!(refused.code, 1, "{}", stderr_text(&refused));
        assert!(stderr_text(&refused).contains("this machine is a copy of n2"), "{}", stderr_text(&refused));
        assert!(stderr_text(&refused).contains("homing leave --force"), "{}", stderr_text(&refused));
        // The clone remembers its rejection, so it cannot remove the original from the cluster with `leave`.
        let again = copy.homing(&["leave"]).unwrap();
        assert_ne!(again.code, 0);
        thread::sleep(OBSERVATION_TIME);
    }
    let forced_leave = copy.homing(&["leave", "--force"]).unwrap();
    assert_eq!(forced_leave.code, 0, "{}", stderr_text(&forced_leave));
    assert!(
        stderr_text(&lab.node(1).homing(&["node", "revoke", "n2"]).unwrap()).contains("programs"),
        "the clone affected the original n2"
    );
    for (node, program) in [(lab.node(2), program_from_n2), (lab.node(1), program_at_n2)] {
        migrate_from(node, program.pid(), "home");
        node.write_file("/tmp/stop", b"").unwrap();
        let finished = program.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", lab.node(2).logs());
    }
}

fn start_counter(node: &LabNode) -> RunningProgram {
    let count = "while [ ! -e /tmp/stop ]; do i=$((i+1)); done";
    node.exec(&Program::new("sh").args(&["-c", count]).user(User::Worker)).unwrap()
}

fn migrate_from(node: &LabNode, pid: u32, to: &str) {
    let moved = node.homing(&["move", &pid.to_string(), to]).unwrap();
    assert_eq!(moved.code, 0, "{}", stderr_text(&moved));
}

fn stderr_text(finished: &ProgramOutput) -> String {
    String::from_utf8_lossy(&finished.stderr).into_owned()
}

/// Copies a node's state directory, as cloning its virtual machine would.
fn copy_disk(from: &LabNode, to: &LabNode) {
    let state = |node: &LabNode| format!("/proc/{}/root/var/lib/homing", node.init_pid());
    let _ = fs::remove_dir_all(Path::new(&state(to)));
    let copied = Command::new("cp").args(["-aT", &state(from), &state(to)]).status().unwrap();
    assert!(copied.success());
}

/// Longer than the cluster would take to terminate the original's programs if it mistook the clone for a restart.
const OBSERVATION_TIME: Duration = Duration::from_millis(600);
