//! Errors that keep an agent from starting or running.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use machine::config::ConfigError;
use thiserror::Error;
use transport::endpoint::EndpointError;
use transport::identity::IdentityError;

/// An error that keeps an agent from starting or running.
#[derive(Debug, Error)]
pub enum AgentError {
    /// The machine has not joined a cluster.
    #[error("this machine is in no cluster: {} contains no node state", state.display())]
    NotInCluster {
        /// The state directory.
        state: PathBuf,
    },
    /// One of the node's state or configuration files cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node's key or certificate cannot be used.
    #[error("cannot load the node's key or certificate")]
    Identity(#[from] IdentityError),
    /// Another agent is already running for this node.
    #[error("an agent is already listening on {}", socket.display())]
    AlreadyRunning {
        /// Path of the other agent's socket.
        socket: PathBuf,
    },
    /// The local socket cannot be opened.
    #[error("cannot open {}", socket.display())]
    LocalSocket {
        /// Path of the socket.
        socket: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// This machine's disk is a clone, and the original machine is still running the node.
    #[error("this machine is a copy of {name}, which is running at {addr}")]
    ClonedDisk {
        /// Name of the node.
        name: String,
        /// Address of the original machine.
        addr: SocketAddr,
    },
    /// The UDP port cannot be opened.
    #[error("cannot listen on UDP {addr}")]
    UdpListen {
        /// The IP address and UDP port.
        addr: SocketAddr,
        /// The error from binding the endpoint.
        source: EndpointError,
    },
    /// The TCP port for metrics cannot be opened.
    #[error("cannot serve metrics on TCP {addr}")]
    MetricsListen {
        /// The IP address and TCP port.
        addr: SocketAddr,
        /// The error from binding the socket.
        source: io::Error,
    },
    /// Signal handlers cannot be installed.
    #[error("cannot install signal handlers")]
    SignalHandlers(#[source] io::Error),
    /// This process's network namespace cannot be read from `/proc`.
    #[error("cannot read /proc/self/ns/net")]
    ReadNamespace(#[source] io::Error),
    /// The machine's load cannot be read from `/proc`.
    #[error("cannot read the load of this machine")]
    ReadLoad(#[source] sysinfo::Error),
}
