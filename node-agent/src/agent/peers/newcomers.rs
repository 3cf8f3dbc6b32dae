//! Identity checks for new connections. A peer must identify its machine before any other request is served: see
//! [`identity`](crate::agent::identity).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::Part;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use transport::endpoint::{AgentEndpoint, CODE_DONE, Connection};
use transport::{Facts, NodeId};

use super::hear::hear;
use super::{Peers, ask, facts, serve};
use crate::agent::Event;
use crate::agent::identity::{Presence, ends};
use crate::agent::protocol::{Hello, PeerRequest, PeerResponse};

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
pub(in crate::agent) struct Examined {
    pub(super) newcomer: Newcomer,
    /// The newcomer's `Hello` and capabilities, or `None` if it did not reply.
    pub(super) shown: Option<(Hello, Facts)>,
    /// Another machine that still answers under the same identity, and the connection to it if it had to be dialled.
    pub(super) living: Option<(Presence, Option<Connection>)>,
    /// Serial number of the connection that was active when the check started.
    pub(super) former: Option<u64>,
}

impl Newcomer {
    /// Starts serving the connection. Only `Hello` and `Capabilities` requests are answered until it is admitted.
    pub(in crate::agent) fn new(
        (id, name): (NodeId, String),
        connection: &Connection,
        dialled: bool,
        part: Part,
        events: mpsc::Sender<Event>,
    ) -> Newcomer {
        let gate = watch::Sender::new(None);
        tokio::spawn(serve(connection.clone(), id, gate.subscribe(), part, events));
        Newcomer { id, name, connection: connection.clone(), dialled, gate }
    }
}

impl Peers {
    /// Queues a newcomer for an identity check. Returns it instead if it can be admitted immediately, because no
    /// machine has used its identity before.
    pub(in crate::agent) fn receive(&mut self, newcomer: Newcomer) -> Option<Newcomer> {
        let id = newcomer.id;
        if self.members.presence(id).is_none() && self.serial(id).is_none() {
            return Some(newcomer);
        }
        let peer = self.entry(id);
        if peer.examined >= EXAMINED_MAX {
            newcomer.connection.close(CODE_DONE, "too many connections at once");
            if newcomer.dialled {
                self.gave_way(id);
            }
            return None;
        }
        peer.examined += 1;
        self.newcomers.push(newcomer);
        None
    }

    /// Queues a newcomer again, because another machine connected under its identity during the check.
    pub(super) fn ask_again(&mut self, newcomer: Newcomer) {
        self.newcomers.push(newcomer);
    }

    /// Returns whether any newcomer was queued since [`Peers::check_newcomers`] last ran.
    pub(in crate::agent) fn has_newcomers(&self) -> bool {
        !self.newcomers.is_empty()
    }

    /// Starts the identity checks of the queued newcomers. `hello` introduces this node to them.
    pub(in crate::agent) fn examine_newcomers(
        &mut self,
        endpoint: &Arc<AgentEndpoint>,
        hello: &Hello,
        events: &mpsc::Sender<Event>,
    ) {
        for newcomer in std::mem::take(&mut self.newcomers) {
            let known = self.members.presence(newcomer.id).cloned();
            let (former, connection) = (self.serial(newcomer.id), self.connection(newcomer.id).ok());
            let (hello, endpoint, events) = (hello.clone(), Arc::clone(endpoint), events.clone());
            tokio::spawn(async move {
                let began = Instant::now();
                let mut shown = introduction(&newcomer.connection, &hello).await;
                let living = match (&shown, connection) {
                    (Some((hello, facts)), _)
                        if known.as_ref().is_some_and(|known| is_alone(hello, facts, known)) =>
                    {
                        None
                    }
                    (Some(_), Some(connection)) => {
                        living(&connection, &hello, known).await.map(|presence| (presence, None))
                    }
                    (Some((shown, _)), None) => {
                        let elsewhere =
                            known.map(|known| known.addr).filter(|addr| *addr != shown.member.addr);
                        found(&endpoint, elsewhere, newcomer.id, &hello).await
                    }
                    (None, _) => None,
                };
                if living.is_none() && began.elapsed() > WHILE_MAX {
                    // The incumbent did not reply, and during that wait the newcomer's agent may have restarted too.
                    // Ask the newcomer again.
                    shown = introduction(&newcomer.connection, &hello).await;
                }
                let examined = Examined { newcomer, shown, living, former };
                // Sending fails only if the agent is shutting down.
                let _ = events.send(Event::Examined(Box::new(examined))).await;
            });
        }
    }

