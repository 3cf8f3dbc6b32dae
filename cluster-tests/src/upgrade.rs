//! Nodes that run another release of homing until a test upgrades them.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "test helpers may panic")]

use std::fs;
use std::path::Path;

use tempfile::TempPath;

use crate::lab::{Lab, LabNode, homing, programs_dir};
use crate::support::restart_agents;

/// A node's own `homing` binary, which is at first a copy of another release.
#[derive(Debug)]
pub struct Installation {
    binary: TempPath,
    node: usize,
}

impl Installation {
    /// Installs `release` on a node whose agent has not been started yet.
    #[must_use]
    pub fn new(lab: &Lab, node: usize, release: &Path) -> Installation {
        // The nodes see no other directory, and tests recognize homing's processes by the end of the name.
        let name = format!("lab-{}-n{node}-homing", std::process::id());
        let binary = TempPath::try_from_path(programs_dir().unwrap().join(name)).unwrap();
        fs::copy(release, &binary).unwrap();
        lab.node(node).set_homing_binary(binary.to_path_buf());
        Installation { binary, node }
    }

    /// Replaces the binary by this build, as a package manager does, and restarts the agent.
    pub fn upgrade(&self, lab: &Lab) {
        let replacement = self.binary.with_extension("new");
        fs::hard_link(homing().unwrap(), &replacement).unwrap();
        fs::rename(&replacement, &self.binary).unwrap();
        restart_agents(lab, self.node..=self.node, &[], &[]);
    }
}

/// Asserts that `move` exits with code 8 and that `why` names the version as the reason.
#[track_caller]
pub fn assert_refused_for_version(home: &LabNode, pid: u32, to: &str) {
    let pid = pid.to_string();
    let moved = home.homing(&["move", &pid, to]).unwrap();
    let message = String::from_utf8_lossy(&moved.stderr);
    println!("{message}");
    assert!(moved.code == 8 && message.contains("version"), "exit code {}: {message}", moved.code);
    let why = home.homing(&["why", &pid, to]).unwrap().text();
    // `home` may run an earlier release, which has the second wording.
    let is_refused = why.contains("cannot move there") || why.contains("can: no");
    assert!(is_refused && why.contains("version"), "{why}");
}
