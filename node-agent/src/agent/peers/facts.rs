//! What a node tells others about itself. A node of a version that does not have the question resets its stream, and is one
//! without facts.

use transport::endpoint::Connection;
use transport::{Facts, NodeId};

use crate::agent::peers::{self, Peers};
use crate::agent::protocol::{PeerRequest, PeerResponse};

/// Asks a node for its facts; none if it does not answer.
pub(in crate::agent) async fn ask(connection: &Connection) -> Facts {
    match peers::ask(connection, &PeerRequest::Facts).await {
        Ok(PeerResponse::Facts(facts)) => facts,
        _ => Facts::default(),
    }
}

impl Peers {
    /// Whether a node has told this fact as true, as it does for each newer question that it knows.
    pub(in crate::agent) fn affirms(&self, id: NodeId, fact: &str) -> bool {
        self.get(id).is_some_and(|peer| peer.facts.get(fact) == Some(true))
    }
}