    /// Admits a newcomer as the member. Returns false if both sides dialled and the other connection is used.
    pub(in crate::agent) fn admit(&mut self, newcomer: Newcomer, events: &mpsc::Sender<Event>) -> bool {
        let Newcomer { id, name, connection, dialled, gate } = newcomer;
        let (serial, is_used) = self.connected((id, &name), &connection, dialled);
        gate.send_replace(Some(serial));
        if is_used {
            tokio::spawn(hear(connection, id, events.clone()));
        }
        is_used
    }

    /// Records which machine runs a node. The record is saved with the member list and survives a restart.
    pub(in crate::agent) fn remember_presence(&mut self, id: NodeId, presence: Presence) {
        let presence = presence.or(self.members.presence(id));
        self.is_unsaved |= self.members.saw(id, presence);
    }

    /// Closes the connection of a copied node and gives it the reason. Returns a warning to log if this copy is new.
    /// The state of the original node is not changed.
    pub(in crate::agent) fn refuse_copy(
        &mut self,
        connection: &Connection,
        name: &str,
        at: SocketAddr,
        copy: &Presence,
    ) -> Option<String> {
        connection.close(CODE_DONE, &format!("{COPY}{at}"));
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
fn is_alone(hello: &Hello, facts: &Facts, known: &Presence) -> bool {
    let shown = Presence::of(hello.machine.clone(), hello.member.addr, facts);
    shown.machine == known.machine || ends(&shown, known)
}

/// Exchanges `Hello` messages with a peer and fetches its capabilities.
async fn introduction(connection: &Connection, hello: &Hello) -> Option<(Hello, Facts)> {
    let asked = ask(connection, &PeerRequest::Hello(hello.clone())).await;
    let Ok(PeerResponse::Hello(hello)) = asked else { return None };
    Some((hello, facts::ask(connection).await))
}

/// Returns the machine at the other end of an existing connection if it is still alive. A peer that does not reply but
/// still sends data counts as alive.
async fn living(connection: &Connection, hello: &Hello, known: Option<Presence>) -> Option<Presence> {
    let received = connection.bytes_received();
    match timeout(SILENT_MAX, introduction(connection, hello)).await {
        Ok(Some((hello, facts))) => Some(Presence::of(hello.machine, hello.member.addr, &facts)),
        _ => known.filter(|_| connection.end().is_none() && connection.bytes_received() > received),
    }
}

/// Dials a node's previous address and returns the machine that answers there under its identity, if any.
async fn found(
    endpoint: &AgentEndpoint,
    addr: Option<SocketAddr>,
    id: NodeId,
    hello: &Hello,
) -> Option<(Presence, Option<Connection>)> {
    let asked = async {
        let connection = endpoint.connect(addr?, Some(id)).await.ok()?;
        let (hello, facts) = introduction(&connection, hello).await?;
        Some((Presence::of(hello.machine, hello.member.addr, &facts), Some(connection)))
    };
    timeout(SILENT_MAX, asked).await.ok().flatten()
}

/// Maximum number of concurrent identity checks per node.
const EXAMINED_MAX: usize = 4;

/// Number of refused copies that are remembered, so that each is reported only once.
const COPIES_MAX: usize = 64;

/// Close reason for a copied node, followed by the address of the original. Peers parse this text, so it must not
/// change.
pub(in crate::agent) const COPY: &str = "this is a copied disk: its node lives on another machine, at ";

/// How long the incumbent has to show a sign of life. Agents report once a second, and the newcomer's requests time out
/// after five.
const SILENT_MAX: Duration = Duration::from_millis(2500);

/// Age after which a newcomer's introduction is stale and is requested again.
const WHILE_MAX: Duration = Duration::from_secs(1);
