//! The capabilities that nodes advertise to each other. A node whose version lacks this request resets the stream and
//! is treated as having no capabilities.

use protocol::peer::{PeerRequest, PeerResponse};
use transport::endpoint::Connection;
use transport::{Capabilities, NodeId};

use super::Peers;
use crate::peers;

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

/// Name of the capability with which a node advertises that it accepts the lists of other nodes' ports.
pub(crate) const PORTS_CAPABILITY: &str = "has ports";

/// Name of the capability with which a node advertises that it understands [`Report::repeats_rows`].
pub(crate) const CAPABILITY_REPEATED_ROWS: &str = "keeps the rows of reports";

/// Name of the capability with which a node advertises that it enforces `--mem-limit`, and kills the processes that a
/// finished job has left running.
pub(crate) const CAPABILITY_PROCESS_TREES: &str = "manages process trees";

/// Name of the capability with which a node advertises that it can list the pipe and socket ends of its processes.
pub(crate) const CAPABILITY_OPEN_ENDS: &str = "tells ends";

/// Name of the capability with which a node advertises that it can list the pipe and socket ends that it has offloaded
/// to direct channels.
pub(crate) const CAPABILITY_OFFLOADED_ENDS: &str = "tells lent ends";

/// Name of the capability with which a node advertises that it measures the rates of flows.
pub(crate) const CAPABILITY_RATES: &str = "measures rates";

/// Name of the capability with which a node advertises that it answers slot requests.
pub(crate) const CAPABILITY_SLOTS: &str = "grants slots";
