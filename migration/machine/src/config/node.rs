//! The name and the addresses that identify a node.

use std::fs;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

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

/// Maximum length of a node name: that of a host name label.
const NODE_NAME_BYTES_MAX: usize = 63;
