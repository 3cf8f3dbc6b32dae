//! The file locations of `homing dev`.

use std::path::PathBuf;

use machine::config::NodeDirs;

/// The paths of one `homing dev`. They are all below the run directory, so that the next invocation finds them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DevPaths {
    /// The run directory, as given by `--run-dir`.
    pub run_dir: PathBuf,
    /// The socket of the first node's agent, which every verb uses by default.
    pub first_agent_socket: PathBuf,
}

impl DevPaths {
    /// Returns the directory that contains all files of the dev cluster except the first agent's socket. It is
    /// removed with the cluster.
    #[must_use]
    pub fn cluster_dir(&self) -> PathBuf {
        self.run_dir.join("dev")
    }

    /// Returns the path of the symlink to the first node's ports, at the location where programs expect them.
    #[must_use]
    pub fn ports_symlink(&self) -> PathBuf {
        NodeDirs { state_dir: PathBuf::new(), run_dir: self.run_dir.clone() }.ports_root()
    }

    /// Returns the path of the daemon's socket.
    #[must_use]
    pub fn daemon_socket(&self) -> PathBuf {
        self.cluster_dir().join("keeper.sock")
    }

    /// Returns the state and run directories of a node.
    #[must_use]
    pub fn node_dirs(&self, name: &str) -> NodeDirs {
        let node = self.cluster_dir().join(name);
        NodeDirs { state_dir: node.join("state"), run_dir: node.join("run") }
    }

    /// Returns the path of the log of a node's agent.
    #[must_use]
    pub fn agent_log(&self, name: &str) -> PathBuf {
        self.cluster_dir().join(name).join("agent.log")
    }
}

/// Name of the dev node that is this machine itself.
pub const FIRST_NODE: &str = "n1";

/// Returns the name of dev node `number`, counting from 1.
#[must_use]
pub fn node_name(number: u8) -> String {
    format!("n{number}")
}
