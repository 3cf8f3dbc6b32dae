//! The capabilities that nodes advertise to each other. A node whose version lacks this request resets the stream and
//! is treated as having no capabilities.

use transport::endpoint::Connection;
use transport::{Facts, NodeId};

use crate::agent::peers::{self, Peers};
use crate::agent::protocol::{PeerRequest, PeerResponse};

/// Requests a node's capabilities. Returns an empty set if it does not reply.
pub(in crate::agent) async fn ask(connection: &Connection) -> Facts {
    match peers::ask(connection, &PeerRequest::Facts).await {
        Ok(PeerResponse::Facts(facts)) => facts,
        _ => Facts::default(),
    }
}

impl Peers {
    /// Returns whether a node has advertised this capability as true. Nodes do so for each newer request type that they
    /// support.
    pub(in crate::agent) fn affirms(&self, id: NodeId, fact: &str) -> bool {
        self.get(id).is_some_and(|peer| peer.facts.get(fact) == Some(true))
    }
}
