//! The file locations of `homing dev`.

use std::path::PathBuf;

use machine::config::Dirs;

/// The paths of one `homing dev`. They are all below the run directory, so that the next invocation finds them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DevPaths {
    /// The run directory, as given by `--run-dir`.
    pub run: PathBuf,
    /// The socket of the first node's agent, which every verb uses by default.
    pub socket: PathBuf,
}

impl DevPaths {
    /// Returns the directory that contains all files of the dev cluster except the first agent's socket. It is
    /// removed with the cluster.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.run.join("dev")
    }

    /// Returns the path of the symlink to the first node's ports, at the location where programs expect them.
    #[must_use]
    pub fn ports(&self) -> PathBuf {
        Dirs { state: PathBuf::new(), run: self.run.clone() }.ports()
    }

    /// Returns the path of the daemon's socket.
    #[must_use]
    pub fn daemon_socket(&self) -> PathBuf {
        self.root().join("keeper.sock")
    }

    /// Returns the state and run directories of a node.
    #[must_use]
    pub fn node(&self, name: &str) -> Dirs {
        let node = self.root().join(name);
        Dirs { state: node.join("state"), run: node.join("run") }
    }

    /// Returns the path of the log of a node's agent.
    #[must_use]
    pub fn agent_log(&self, name: &str) -> PathBuf {
        self.root().join(name).join("agent.log")
    }
}

/// Name of the dev node that is this machine itself.
pub const FIRST_NODE: &str = "n1";

/// Returns the name of dev node `number`, counting from 1.
#[must_use]
pub fn node_name(number: u8) -> String {
    format!("n{number}")
}
