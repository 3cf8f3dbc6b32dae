//! The TCP sockets and pseudo-terminals of a tree. These types are stored data too.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use machine::pid::HomePid;
use serde::{Deserialize, Serialize};

use super::{SavedPath, SocketOption};

/// A TCP socket that listens, and has no connection to accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TcpListener {
    /// The address and the port as text, such as `[::1]:80`.
    pub(crate) name: SavedPath,
    pub(crate) backlog: u32,
    pub(crate) options: Vec<SocketOption>,
}

/// A TCP connection within one machine, all of whose bytes have reached their receivers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TcpConnection {
    /// The end that has called `connect` comes first.
    pub(crate) ends: [TcpEnd; 2],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TcpEnd {
    /// An IPv6 socket has a mapped address if the connection uses IPv4.
    pub(crate) address: SocketAddr,
    #[serde(with = "transport::wire::bytes")]
    pub(crate) unread: Vec<u8>,
    pub(crate) is_shut_for_reading: bool,
    /// This is also set for an end that is closed, to which no descriptor refers.
    pub(crate) is_shut_for_writing: bool,
    /// The options that must be set before the handshake.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) early_options: Vec<SocketOption>,
    pub(crate) options: Vec<SocketOption>,
}

/// A pseudo-terminal whose master is in the tree. Its slave is in the tree too, or closed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terminal {
    /// The path of the slave, such as `/dev/pts/3`.
    pub(crate) name: SavedPath,
    /// The permissions of that path.
    pub(crate) mode: u32,
    /// A `struct termios2`.
    #[serde(with = "transport::wire::bytes")]
    pub(crate) attributes: Vec<u8>,
    /// A `struct winsize`.
    pub(crate) size: [u16; 4],
    /// The bytes that the master has yet to read.
    #[serde(with = "transport::wire::bytes")]
    pub(crate) output: Vec<u8>,
    /// The start of a line of input, which the slave cannot read yet.
    #[serde(with = "transport::wire::bytes")]
    pub(crate) unfinished_line: Vec<u8>,
    /// The only process that has it as its controlling terminal. It leads its session, and is in the foreground.
    pub(crate) controller: Option<HomePid>,
}

impl TcpListener {
    pub(crate) fn new(address: SocketAddr, backlog: u32, options: Vec<SocketOption>) -> TcpListener {
        TcpListener { name: PathBuf::from(address.to_string()).into(), backlog, options }
    }

    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        self.name.to_string().parse().map_err(io::Error::other)
    }
}

impl TcpEnd {
    /// Returns an end that its process has closed.
    pub(crate) fn closed(address: SocketAddr) -> TcpEnd {
        TcpEnd {
            address,
            unread: Vec::new(),
            is_shut_for_reading: false,
            is_shut_for_writing: true,
            early_options: Vec::new(),
            options: Vec::new(),
        }
    }
}
