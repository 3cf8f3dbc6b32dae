//! Identity checks for new connections. A peer must identify its machine before any other request is served: see
//! [`identity`](crate::node::identity).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use machine::reason::released::CloseReason;
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use protocol::view::{EventKind, EventLevel};
use tokio::time::{Instant, timeout};
use transport::endpoint::{AgentEndpoint, CLOSE_NORMAL, Connection};
use transport::{Capabilities, NodeId};

use super::{Peers, capabilities, send_request};
use crate::event::{Event, IdentityCheckResult, UnverifiedPeer};
use crate::identity::{MachineIdentity, is_later_boot};

impl Peers {
    /// Queues a new peer for the check whether its disk is a clone. Returns it instead if it can be admitted
    /// immediately, because no machine has used its identity before.
    pub(super) fn queue_identity_check(&mut self, new_peer: UnverifiedPeer) -> Option<UnverifiedPeer> {
        let id = new_peer.id;
        if self.members.machine_identity(id).is_none() && self.connection_serial(id).is_none() {
            return Some(new_peer);
        }
        let peer = self.entry(id);
        if peer.pending_identity_checks >= IDENTITY_CHECKS_PER_PEER_MAX {
            new_peer.connection.close(CLOSE_NORMAL, "too many connections at once");
            if new_peer.is_outgoing {
                self.abandon_dial(id);
            }
            return None;
        }
        peer.pending_identity_checks += 1;
        self.unverified_peers.push(new_peer);
        None
    }

    /// Returns whether any new peer was queued since [`Peers::start_identity_checks`] last ran.
    pub(crate) fn has_queued_identity_checks(&self) -> bool {
        !self.unverified_peers.is_empty()
    }

    /// Starts checking whether the queued new peers run on cloned disks. `hello` introduces this node to them.
    pub(crate) fn start_identity_checks(&mut self, endpoint: &Arc<AgentEndpoint>, hello: &Hello) {
        for new_peer in std::mem::take(&mut self.unverified_peers) {
            let known = self.members.machine_identity(new_peer.id).cloned();
            let (previous_serial, connection) =
                (self.connection_serial(new_peer.id), self.connection(new_peer.id).ok());
            let (hello, endpoint, events) = (hello.clone(), Arc::clone(endpoint), self.events.clone());
            tokio::spawn(async move {
                let started = Instant::now();
                let mut introduction = exchange_hellos(&new_peer.connection, &hello).await;
                let is_known = |(hello, capabilities): &(Hello, Capabilities)| {
                    known.as_ref().is_some_and(|known| is_same_machine(hello, capabilities, known))
                };
                let previous_machine = match (&introduction, connection) {
                    (Some(introduction), _) if is_known(introduction) => None,
                    (Some(_), Some(connection)) => probe_previous_machine(&connection, &hello, known)
                        .await
                        .map(|identity| (identity, None)),
                    (Some((peer_hello, _)), None) => {
                        let previous_addr =
                            known.map(|known| known.addr).filter(|addr| *addr != peer_hello.member.addr);
                        probe_previous_address(&endpoint, previous_addr, new_peer.id, &hello).await
                    }
                    (None, _) => None,
                };
                if previous_machine.is_none() && started.elapsed() > HELLO_AGE_MAX {
                    // The previous machine did not reply, and during that wait the new peer's agent may have restarted
                    // too. Ask the new peer again.
                    introduction = exchange_hellos(&new_peer.connection, &hello).await;
                }
                let check = IdentityCheckResult { new_peer, introduction, previous_machine, previous_serial };
                Event::CloneCheckFinished(Box::new(check)).send_to(&events).await;
            });
        }
    }

    /// Records which machine runs a node. The record is saved with the member list and survives a restart.
    pub(crate) fn record_machine_identity(&mut self, id: NodeId, identity: MachineIdentity) {
        let identity = identity.fill_missing_from(self.members.machine_identity(id));
        self.has_unsaved_members |= self.members.set_machine_identity(id, identity);
    }

