//! Handles a report that this machine's disk is a clone. The agent verifies it, prints an error and exits, before it
//! touches anything that belongs to the original machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::Participant;
use machine::address::is_local;
use machine::exit::{ExitCode, Failure};
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use protocol::view::EventLevel;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use transport::NodeId;
use transport::endpoint::{AgentEndpoint, Connection};

use super::LocalNode;
use crate::log::Notice;
use crate::peers::newcomers::CLONE_CLOSE_REASON_PREFIX;
use crate::{AgentError, Event, peers};

/// Whether peers report that this node is running on another machine, and at which address.
#[derive(Debug, Default)]
pub(crate) enum CloneSuspicion {
    #[default]
    NotSuspected,
    /// A peer has reported that this machine is a clone of one at this address, which has yet to be probed.
    AwaitingProbe(SocketAddr),
    /// A peer has reported that this machine is a clone of one at this address, but no probe has confirmed that.
    Unconfirmed(SocketAddr),
}

impl LocalNode {
    /// Checks whether the reason with which member `peer_name` closed a connection reports this machine as a clone.
    pub(crate) fn on_clone_report(&mut self, peer_name: &str, reason: &str) -> Option<Notice> {
        let addr = reason.strip_prefix(CLONE_CLOSE_REASON_PREFIX)?.parse().ok()?;
        let is_first_report = matches!(self.clone_suspicion, CloneSuspicion::NotSuspected);
        self.clone_suspicion = CloneSuspicion::AwaitingProbe(addr);
        is_first_report.then(|| {
            let text = format!(
                "{peer_name} reports that {} is running at {addr}, and that this machine is a copy of it: {CLONE_FIX_HINT}",
                self.me.name
            );
            (EventLevel::Error, text)
        })
    }

    /// Returns the address at which a peer has newly reported another machine with this node's identity. It must be
    /// probed: a peer's report alone does not stop the agent.
    pub(crate) fn take_address_to_probe(&mut self) -> Option<SocketAddr> {
        let CloneSuspicion::AwaitingProbe(addr) = self.clone_suspicion else { return None };
        self.clone_suspicion = CloneSuspicion::Unconfirmed(addr);
        Some(addr)
    }

    /// Fails if this machine's disk may be a clone of another node's. Both would share one identity, so leaving the
    /// cluster from here would remove the original.
    pub(crate) fn check_not_clone(&self, summary: &str) -> Result<(), Failure> {
        let (CloneSuspicion::AwaitingProbe(addr) | CloneSuspicion::Unconfirmed(addr)) = self.clone_suspicion
        else {
            return Ok(());
        };
        let reason = format!("{} is running at {addr}, and this machine is a copy of it", self.me.name);
        Err(Failure::new(ExitCode::Refused, summary, reason).with_advice(CLONE_FIX_HINT))
    }
}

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
    let serving = peers::serve(connection.clone(), me, closed, participant, events);
    tokio::spawn(timeout(CLONE_CONNECTION_TIMEOUT, serving));
}

/// Returns whether another machine replies at `addr` with this node's identity.
async fn is_own_node_running_at(endpoint: &AgentEndpoint, addr: SocketAddr, me: &Hello) -> bool {
    let Ok(connection) = endpoint.connect(addr, Some(me.member.id)).await else { return false };
    match peers::send_request(&connection, &PeerRequest::Hello(me.clone())).await {
        // A router may have forwarded the probe back to this machine.
        Ok(PeerResponse::Hello(other)) => me.machine != other.machine,
        // Agents of older versions close a connection that presents their own key. This agent does not, so it is
        // another machine.
        _ => connection.close_reason().is_some(),
    }
}

/// Advice for the user of a machine with a cloned disk.
pub const CLONE_FIX_HINT: &str =
    "to make this machine a separate node: homing leave --force, then join again";

/// Timeout for checking whether another machine runs with this node's identity at a given address.
const CLONE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const CLONE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
