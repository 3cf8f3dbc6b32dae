//! The results of the tasks that dial and serve other agents.

use std::net::SocketAddr;

use machine::exit::error_chain;
use machine::shares::QuotaClaim;
use protocol::api::Response;
use protocol::peer::Hello;
use tokio::sync::{mpsc, watch};
use transport::endpoint::{Connection, EndpointError};
use transport::{Capabilities, NodeId};

use crate::identity::MachineIdentity;

/// Why a member could not be reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DialError {
    /// The member supports none of this node's protocol versions.
    #[error("{0}")]
    NoCommonVersion(String),
    /// Nothing has replied at the member's address.
    #[error("no answer from UDP {0}")]
    NoReply(SocketAddr),
    /// Any other failure, with its description.
    #[error("{0}")]
    Other(String),
}

impl From<EndpointError> for DialError {
    fn from(error: EndpointError) -> DialError {
        match error {
            EndpointError::Version { .. } => DialError::NoCommonVersion(error_chain(&error)),
            EndpointError::NoReply { addr } => DialError::NoReply(addr),
            other => DialError::Other(error_chain(&other)),
        }
    }
}

/// A connection whose peer has a member's certificate but has not been admitted as that member yet.
#[derive(Debug)]
pub(crate) struct UnverifiedPeer {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) connection: Connection,
    pub(crate) is_outgoing: bool,
    /// Set to the connection's serial number once the peer is accepted as a member. The peer's requests wait until
    /// then.
    pub(crate) admission_signal: watch::Sender<Option<u64>>,
}

/// The result of checking whether a newly connected peer is the node's known machine or a clone of its disk.
#[derive(Debug)]
pub(crate) struct IdentityCheckResult {
    pub(crate) new_peer: UnverifiedPeer,
    /// The new peer's `Hello` and capabilities, or `None` if it did not reply.
    pub(crate) introduction: Option<(Hello, Capabilities)>,
    /// Another machine that still replies with the new peer's node identity, and the connection to it if one had to be
    /// opened.
    pub(crate) previous_machine: Option<(MachineIdentity, Option<Connection>)>,
    /// Serial number of the connection to this node ID that was in use when the check for a cloned disk started.
    pub(crate) previous_serial: Option<u64>,
}

/// The responses to one forwarded request. The request counts against the quotas until this is dropped.
#[derive(Debug)]
pub(crate) struct PendingResponses {
    pub(crate) responses: mpsc::Receiver<Response>,
    pub(crate) _claims: Option<[QuotaClaim; 2]>,
}