    /// Closes the connection of a machine whose disk is a clone of node `name`, and tells it the address `at` of the
    /// original. Logs a warning if this clone is new. The state of the original node is not changed.
    pub(crate) fn refuse_clone(
        &mut self,
        connection: &Connection,
        name: &str,
        at: SocketAddr,
        copy: &MachineIdentity,
    ) {
        connection.close(CLOSE_NORMAL, &CloseReason::Cloned(at).to_string());
        if self.refused_clones.contains(&copy.machine) {
            return;
        }
        self.refused_clones.truncate(REFUSED_CLONES_MAX - 1);
        self.refused_clones.insert(0, copy.machine.clone());
        let from = connection.remote_address().ip();
        let text = format!(
            "a copy of {name}, at {from}, was refused: {name} is running at {at}; on the copy, run \
             `homing leave --force` and join again"
        );
        self.log_node_event(EventLevel::Warning, EventKind::Other, name, text);
    }
}

/// Returns whether the new peer is the known machine or a later boot of it. In both cases no other agent can still be
/// running under this identity.
fn is_same_machine(hello: &Hello, capabilities: &Capabilities, known: &MachineIdentity) -> bool {
    let identity = MachineIdentity::from_report(hello.machine.clone(), hello.member.addr, capabilities);
    identity.machine == known.machine || is_later_boot(&identity, known)
}

/// Exchanges `Hello` messages with a peer and fetches its capabilities.
async fn exchange_hellos(connection: &Connection, hello: &Hello) -> Option<(Hello, Capabilities)> {
    let response = send_request(connection, &PeerRequest::Hello(hello.clone())).await;
    let Ok(PeerResponse::Hello(hello)) = response else { return None };
    Some((hello, capabilities::fetch(connection).await))
}

async fn fetch_identity(connection: &Connection, hello: &Hello) -> Option<MachineIdentity> {
    let (hello, capabilities) = exchange_hellos(connection, hello).await?;
    Some(MachineIdentity::from_report(hello.machine, hello.member.addr, &capabilities))
}

/// Returns the machine at the other end of an existing connection if it is still alive. A peer that does not reply but
/// still sends data counts as alive.
async fn probe_previous_machine(
    connection: &Connection,
    hello: &Hello,
    known: Option<MachineIdentity>,
) -> Option<MachineIdentity> {
    let received = connection.bytes_received();
    match timeout(OLD_MACHINE_PROBE_TIMEOUT, fetch_identity(connection, hello)).await {
        Ok(Some(identity)) => Some(identity),
        _ => known.filter(|_| connection.close_reason().is_none() && connection.bytes_received() > received),
    }
}

/// Dials a node's previous address and returns the machine that answers there under its identity, if any.
async fn probe_previous_address(
    endpoint: &AgentEndpoint,
    addr: Option<SocketAddr>,
    id: NodeId,
    hello: &Hello,
) -> Option<(MachineIdentity, Option<Connection>)> {
    let probe = async {
        let connection = endpoint.connect(addr?, Some(id)).await.ok()?;
        Some((fetch_identity(&connection, hello).await?, Some(connection)))
    };
    timeout(OLD_MACHINE_PROBE_TIMEOUT, probe).await.ok().flatten()
}

/// Maximum number of connections with one node's certificate that are checked for a cloned disk at a time.
const IDENTITY_CHECKS_PER_PEER_MAX: usize = 4;

/// Number of refused machines with cloned disks that are remembered, so that each is logged only once.
const REFUSED_CLONES_MAX: usize = 64;

/// When a new machine connects as a known node, how long that node's previous machine has to prove that it is still
/// running. Agents report once a second, and the new peer's requests time out after five.
const OLD_MACHINE_PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

/// Age after which a new peer's `Hello` and capabilities are stale and are requested again.
const HELLO_AGE_MAX: Duration = Duration::from_secs(1);
