//! Identity checks for new connections. A peer must identify its machine before any other request is served: see
//! [`identity`](crate::agent::identity).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::Participant;
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use transport::endpoint::{AgentEndpoint, CODE_DONE, Connection};
use transport::{Capabilities, NodeId};

use super::datagrams::receive_datagrams;
use super::{Peers, capabilities, send_request, serve};
use crate::agent::Event;
use crate::agent::identity::{MachineIdentity, supersedes};

/// A connection whose peer has a member's certificate but has not been admitted as that member yet.
#[derive(Debug)]
pub(in crate::agent) struct Newcomer {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) connection: Connection,
    pub(super) dialled: bool,
    /// Holds back the peer's requests until it is set to the connection's serial number.
    gate: watch::Sender<Option<u64>>,
}

/// The result of a newcomer's identity check.
#[derive(Debug)]
pub(in crate::agent) struct IdentityCheck {
    pub(super) newcomer: Newcomer,
    /// The newcomer's `Hello` and capabilities, or `None` if it did not reply.
    pub(super) introduction: Option<(Hello, Capabilities)>,
    /// Another machine that still answers under the same identity, and the connection to it if it had to be dialled.
    pub(super) incumbent: Option<(MachineIdentity, Option<Connection>)>,
    /// Serial number of the connection that was active when the check started.
    pub(super) previous_serial: Option<u64>,
}

impl Newcomer {
    /// Starts serving the connection. Only `Hello` and `Capabilities` requests are answered until it is admitted.
    pub(in crate::agent) fn new(
        (id, name): (NodeId, String),
        connection: &Connection,
        dialled: bool,
        consensus: Participant,
        events: mpsc::Sender<Event>,
    ) -> Newcomer {
        let gate = watch::Sender::new(None);
        tokio::spawn(serve(connection.clone(), id, gate.subscribe(), consensus, events));
        Newcomer { id, name, connection: connection.clone(), dialled, gate }
    }
}

impl Peers {
    /// Queues a newcomer for an identity check. Returns it instead if it can be admitted immediately, because no
    /// machine has used its identity before.
    pub(in crate::agent) fn queue_newcomer(&mut self, newcomer: Newcomer) -> Option<Newcomer> {
        let id = newcomer.id;
        if self.members.presence(id).is_none() && self.serial(id).is_none() {
            return Some(newcomer);
        }
        let peer = self.entry(id);
        if peer.pending_checks >= PENDING_CHECKS_MAX {
            newcomer.connection.close(CODE_DONE, "too many connections at once");
            if newcomer.dialled {
                self.abandon_dial(id);
            }
            return None;
        }
        peer.pending_checks += 1;
        self.newcomers.push(newcomer);
        None
    }

    /// Queues a newcomer again, because another machine connected under its identity during the check.
    pub(super) fn requeue_newcomer(&mut self, newcomer: Newcomer) {
        self.newcomers.push(newcomer);
    }

    /// Returns whether any newcomer was queued since [`Peers::check_newcomers`] last ran.
    pub(in crate::agent) fn has_newcomers(&self) -> bool {
        !self.newcomers.is_empty()
    }

    /// Starts the identity checks of the queued newcomers. `hello` introduces this node to them.
    pub(in crate::agent) fn check_newcomers(
        &mut self,
        endpoint: &Arc<AgentEndpoint>,
        hello: &Hello,
        events: &mpsc::Sender<Event>,
    ) {
        for newcomer in std::mem::take(&mut self.newcomers) {
            let known = self.members.presence(newcomer.id).cloned();
            let (previous_serial, connection) = (self.serial(newcomer.id), self.connection(newcomer.id).ok());
            let (hello, endpoint, events) = (hello.clone(), Arc::clone(endpoint), events.clone());
            tokio::spawn(async move {
                let started = Instant::now();
                let mut intro = fetch_introduction(&newcomer.connection, &hello).await;
                let incumbent = match (&intro, connection) {
                    (Some((hello, capabilities)), _)
                        if known
                            .as_ref()
                            .is_some_and(|known| is_same_machine(hello, capabilities, known)) =>
                    {
                        None
                    }
                    (Some(_), Some(connection)) => {
                        probe_incumbent(&connection, &hello, known).await.map(|presence| (presence, None))
                    }
                    (Some((intro, _)), None) => {
                        let previous_addr =
                            known.map(|known| known.addr).filter(|addr| *addr != intro.member.addr);
                        probe_previous_address(&endpoint, previous_addr, newcomer.id, &hello).await
                    }
                    (None, _) => None,
                };
                if incumbent.is_none() && started.elapsed() > INTRODUCTION_AGE_MAX {
                    // The incumbent did not reply, and during that wait the newcomer's agent may have restarted too.
                    // Ask the newcomer again.
                    intro = fetch_introduction(&newcomer.connection, &hello).await;
                }
                let check = IdentityCheck { newcomer, introduction: intro, incumbent, previous_serial };
                // Sending fails only if the agent is shutting down.
                let _ = events.send(Event::IdentityChecked(Box::new(check))).await;
            });
        }
    }

