//! Connections to the other agents: one per pair of nodes, redialled whenever it is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::swim::Swim;
use tokio::sync::mpsc;
use tokio::time::sleep;
use transport::endpoint::{AgentEndpoint, CODE_DONE, Closed, Connection};
use transport::{Facts, NodeId, join};

use super::Event;
use super::protocol::Machine;
use crate::members::{Member, Members};
use crate::mover::Refusal;

mod admit;
mod asked;
mod dialling;
mod exchange;
pub(super) mod facts;
mod hear;
mod meeting;
mod names;
pub(super) mod newcomers;
pub(super) mod passage;
mod peer;
mod watch;

pub(super) use dialling::{DialError, SECOND};
use dialling::{dial_one_of, hang_up};
pub(super) use exchange::{ask, serve};
use newcomers::Newcomer;
use peer::{BACKOFF_MIN, DIAL_LATER, Link};
pub(super) use peer::{Peer, remember};

/// The other members of the cluster and the state of the connections to them.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) members: Members,
    known: BTreeMap<NodeId, Peer>,
    last_serial: u64,
    /// Whether `members` has changed since it was saved.
    pub(super) is_unsaved: bool,
    /// The last peer that was sent this node's report; the round robin continues after it.
    last_told: Option<NodeId>,
    me: NodeId,
    own_name: String,
    /// SWIM failure detector, which tracks the members that are alive.
    swim: Swim,
    /// Connections that are queued for an identity check.
    newcomers: Vec<Newcomer>,
    /// The machines that were refused as copies of others.
    copies: Vec<Machine>,
}

impl Peers {
    pub(super) fn new(me: &Member, members: Members, swim: Swim) -> Peers {
        Peers {
            members,
            known: BTreeMap::new(),
            last_serial: 0,
            is_unsaved: false,
            last_told: None,
            me: me.id,
            own_name: me.name.clone(),
            swim,
            newcomers: Vec::new(),
            copies: Vec::new(),
        }
    }

