//! Where a node keeps its things, and the files that say which node this is.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

mod ports;

pub use ports::Ports;

/// The directories of one node. Several nodes on one machine need different ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dirs {
    /// What outlives a reboot: certificates, members, tokens.
    pub state: PathBuf,
    /// What does not: sockets and logs.
    pub run: PathBuf,
}

impl Dirs {
    /// The socket on which the agent answers the command line.
    #[must_use]
    pub fn agent_socket(&self) -> PathBuf {
        self.run.join("agent.sock")
    }

    /// Where wardens keep their sockets, so that a restarted agent finds them.
    #[must_use]
    pub fn wardens(&self) -> PathBuf {
        self.run.join("wardens")
    }

    /// Where the ports of all nodes have their paths.
    #[must_use]
    pub fn ports(&self) -> PathBuf {
        self.run.join("port")
    }

    /// Which node this is.
    #[must_use]
    pub fn node_file(&self) -> PathBuf {
        self.state.join("node.json")
    }

    /// The certificate and key of this node.
    #[must_use]
    pub fn identity(&self) -> PathBuf {
        self.state.join("identity")
    }

    /// The cluster's authority, only on the node that made the cluster.
    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.state.join("authority")
    }

    /// The other members.
    #[must_use]
    pub fn members_file(&self) -> PathBuf {
        self.state.join("members.json")
    }

    /// What the cluster agrees on, at a server.
    #[must_use]
    pub fn cluster_log(&self) -> PathBuf {
        self.state.join("cluster.redb")
    }

    /// The records of submitted jobs whose home this node is.
    #[must_use]
    pub fn jobs(&self) -> PathBuf {
        self.state.join("jobs")
    }

    /// Is there as long as what it is named after holds for the node.
    #[must_use]
    pub fn flag(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// What earlier runs of programs were like.
    #[must_use]
    pub fn profiles(&self) -> PathBuf {
        self.state.join("profiles.json")
    }

    /// Makes the run directories: the agent's socket is for every user, the wardens' sockets for root alone.
    ///
    /// # Errors
    /// When a directory cannot be made.
    pub fn make_run(&self) -> Result<(), ConfigError> {
        make_dir(&self.run, 0o755)?;
        make_dir(&self.wardens(), 0o700)
    }

    /// Removes everything that makes this machine a node of a cluster, the file that says so first.
    ///
    /// # Errors
    /// When something cannot be removed.
    pub fn forget_node(&self) -> Result<(), ConfigError> {
        let files = [self.node_file(), self.members_file(), self.cluster_log()];
        let removed = files.into_iter().map(|path| (fs::remove_file(&path), path));
        let dirs = [self.identity(), self.authority()];
        for (result, path) in removed.chain(dirs.into_iter().map(|path| (fs::remove_dir_all(&path), path))) {
            match result {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(ConfigError::Write { path, source });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes the state directory, for root alone.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn make_state(&self) -> Result<(), ConfigError> {
        make_dir(&self.state, 0o700)?;
        make_dir(&self.jobs(), 0o700)
    }
}

/// Which node this is: written once by `init` or `join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// Where its agent listens (UDP).
    pub listen: SocketAddr,
    /// Where others reach it, if that is elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announce: Option<SocketAddr>,
    /// Nobody has chosen the address: the agent listens at all that the machine has, and tells the others which one to use.
    #[serde(default)]
    pub everywhere: bool,
    /// Whether it keeps the log of what the cluster agrees on.
    #[serde(default)]
    pub server: bool,
}

impl NodeFile {
    /// Where others are told that they reach it.
    #[must_use]
    pub fn told(&self) -> SocketAddr {
        self.announce.unwrap_or(self.listen)
    }
}

/// Checks a node's name: it appears in host names, in file names and before a colon.
///
/// # Errors
/// A sentence that says what a name may be.
pub fn node_name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if text.is_empty() || text.len() > NODE_NAME_BYTES_MAX || !text.chars().all(plain) {
        return Err(format!("a node name is 1 to {NODE_NAME_BYTES_MAX} of a-z, 0-9 and `-`, not `{text}`"));
    }
    if text == "home" {
        return Err("`home` always means the home node and cannot name one".into());
    }
    Ok(text.to_owned())
}

/// Makes a node name of the machine's host name.
///
/// # Errors
/// A sentence that says why that is none.
pub fn default_node_name() -> Result<String, String> {
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match host_as_node(host.trim()).as_str() {
        "" | "home" => Ok("node".into()),
        name => node_name(name).map_err(|why| format!("the host name makes no node name: {why}")),
    }
}

/// The name that a machine of this host name has as a node, unless it was given another one.
#[must_use]
pub fn host_as_node(host: &str) -> String {
    let first = host.split('.').next().unwrap_or_default().to_ascii_lowercase();
    first.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect()
}

/// Reads a small JSON file; `None` if it does not exist.
///
/// # Errors
/// When it cannot be read or means nothing.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ConfigError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ConfigError::Read { path: path.to_owned(), source }),
    };
    serde_json::from_slice(&text)
        .map(Some)
        .map_err(|source| ConfigError::Parse { path: path.to_owned(), source })
}

/// Writes a small JSON file for root alone, so that a reader sees the old or the new one and never a half.
///
/// # Errors
/// When it cannot be written.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    let text = serde_json::to_vec_pretty(value).map_err(|error| failed(error.into()))?;
    let next = path.with_extension("json.new");
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&next).map_err(failed)?;
    io::Write::write_all(&mut file, &text).and_then(|()| file.sync_all()).map_err(failed)?;
    fs::rename(&next, path).map_err(failed)
}

fn make_dir(path: &Path, mode: u32) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)
}

/// A file or directory of the node that cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// It is there but cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The kernel's reason.
        source: io::Error,
    },
    /// Its text means nothing.
    #[error("{} is damaged", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where in it.
        source: serde_json::Error,
    },
    /// It cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The kernel's reason.
        source: io::Error,
    },
}

/// The agents' UDP port.
pub const AGENT_PORT: u16 = 7749;

/// Where the state is kept unless a flag says otherwise.
pub const STATE_DIR: &str = "/var/lib/homing";

/// Where sockets are unless a flag says otherwise.
pub const RUN_DIR: &str = "/run/homing";

/// What the home warden of a process has among the files of wardens, by its kind.
#[must_use]
pub fn home_warden_file(wardens: &Path, pid: u32, start_ticks: u64, kind: &str) -> PathBuf {
    wardens.join(format!("home-{pid}-{start_ticks}.{kind}"))
}

/// Beside a home warden's socket, a file that says why its family was lost. It is there before the processes end, and as
/// long as they are not reaped; then the agent tells it and removes it.
pub const LOST_FILE: &str = "lost";

/// The same for a loss that the agent has told already.
pub const KNOWN_LOST_FILE: &str = "known-lost";

/// Beside a home warden's socket, a file with the name of a program that has come home by itself, and on the next line what for. It is there
/// until the agent tells it.
pub const CAME_HOME_FILE: &str = "came-home";

/// Beside a guest warden's socket, a file that says that it has ended since home has not answered it.
pub const UNHEARD_FILE: &str = "unheard";

/// Beside a guest warden's socket, the CPU time of its family. It outlives the warden until an agent has read it.
pub const CPU_TIME_FILE: &str = "cpu-time";

/// The lease of a family that is away, in seconds, unless something else is asked for.
pub const LEASE_S: u32 = 120;

/// The wardens' UDP ports unless a flag says otherwise.
pub const WARDEN_PORTS: &str = "7750-8749";

/// The longest host name label.
const NODE_NAME_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests;
