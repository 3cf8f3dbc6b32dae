//! Finds out whether another machine runs this node, of whose disk this machine's is then a clone.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::Participant;
use machine::address::is_local;
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use transport::NodeId;
use transport::endpoint::{AgentEndpoint, Connection};

use super::{send_request, serve};
use crate::error::AgentError;
use crate::event::Event;

/// Checks whether the node is still running at its previous address, before this agent contacts any peer. Peers would
/// mistake a clone for a restart, and kill the processes that they share with the node.
///
/// # Errors
/// [`AgentError::ClonedDisk`] if another machine replies there with this node's identity.
pub(crate) async fn check_former_address(
    endpoint: &AgentEndpoint,
    former: SocketAddr,
    me: &Hello,
) -> Result<(), AgentError> {
    if former == me.member.addr || is_local(former.ip()) {
        return Ok(());
    }
    match timeout(CLONE_PROBE_TIMEOUT, is_own_node_running_at(endpoint, former, me)).await {
        Ok(true) => Err(AgentError::ClonedDisk { name: me.member.name.clone(), addr: former }),
        _ => Ok(()),
    }
}

/// Probes `addr` in the background, and sends [`Event::ClonedDiskConfirmed`] if another machine runs there with this
/// node's identity.
pub(crate) fn probe_original(
    endpoint: &Arc<AgentEndpoint>,
    addr: SocketAddr,
    me: Hello,
    events: mpsc::Sender<Event>,
) {
    let endpoint = Arc::clone(endpoint);
    tokio::spawn(async move {
        if is_own_node_running_at(&endpoint, addr, &me).await {
            Event::ClonedDiskConfirmed(addr).send_to(&events).await;
        }
    });
}

/// Serves a peer that connects with this node's own key, which means that one machine's disk is a clone of the other's.
/// The peer is sent only this machine's identification.
pub(crate) fn serve_same_key_peer(
    connection: &Connection,
    me: NodeId,
    participant: Participant,
    events: mpsc::Sender<Event>,
) {
    let closed = watch::channel(None).1;
    let serving = serve(connection.clone(), me, closed, participant, events);
    tokio::spawn(timeout(CLONE_CONNECTION_TIMEOUT, serving));
}

/// Returns whether another machine replies at `addr` with this node's identity.
async fn is_own_node_running_at(endpoint: &AgentEndpoint, addr: SocketAddr, me: &Hello) -> bool {
    let Ok(connection) = endpoint.connect(addr, Some(me.member.id)).await else { return false };
    match send_request(&connection, &PeerRequest::Hello(me.clone())).await {
        // A router may have forwarded the probe back to this machine.
        Ok(PeerResponse::Hello(other)) => me.machine != other.machine,
        // Agents of older versions close a connection that presents their own key. This agent does not, so it is
        // another machine.
        _ => connection.close_reason().is_some(),
    }
}

/// Timeout for checking whether another machine runs with this node's identity at a given address.
const CLONE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const CLONE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