    /// Returns the state of a peer.
    pub(super) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.known.get(&id)
    }

    /// Returns the mutable state of a peer, creating it if needed.
    pub(super) fn entry(&mut self, id: NodeId) -> &mut Peer {
        let smaller = id < self.me;
        self.known.entry(id).or_insert_with(|| Peer::new(smaller))
    }

    /// Registers a new connection. Returns its serial number and whether it is now the active connection.
    ///
    /// When both sides dial at the same time, both keep the connection that the node with the smaller ID dialled.
    /// Otherwise the new connection wins: a node dials only if it has none, so the old one belongs to a previous agent.
    /// No new requests are sent on the losing connection, but pending ones are answered.
    pub(super) fn connected(
        &mut self,
        (id, name): (NodeId, &str),
        connection: &Connection,
        dialled: bool,
    ) -> (u64, bool) {
        let ours_wins = self.me < id;
        self.last_serial += 1;
        let serial = self.last_serial;
        let peer = self.entry(id);
        peer.dialling = false;
        peer.name = Some(name.to_owned());
        if let Some(old) = &peer.connection {
            let at_once = old.since.elapsed() < DIALLED_AT_ONCE;
            let keep_old = at_once && old.dialled == ours_wins && dialled != ours_wins;
            let loser = if keep_old { connection } else { &old.connection };
            hang_up(loser.clone(), Arc::clone(&peer.seconds));
            if keep_old {
                return (serial, false);
            }
        }
        peer.connection =
            Some(Link { connection: connection.clone(), serial, dialled, since: Instant::now() });
        peer.error = None;
        (serial, true)
    }

    /// Records that a connection has closed. If it was the active one, returns the peer's close reason, which may be
    /// empty.
    pub(super) fn closed(&mut self, id: NodeId, serial: u64) -> Option<String> {
        let smaller = id < self.me;
        // Do not create an entry: a removed node must not be dialled again.
        let peer = self.known.get_mut(&id)?;
        let link = peer.connection.take_if(|link| link.serial == serial)?;
        // Stagger the redial. If both sides dialled at once, each would close the other's connection, again and again.
        let first = if smaller { DIAL_LATER } else { Duration::ZERO };
        let mut pause = Duration::ZERO;
        if link.since.elapsed() < DIALLED_AT_ONCE {
            // Back off: a peer that closes the connection immediately may do so every time.
            (pause, peer.backoff) = (peer.backoff, (peer.backoff * 2).min(BACKOFF_MAX));
        } else {
            peer.backoff = BACKOFF_MIN;
        }
        peer.dial_at = Instant::now() + first + pause;
        match link.connection.end() {
            Some(Closed::Peer { reason, .. }) => Some(reason),
            _ => Some(String::new()),
        }
    }

    /// Records a failed dial and schedules a retry with exponential backoff. Returns whether the error differs from the
    /// last one.
    pub(super) fn unreachable(&mut self, id: NodeId, error: DialError) -> bool {
        let Some(peer) = self.known.get_mut(&id) else { return false };
        let news = peer.error.as_ref() != Some(&error);
        peer.dialling = false;
        peer.error = Some(error);
        peer.dial_at = Instant::now() + peer.backoff;
        peer.backoff = (peer.backoff * 2).min(BACKOFF_MAX);
        news
    }

    /// Records that an outgoing connection is not needed because the peer has dialled too.
    pub(super) fn gave_way(&mut self, id: NodeId) {
        if let Some(peer) = self.known.get_mut(&id) {
            (peer.dialling, peer.dial_at) = (false, Instant::now() + peer.backoff);
        }
    }

    /// Stores a node's capabilities, unless the node has been removed in the meantime.
    pub(super) fn told(&mut self, id: NodeId, facts: Facts) {
        if let Some(peer) = self.known.get_mut(&id) {
            peer.facts = facts;
        }
    }

    /// Forgets a node that was removed from the cluster and closes its connection. Returns whether it was a known
    /// member.
    pub(super) fn forget(&mut self, id: NodeId) -> bool {
        if let Some(link) = self.known.remove(&id).and_then(|peer| peer.connection) {
            // Delay the close: a node that asked to leave is still waiting for the reply.
            tokio::spawn(async move {
                sleep(FAREWELL).await;
                link.connection.close(CODE_DONE, REMOVED);
            });
        }
        self.members.forget(id)
    }

    /// If a member's packets come from an address that it does not advertise, checks whether its advertised address is
    /// reachable.
    pub(in crate::agent) fn look_back(&mut self, id: NodeId, events: &mpsc::Sender<Event>) {
        let Ok(connection) = self.connection(id) else { return };
        let from = connection.remote_address().ip();
        let ways = self.members.ways(id);
        let Some(told) = ways.first().copied().filter(|_| !ways.iter().any(|way| way.ip() == from)) else {
            return;
        };
        let peer = self.entry(id);
        if peer.looked_back.replace((told, from)) == Some((told, from)) {
            return;
        }
        let events = events.clone();
        tokio::spawn(async move {
            if !join::answers(told).await {
                // Sending fails only if the agent is shutting down.
                let _ = events.send(Event::OneWay { id, told, from }).await;
            }
        });
    }

    /// Returns when [`Peers::dial`] should be called next.
    pub(super) fn next_dial(&self) -> Option<Instant> {
        let members = self.members.iter().filter_map(|member| self.known.get(&member.id));
        let waiting = members.filter(|peer| peer.connection.is_none() && !peer.dialling);
        waiting.map(|peer| peer.dial_at).min()
    }

    /// Dials every disconnected member whose retry time has come.
    pub(super) fn dial(&mut self, endpoint: &Arc<AgentEndpoint>, events: &mpsc::Sender<Event>) {
        let now = Instant::now();
        for id in self.members.iter().map(|member| member.id).collect::<Vec<_>>() {
            let peer = self.entry(id);
            if peer.connection.is_some() || peer.dialling || peer.dial_at > now {
                continue;
            }
            peer.dialling = true;
            let ways = self.members.ways(id);
            let (endpoint, events) = (Arc::clone(endpoint), events.clone());
            tokio::spawn(async move {
                let event = match dial_one_of(&endpoint, ways, id).await {
                    Ok(connection) => Event::PeerConnected { connection, dialled: true },
                    Err(error) => Event::PeerUnreachable { id, error: error.into() },
                };
                // Sending fails only if the agent is shutting down.
                let _ = events.send(event).await;
            });
        }
    }

    /// Iterates over all connections, each with whether this node dialled it.
    pub(super) fn lines_by_side(&self) -> impl Iterator<Item = (NodeId, Connection, bool)> {
        let lines = self.known.iter().filter_map(|(id, peer)| Some((*id, peer.connection.as_ref()?)));
        lines.map(|(id, link)| (id, link.connection.clone(), link.dialled))
    }

    /// Returns the connection to a node, or the reason why there is none.
    pub(super) fn connection(&self, id: NodeId) -> Result<Connection, Refusal> {
        let peer = self.known.get(&id);
        if let Some(link) = peer.and_then(|peer| peer.connection.as_ref()) {
            return Ok(link.connection.clone());
        }
        Err(match peer.and_then(|peer| peer.error.clone()) {
            Some(DialError::Version(reason)) => Refusal::Version { reason: reason.into() },
            Some(DialError::Other(reason)) => Refusal::Unreachable { reason: reason.into() },
            None => Refusal::Unreachable { reason: "the node is not connected".into() },
        })
    }

    /// Returns the serial number of the active connection to a node.
    pub(super) fn serial(&self, id: NodeId) -> Option<u64> {
        self.known.get(&id)?.connection.as_ref().map(|link| link.serial)
    }

    /// Iterates over the active connections.
    pub(super) fn connections(&self) -> impl Iterator<Item = (NodeId, &Connection)> {
        self.known.iter().filter_map(|(id, peer)| Some((*id, &peer.connection.as_ref()?.connection)))
    }

    /// Returns the peers that receive this second's report: all of them in a small cluster, the next batch in
    /// round-robin order in a large one.
    pub(super) fn next_in_turn(&mut self) -> Vec<(NodeId, Connection)> {
        let connected: Vec<NodeId> = self.connections().map(|(id, _)| id).collect();
        let turn = behind(&connected, self.last_told);
        self.last_told = turn.last().copied();
        turn.into_iter().filter_map(|id| Some((id, self.connection(id).ok()?))).collect()
    }

    /// Returns how many seconds it takes to send a report to every peer.
    pub(super) fn turn_s(&self) -> u32 {
        u32::try_from(self.connections().count().div_ceil(TOLD_MAX)).unwrap_or(u32::MAX).max(1)
    }

    /// Returns the name of the node that runs in this network namespace of the machine with this boot ID.
    pub(super) fn in_namespace(&self, boot_id: &str, network_namespace: u64) -> Option<String> {
        let is_it =
            |machine: &Machine| machine.boot_id == boot_id && machine.network_namespace == network_namespace;
        let (id, _) = self.known.iter().find(|(_, peer)| peer.machine.as_ref().is_some_and(is_it))?;
        Some(self.members.get(*id)?.name.clone())
    }
}

/// Returns up to [`REPORTS_PER_SECOND_MAX`] IDs that follow `last`, wrapping around.
fn behind(ids: &[NodeId], last: Option<NodeId>) -> Vec<NodeId> {
    let (told, next) = ids.split_at(ids.partition_point(|id| Some(*id) <= last));
    next.iter().chain(told).take(TOLD_MAX).copied().collect()
}

/// Delay between the removal of a node and the closing of its connection.
const FAREWELL: Duration = Duration::from_millis(500);

/// Close reason that is sent to a removed node. Peers compare this text, so it must not change.
pub(super) const REMOVED: &str = "this node was removed from the cluster";

/// Maximum number of peers that are sent a report per second. It keeps the cost per node the same with a thousand nodes
/// as with two dozen.
const TOLD_MAX: usize = 24;

const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Two connections between the same nodes that are made within this time count as a simultaneous dial.
const DIALLED_AT_ONCE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
