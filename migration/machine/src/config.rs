//! Paths of a node's files, and the configuration files that identify the node.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

mod ports;

pub use ports::{InvalidPortRange, UdpPortRange};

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

    /// Returns the file that records a promotion or demotion. It overrides [`NodeFile::server`].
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

/// The node's identity and addresses, written once by `init` or `join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// UDP address on which the agent listens.
    pub listen: SocketAddr,
    /// Address that is advertised to peers, if it differs from `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announce: Option<SocketAddr>,
    /// Whether the user chose no address. The agent then listens on all addresses and picks one to advertise.
    #[serde(default)]
    pub everywhere: bool,
    /// Whether the node is a Raft server, which stores the replicated log.
    #[serde(default)]
    pub server: bool,
}

impl NodeFile {
    /// Returns the address that is advertised to peers.
    #[must_use]
    pub fn advertised(&self) -> SocketAddr {
        self.announce.unwrap_or(self.listen)
    }
}

/// Why a text cannot be the name of a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum NodeNameError {
    #[error("a node name must be 1 to {NODE_NAME_BYTES_MAX} characters from a-z, 0-9 and `-`, not `{0}`")]
    Malformed(String),
    #[error("`home` always means the home node and cannot be used as a node name")]
    Reserved,
    #[error("cannot derive a node name from the host name: {0}")]
    FromHostName(#[source] Box<NodeNameError>),
}

/// Validates a node name, which must be usable in host names, in file names and before a colon.
///
/// # Errors
/// Fails if the name is malformed or reserved.
pub fn parse_node_name(text: &str) -> Result<String, NodeNameError> {
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if text.is_empty() || text.len() > NODE_NAME_BYTES_MAX || !text.chars().all(is_name_char) {
        return Err(NodeNameError::Malformed(text.to_owned()));
    }
    if text == "home" {
        return Err(NodeNameError::Reserved);
    }
    Ok(text.to_owned())
}

/// Derives a node name from the machine's host name.
///
/// # Errors
/// Fails if the result is not a valid node name.
pub fn default_node_name() -> Result<String, NodeNameError> {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match node_name_from_host(host.trim()).as_str() {
        "" | "home" => Ok("node".into()),
        name => parse_node_name(name).map_err(|error| NodeNameError::FromHostName(Box::new(error))),
    }
}

/// Returns the default node name of a machine with this host name.
#[must_use]
pub fn node_name_from_host(host: &str) -> String {
    let first = host.split('.').next().unwrap_or_default().to_ascii_lowercase();
    first.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect()
}

/// Reads a small JSON file; `None` if it does not exist.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ConfigError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ConfigError::Read { path: path.to_owned(), source }),
    };
    let parsed = serde_json::from_slice(&text).map(Some);
    parsed.map_err(|source| ConfigError::Parse { path: path.to_owned(), source })
}

/// Atomically writes a small JSON file that only root can read.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    let text = serde_json::to_vec_pretty(value).map_err(|error| failed(error.into()))?;
    write_file(path, &text)
}

/// Replaces a file atomically. Only its owner can read it.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_file(path: &Path, content: &[u8]) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    let temp_path = path.with_added_extension("new");
    let mut options = fs::OpenOptions::new();
    let mut file =
        options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path).map_err(failed)?;
    io::Write::write_all(&mut file, content).and_then(|()| file.sync_all()).map_err(failed)?;
    fs::rename(&temp_path, path).map_err(failed)
}

/// Lists the files in `dir` that have this extension. A directory that cannot be read has none.
pub fn files_with_extension(dir: &Path, extension: &'static str) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(move |path| path.extension().is_some_and(|found| found == extension))
}

fn create_dir(path: &Path, mode: u32) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)
}

/// An error in accessing one of the node's files or directories.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ConfigError {
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is damaged", path.display())]
    Parse { path: PathBuf, source: serde_json::Error },
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
}

/// The agents' UDP port.
pub const AGENT_PORT: u16 = 7749;

/// Default state directory.
pub const STATE_DIR: &str = "/var/lib/homing";

/// Default run directory, which holds the sockets.
pub const RUN_DIR: &str = "/run/homing";

/// Returns the path of a file of a process's home warden. `kind` is the file name extension.
#[must_use]
pub fn home_warden_file(wardens: &Path, pid: u32, start_ticks: u64, kind: &str) -> PathBuf {
    wardens.join(format!("home-{pid}-{start_ticks}.{kind}"))
}

/// Extension of the file beside a home warden's socket that records why its family was lost. It is written before the
/// processes exit and stays until they are reaped; then the agent reports the loss and removes it.
pub const LOST_EXTENSION: &str = "lost";

/// Extension used instead of [`LOST_EXTENSION`] if the agent has already reported that the family was lost.
pub const LOSS_REPORTED_EXTENSION: &str = "known-lost";

/// Extension of the file beside a home warden's socket that names a program that came home by itself, with the reason
/// on the next line. It exists until the agent has reported it.
pub const CAME_HOME_EXTENSION: &str = "came-home";

/// Extension of the file beside a guest warden's socket that records that the warden exited because home stopped
/// responding.
pub const HOME_UNREACHABLE_EXTENSION: &str = "unheard";

/// Extension of the file beside a guest warden's socket that holds its family's CPU time. It outlives the warden until
/// an agent has read it.
pub const CPU_TIME_EXTENSION: &str = "cpu-time";

/// Default lease of a family that is away, in seconds.
pub const DEFAULT_LEASE_S: u32 = 120;

/// The variable that turns recovery off for a program and its descendants, with any value but `on`.
pub const RECOVERY_VARIABLE: &str = "HOMING_RECOVERY";

/// The variable in which an agent gives its wardens the directory for recovery points. The warden of an older release
/// would reject a flag.
pub const RECOVERY_DIR_VARIABLE: &str = "HOMING_RECOVERY_DIR";

/// Default UDP port range of the wardens.
pub const WARDEN_UDP_PORTS: &str = "7750-8749";

/// Maximum length of a node name: that of a host name label.
const NODE_NAME_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests;
