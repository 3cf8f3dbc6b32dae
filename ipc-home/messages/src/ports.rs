//! The names and attributes of ports, and the list of them that each node publishes to the other nodes.

use std::path::Path;

use derive_more::Display;
use rustix::net::SocketType;
use serde::{Deserialize, Serialize};
use transport::KeyHash;

/// The complete list of a node's ports, which its agent sends to all other agents. Each list replaces the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortList {
    /// Orders the lists of one node: the agent's start time, and the number of lists that it has produced before.
    pub version: (u64, u64),
    /// Contact details of the node's relay, if one is running.
    pub relay: Option<RelayContact>,
    /// The ports, sorted by name.
    pub ports: Vec<Port>,
}

impl PortList {
    /// Returns whether the list has a port for which relays must run. The status ports below `node/`, which the relays
    /// serve themselves, do not count.
    #[must_use]
    pub fn has_relayed_ports(&self) -> bool {
        self.ports.iter().any(|port| !port.name.path().starts_with(NODE_INFO_DIR))
    }
}

/// The UDP port and key needed to connect to a node's relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayContact {
    /// UDP port on which the relay listens.
    pub udp_port: u16,
    /// Hash of the key that the relay generates at startup. A different key means a different relay process.
    pub key: KeyHash,
}

/// A port: one socket file or FIFO.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Path relative to the ports directory of its home.
    pub name: PortName,
    /// Socket type; `None` if no server is bound to it.
    pub kind: Option<SocketKind>,
    /// Inode number of the socket file or FIFO. It changes when a new server binds the same name.
    pub inode: u64,
    /// User ID of the port's owner.
    pub uid: u32,
    /// Group ID of the file.
    pub gid: u32,
    /// Permission bits, plus `S_IFIFO` for a FIFO, which has no `kind`.
    pub mode: u32,
    /// Whether connections are waiting in the listen backlog.
    pub has_backlog: bool,
}

impl Port {
    /// Returns whether the port is a FIFO. An older relay without FIFO support treats one as a socket without a server.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.mode & libc::S_IFIFO != 0
    }

    /// Returns the port's type as shown in tables, or `None` if it has no server.
    #[must_use]
    pub fn kind_name(&self) -> Option<&'static str> {
        match self.kind {
            Some(SocketKind::Stream) => Some("stream"),
            Some(SocketKind::Seqpacket) => Some("seqpacket"),
            Some(SocketKind::Datagram) => Some("datagram"),
            None => self.is_fifo().then_some("fifo"),
        }
    }
}

/// Socket type, as in socket(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SocketKind {
    /// `SOCK_STREAM`: a connection that carries bytes.
    Stream,
    /// `SOCK_SEQPACKET`: a connection that carries messages.
    Seqpacket,
    /// `SOCK_DGRAM`: messages without a connection.
    Datagram,
}

impl From<SocketKind> for SocketType {
    fn from(kind: SocketKind) -> SocketType {
        match kind {
            SocketKind::Stream => SocketType::STREAM,
            SocketKind::Seqpacket => SocketType::SEQPACKET,
            SocketKind::Datagram => SocketType::DGRAM,
        }
    }
}

/// A port's path relative to its home's ports directory. It is validated so that it cannot escape that directory, even
/// if a hostile peer sent it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct PortName(String);

impl PortName {
    /// Returns the name as a relative path.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    /// Returns the first path component, which is the directory of a user or service, or the whole name if it has no
    /// `/`.
    #[must_use]
    pub fn first_component(&self) -> PortName {
        PortName(self.0.split('/').next().unwrap_or(&self.0).to_owned())
    }
}

/// The error for a string that is not a valid [`PortName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a port name must be a relative path of at most {PATH_DEPTH_MAX} components and {PATH_BYTES_MAX} bytes, \
     without `.` or `..`"
)]
pub struct InvalidPortName;

impl TryFrom<String> for PortName {
    type Error = InvalidPortName;

    fn try_from(text: String) -> Result<PortName, InvalidPortName> {
        let is_file_name = |part: &str| !["", ".", ".."].contains(&part) && !part.contains(char::is_control);
        let is_short = text.len() <= PATH_BYTES_MAX && text.split('/').count() <= PATH_DEPTH_MAX;
        if is_short && text.split('/').all(is_file_name) { Ok(PortName(text)) } else { Err(InvalidPortName) }
    }
}

/// Name of the symlink in the ports root that points to this node's directory.
pub const HOME_SYMLINK_NAME: &str = "home";

/// Name of the directory in the ports root that has, for each port name, a symlink to one of its servers.
pub const ANY_SERVER_DIR: &str = "any";

/// Name of the directory in the ports root that has, for each port name, a directory of symlinks to all its servers.
pub const ALL_SERVERS_DIR: &str = "all";

/// Name of the subdirectory of a node's directory whose ports report information about that node.
pub const NODE_INFO_DIR: &str = "node";

/// Maximum length of a path in a `sockaddr_un`.
pub const PATH_BYTES_MAX: usize = 107;

/// Maximum number of ports of one node.
pub const PORTS_MAX: usize = 4096;

const PATH_DEPTH_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use transport::wire;

    use super::*;

    #[test]
    fn a_received_name_cannot_escape_its_directory() {
        let is_accepted = |text: &str| {
            let mut bytes = Vec::new();
            wire::encode(text, &mut bytes).unwrap();
            wire::decode::<PortName>(&bytes).is_ok()
        };
        assert!(["cache", "ana/db/.s.PGSQL.5432", "grün"].into_iter().all(is_accepted));
        for text in ["", "/etc", "../n2/x", "a/..", "a//b", "a/", "a\0", "a/b/c/d/e", &"x".repeat(108)] {
            assert!(!is_accepted(text), "{text}");
        }
    }

    #[test]
    fn a_name_has_at_most_107_bytes_and_4_parts() {
        let is_accepted = |text: &str| PortName::try_from(text.to_owned()).is_ok();
        assert!(is_accepted(&"x".repeat(107)) && !is_accepted(&"x".repeat(108)));
        assert!(is_accepted("a/b/c/d") && !is_accepted("a/b/c/d/e"));
    }
}
