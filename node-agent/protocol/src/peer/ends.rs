//! The ends of pipes and connections, from which `homing flows` finds the programs that communicate.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// One end of a pipe or connection that a process has open.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenEnd {
    /// PID of the process at home.
    pub pid: u32,
    /// Command name of the process.
    pub command: String,
    /// Identifies this end, so that it can be matched with the opposite one.
    pub end: EndId,
    /// Inode number of the pipe or socket.
    pub inode: u64,
    /// Bytes received so far, if the kernel counts them.
    pub received_bytes: Option<u64>,
}

/// Identifies one end of a pipe or connection, so that the opposite end can be derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EndId {
    /// An end of a pipe.
    Pipe {
        /// Inode number, which both ends share.
        inode: u64,
        /// Whether this is the write end.
        writes: bool,
    },
    /// A connected Unix socket.
    Unix {
        /// Inode number of this socket.
        local: u32,
        /// Inode number of its peer.
        remote: u32,
    },
    /// A connected TCP socket.
    Tcp {
        /// Address of this socket.
        local: SocketAddr,
        /// Address of its peer.
        remote: SocketAddr,
    },
}

impl EndId {
    /// Returns the other end of the same pipe or connection.
    #[must_use]
    pub fn opposite(self) -> EndId {
        match self {
            EndId::Pipe { inode, writes } => EndId::Pipe { inode, writes: !writes },
            EndId::Unix { local, remote } => EndId::Unix { local: remote, remote: local },
            EndId::Tcp { local, remote } => EndId::Tcp { local: remote, remote: local },
        }
    }
}
