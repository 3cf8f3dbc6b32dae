//! The capabilities that nodes advertise to each other. A node whose version lacks this request resets the stream and
//! is treated as having no capabilities.

use protocol::peer::{PeerRequest, PeerResponse};
use transport::endpoint::Connection;
use transport::{Capabilities, NodeId};

use crate::peers::{self, Peers};

/// Requests a node's capabilities. Returns an empty set if it does not reply.
pub(crate) async fn fetch(connection: &Connection) -> Capabilities {
    match peers::send_request(connection, &PeerRequest::Capabilities).await {
        Ok(PeerResponse::Capabilities(capabilities)) => capabilities,
        _ => Capabilities::default(),
    }
}

impl Peers {
    /// Returns whether a node has advertised this capability as true. Nodes do so for each newer request type that they
    /// support.
    pub(crate) fn supports(&self, id: NodeId, capability: &str) -> bool {
        self.get(id).is_some_and(|peer| peer.capabilities.get(capability) == Some(true))
    }
}
