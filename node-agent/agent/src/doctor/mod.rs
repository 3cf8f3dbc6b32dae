//! `homing doctor`: checks this machine's requirements and suggests a fix for each one that is not met. It changes
//! nothing.

use std::fs;
use std::net::IpAddr;

use machine::config::{NodeDirs, UdpPortRange};
use serde::Serialize;

mod cgroups;
mod file_cache;
mod hardware;
mod kernel;
mod logind;
mod network;
mod servers;
mod space;
mod users;

pub use network::connectivity_checks;
pub use servers::servers_check;
pub use users::{check_user_names, without_privileged_checks};

/// The result of one check of `homing doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// Name of the check.
    pub name: &'static str,
    /// Whether the check passed.
    pub state: CheckStatus,
    /// What the check found on this machine, as text for the user.
    pub detail: String,
    /// The suggested fix, or `None` if none is needed or possible.
    pub fix: Option<String>,
}

/// Whether this machine meets the requirement that a check tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum CheckStatus {
    /// The requirement is met.
    Ok,
    /// Migration works, but with a limitation worth knowing.
    Note,
    /// Migrations will fail.
    #[strum(serialize = "FAIL")]
    Fail,
}

/// The directories and addresses that this machine's node uses or will use, which `homing doctor` checks.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    /// The node's state and run directories.
    pub dirs: NodeDirs,
    /// The node's IP address, or `None` if it is in no cluster yet.
    pub ip: Option<IpAddr>,
    /// The agent's UDP port.
    pub agent_port: u16,
    /// The wardens' UDP ports.
    pub ports: UdpPortRange,
    /// Whether the node's agent is running, in which case its UDP port is expected to be in use.
    pub is_agent_running: bool,
    /// Whether that agent has turned the file cache off.
    pub is_file_cache_off: bool,
}

/// Checks this machine's kernel, hardware and network, without contacting other nodes.
#[must_use]
pub fn run_checks(installation: &NodeSetup) -> Vec<Check> {
    [
        kernel::checks(),
        hardware::checks(&installation.dirs),
        vec![logind::check_logout(), space::check_space(&installation.dirs)],
        vec![file_cache::check_file_cache(installation.is_file_cache_off)],
        network::checks(installation),
    ]
    .concat()
}

impl Check {
    pub(crate) fn ok(name: &'static str, detail: impl Into<String>) -> Check {
        Check { name, state: CheckStatus::Ok, detail: detail.into(), fix: None }
    }

    fn note(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { name, state: CheckStatus::Note, detail: detail.into(), fix: Some(fix.into()) }
    }

    pub(crate) fn fail(name: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { name, state: CheckStatus::Fail, detail: detail.into(), fix: Some(fix.into()) }
    }
}

/// Reads a file and trims whitespace. Returns an empty string if it cannot be read.
fn read_trimmed(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_that_is_not_ok_names_a_fix() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = NodeDirs { state_dir: dir.path().join("state"), run_dir: dir.path().join("run") };
        let ports = "40000-40009".parse().unwrap();
        let installation = NodeSetup {
            dirs,
            ip: None,
            agent_port: 40010,
            ports,
            is_agent_running: false,
            is_file_cache_off: false,
        };
        let checks = run_checks(&installation);
        assert!(checks.len() >= 15, "{}", checks.len());
        for check in &checks {
            assert!(!check.detail.is_empty(), "{check:?}");
            assert_eq!(check.state == CheckStatus::Ok, check.fix.is_none(), "{check:?}");
        }
        let mut names: Vec<_> = checks.iter().map(|check| check.name).collect();
        names.dedup();
        assert_eq!(names.len(), checks.len(), "check names should be unique");
    }
}