    /// Admits a newcomer as the member. Returns false if both sides dialled and the other connection is used.
    pub(in crate::agent) fn admit(&mut self, newcomer: Newcomer, events: &mpsc::Sender<Event>) -> bool {
        let Newcomer { id, name, connection, dialled, gate } = newcomer;
        let (serial, is_used) = self.add_connection((id, &name), &connection, dialled);
        gate.send_replace(Some(serial));
        if is_used {
            tokio::spawn(receive_datagrams(connection, id, events.clone()));
        }
        is_used
    }

    /// Records which machine runs a node. The record is saved with the member list and survives a restart.
    pub(in crate::agent) fn remember_presence(&mut self, id: NodeId, presence: MachineIdentity) {
        let presence = presence.fill_from(self.members.presence(id));
        self.is_unsaved |= self.members.set_presence(id, presence);
    }

    /// Closes the connection of a copied node and gives it the reason. Returns a warning to log if this copy is new.
    /// The state of the original node is not changed.
    pub(in crate::agent) fn refuse_copy(
        &mut self,
        connection: &Connection,
        name: &str,
        at: SocketAddr,
        copy: &MachineIdentity,
    ) -> Option<String> {
        connection.close(CODE_DONE, &format!("{CLOSE_COPY_PREFIX}{at}"));
        if self.copies.contains(&copy.machine) {
            return None;
        }
        self.copies.truncate(COPIES_MAX - 1);
        self.copies.insert(0, copy.machine.clone());
        let from = connection.remote_address().ip();
        Some(format!(
            "a copy of {name}, at {from}, was refused: {name} is running at {at}; on the copy, run \
             `homing leave --force` and join again"
        ))
    }
}

/// Returns whether the newcomer is the known machine or a later boot of it. In both cases no other agent can still be
/// running under this identity.
fn is_same_machine(hello: &Hello, capabilities: &Capabilities, known: &MachineIdentity) -> bool {
    let presence = MachineIdentity::from_report(hello.machine.clone(), hello.member.addr, capabilities);
    presence.machine == known.machine || supersedes(&presence, known)
}

/// Exchanges `Hello` messages with a peer and fetches its capabilities.
async fn fetch_introduction(connection: &Connection, hello: &Hello) -> Option<(Hello, Capabilities)> {
    let response = send_request(connection, &PeerRequest::Hello(hello.clone())).await;
    let Ok(PeerResponse::Hello(hello)) = response else { return None };
    Some((hello, capabilities::fetch(connection).await))
}

/// Returns the machine at the other end of an existing connection if it is still alive. A peer that does not reply but
/// still sends data counts as alive.
async fn probe_incumbent(
    connection: &Connection,
    hello: &Hello,
    known: Option<MachineIdentity>,
) -> Option<MachineIdentity> {
    let received = connection.bytes_received();
    match timeout(INCUMBENT_TIMEOUT, fetch_introduction(connection, hello)).await {
        Ok(Some((hello, capabilities))) => {
            Some(MachineIdentity::from_report(hello.machine, hello.member.addr, &capabilities))
        }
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
        let (hello, capabilities) = fetch_introduction(&connection, hello).await?;
        Some((
            MachineIdentity::from_report(hello.machine, hello.member.addr, &capabilities),
            Some(connection),
        ))
    };
    timeout(INCUMBENT_TIMEOUT, probe).await.ok().flatten()
}

/// Maximum number of concurrent identity checks per node.
const PENDING_CHECKS_MAX: usize = 4;

/// Number of refused copies that are remembered, so that each is reported only once.
const COPIES_MAX: usize = 64;

/// Close reason for a copied node, followed by the address of the original. Peers parse this text, so it must not
/// change.
pub(in crate::agent) const CLOSE_COPY_PREFIX: &str =
    "this is a copied disk: its node lives on another machine, at ";

/// How long the incumbent has to show a sign of life. Agents report once a second, and the newcomer's requests time out
/// after five.
const INCUMBENT_TIMEOUT: Duration = Duration::from_millis(2500);

/// Age after which a newcomer's introduction is stale and is requested again.
const INTRODUCTION_AGE_MAX: Duration = Duration::from_secs(1);
