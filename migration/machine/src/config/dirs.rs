//! The paths of a node's files.

use std::path::PathBuf;
use std::{fs, io};

use super::files::{ConfigError, create_dir};

/// The directories of one node. Several nodes on one machine need different ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDirs {
    /// Persistent state that survives a reboot: certificates, members, tokens.
    pub state_dir: PathBuf,
    /// Runtime files that do not survive a reboot: sockets and logs.
    pub run_dir: PathBuf,
}

impl NodeDirs {
    /// Returns the path of the socket on which the agent serves the CLI.
    #[must_use]
    pub fn agent_socket(&self) -> PathBuf {
        self.run_dir.join("agent.sock")
    }

    /// Returns the directory of the wardens' sockets, where a restarted agent finds them.
    #[must_use]
    pub fn wardens_dir(&self) -> PathBuf {
        self.run_dir.join("wardens")
    }

    /// Returns the ports root, which holds the ports of all nodes.
    #[must_use]
    pub fn ports_root(&self) -> PathBuf {
        self.run_dir.join("port")
    }

    /// Returns the path of the file that identifies this node.
    #[must_use]
    pub fn node_file(&self) -> PathBuf {
        self.state_dir.join("node.json")
    }

    /// Returns the directory with this node's certificate and key.
    #[must_use]
    pub fn identity_dir(&self) -> PathBuf {
        self.state_dir.join("identity")
    }

    /// Returns the directory of the cluster's CA, which exists only on the node that created the cluster.
    #[must_use]
    pub fn ca_dir(&self) -> PathBuf {
        self.state_dir.join("authority")
    }

    /// Returns the path of the file that lists the other members.
    #[must_use]
    pub fn members_file(&self) -> PathBuf {
        self.state_dir.join("members.json")
    }

    /// Returns the path of the text about a restored backup, which the next agent turns into an event.
    #[must_use]
    pub fn restore_notice_file(&self) -> PathBuf {
        self.state_dir.join("restored")
    }

    /// Returns the path of the Raft log database, which only Raft servers have.
    #[must_use]
    pub fn raft_log_file(&self) -> PathBuf {
        self.state_dir.join("cluster.redb")
    }

    /// Returns the file that records a promotion or demotion. It overrides [`NodeFile::server`](super::NodeFile::server).
    #[must_use]
    pub fn role_file(&self) -> PathBuf {
        self.state_dir.join("role.json")
    }

    /// Returns the directory with the records of submitted jobs whose home is this node.
    #[must_use]
    pub fn jobs_dir(&self) -> PathBuf {
        self.state_dir.join("jobs")
    }

    /// Returns the path of the file with the agent's event log.
    #[must_use]
    pub fn events_file(&self) -> PathBuf {
        self.state_dir.join("events")
    }

    /// Returns the path of the file in which the agent hands the replicated state to `homing backup create`.
    #[must_use]
    pub fn exported_state_file(&self) -> PathBuf {
        self.state_dir.join("exported-state")
    }

    /// Returns the path of the file in which a Raft server records that it was removed from the cluster.
    #[must_use]
    pub fn removal_file(&self) -> PathBuf {
        self.state_dir.join("removal.json")
    }

    /// Returns the path of a flag file, which exists while the named condition applies to the node.
    #[must_use]
    pub fn node_flag_file(&self, name: &str) -> PathBuf {
        self.state_dir.join(name)
    }

    /// Returns the path of the file with the recorded resource usage of earlier program runs.
    #[must_use]
    pub fn profiles_file(&self) -> PathBuf {
        self.state_dir.join("profiles.json")
    }

    /// Creates the run directories. All users can reach the agent's socket, but only root the wardens' sockets.
    ///
    /// # Errors
    /// Fails if a directory cannot be created.
    pub fn create_run_dirs(&self) -> Result<(), ConfigError> {
        create_dir(&self.run_dir, 0o755)?;
        create_dir(&self.wardens_dir(), 0o700)
    }

    /// Removes all files that make this machine a cluster node, starting with the node file.
    ///
    /// # Errors
    /// Fails if a file or directory cannot be removed.
    pub fn remove_node_files(&self) -> Result<(), ConfigError> {
        let files = [
            self.node_file(),
            self.members_file(),
            self.raft_log_file(),
            self.role_file(),
            self.events_file(),
            self.exported_state_file(),
            self.restore_notice_file(),
            self.removal_file(),
        ];
        let removed = files.into_iter().map(|path| (fs::remove_file(&path), path));
        let dirs = [self.identity_dir(), self.ca_dir()];
        for (result, path) in removed.chain(dirs.into_iter().map(|path| (fs::remove_dir_all(&path), path))) {
            if let Err(source) = result
                && source.kind() != io::ErrorKind::NotFound
            {
                return Err(ConfigError::Write { path, source });
            }
        }
        Ok(())
    }

    /// Creates the state directory, accessible only to root.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn create_state_dirs(&self) -> Result<(), ConfigError> {
        create_dir(&self.state_dir, 0o700)?;
        create_dir(&self.jobs_dir(), 0o700)
    }
}
