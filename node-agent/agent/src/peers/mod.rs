//! Connections to the other agents: one per pair of nodes, redialled whenever it is lost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::swim::Swim;
use cluster::{Participant, State};
use machine::reason::released::CloseReason;
use policy::balance::NodeNumber;
use protocol::control::ToWarden;
use protocol::peer::{BodySample, Member, NodeBoot, Report};
use protocol::view::{EventKind, EventLevel};
use tokio::sync::mpsc;
use tokio::time::sleep;
use transport::endpoint::{AgentEndpoint, CLOSE_NORMAL, Closed, Connection, EndpointError};
use transport::{Capabilities, NodeId, join};

use crate::event::{DialError, Event, UnverifiedPeer};
use crate::log::{EventSubject, LogEntry};
use crate::mover::Refusal;
use dialling::{close_duplicate, close_if_silent, dial_first_reachable};
use members::Members;
use peer::{ActiveConnection, RedialTimer};

mod admit;
pub(super) mod capabilities;
mod datagrams;
mod dialling;
mod discovery;
mod formats;
#[cfg(test)]
mod fuzz;
mod liveness;
pub(super) mod load_history;
pub mod members;
mod names;
pub(super) mod newcomers;
pub(super) mod original;
mod peer;
pub(super) mod probe;
mod rpc;
pub(super) mod users;

pub(super) use peer::{Peer, peer_warden_ip};
pub(super) use rpc::{offer_refusals, send_if_connected, send_request, serve};

/// The other members of the cluster and the state of the connections to them.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) members: Members,
    by_id: BTreeMap<NodeId, Peer>,
    last_connection_serial: u64,
    /// Whether `members` has changed since it was saved.
    has_unsaved_members: bool,
    members_file: PathBuf,
    /// The last peer that was sent this node's report; the round robin continues after it.
    last_report_recipient: Option<NodeId>,
    pub(super) me: NodeId,
    pub(super) own_name: String,
    /// SWIM failure detector, which tracks the members that are alive.
    swim: Swim,
    /// New connections that wait for the check whether their peer runs on a cloned disk.
    unverified_peers: Vec<UnverifiedPeer>,
    /// The machines whose connections were refused because their disks are clones of another node's.
    refused_clones: Vec<NodeBoot>,
    /// Raft sends its messages over the same connections.
    participant: Participant,
    pub(crate) events: mpsc::Sender<Event>,
    /// Actions that the agent has not collected yet.
    pub(super) actions: Vec<PeerAction>,
}

/// The work that a change of the members or their connections requires of the agent's other components.
#[derive(Debug)]
pub(super) enum PeerAction {
    /// Introduce this node, and the members that it knows, to a peer.
    Greet {
        id: NodeId,
        connection: Connection,
        members: Vec<Member>,
    },
    /// Send a message to all local wardens.
    NotifyWardens(ToWarden),
    /// Forget the gossiped load of a node, so that the balancer sends nothing there.
    ForgetLoad(NodeNumber),
    /// Check whether a peer has closed its connection because it considers this machine's disk a clone, or this node removed.
    CheckCloseReason {
        peer_name: String,
        reason: Option<CloseReason>,
    },
    Log(LogEntry),
}

impl Peers {
    pub(super) fn new(
        me: &Member,
        members: Members,
        members_file: PathBuf,
        swim: Swim,
        participant: Participant,
        events: mpsc::Sender<Event>,
    ) -> Peers {
        Peers {
            members,
            by_id: BTreeMap::new(),
            last_connection_serial: 0,
            has_unsaved_members: false,
            last_report_recipient: None,
            me: me.id,
            own_name: me.name.clone(),
            swim,
            unverified_peers: Vec::new(),
            refused_clones: Vec::new(),
            members_file,
            participant,
            events,
            actions: Vec::new(),
        }
    }

    fn cluster_state(&self) -> Arc<State> {
        self.participant.handle().state().borrow().clone()
    }

    fn log_node_event(&mut self, level: EventLevel, kind: EventKind, node: &str, text: String) {
        self.actions.push(PeerAction::Log((level, EventSubject::node(node).with_kind(kind), text)));
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Peer> {
        self.by_id.get(&id)
    }

    /// Returns the last status report that a peer has sent.
    pub(super) fn report(&self, id: NodeId) -> Option<&Report> {
        self.get(id)?.report.as_ref()
    }

    /// Returns the guest processes of the node with this name, according to its last report.
    pub(super) fn bodies_at(&self, name: &str) -> &[BodySample] {
        let report = self.members.by_name(name).and_then(|member| self.report(member.id));
        report.map_or(&[], |report| &report.bodies)
    }

    /// Returns the mutable state of a peer, creating it if needed.
    pub(super) fn entry(&mut self, id: NodeId) -> &mut Peer {
        let redial = RedialTimer { due: Instant::now() + self.dial_delay(id), ..RedialTimer::default() };
        self.by_id.entry(id).or_insert_with(|| Peer { redial, ..Peer::default() })
    }

    /// Returns how long this node waits before it dials `id`. If both sides dialled at once, each would close the
    /// other's connection, again and again.
    fn dial_delay(&self, id: NodeId) -> Duration {
        if id < self.me { HIGHER_ID_DIAL_DELAY } else { Duration::ZERO }
    }

    /// Registers a new connection. Returns its serial number and whether it is now the active connection.
    ///
    /// When both sides dial at the same time, both keep the connection that the node with the smaller ID dialled.
    /// Otherwise the new connection wins: a node dials only if it has none, so the old one belongs to a previous agent.
    /// No new requests are sent on the losing connection, but pending ones are answered.
    fn add_connection(&mut self, new_peer: &UnverifiedPeer) -> (u64, bool) {
        let UnverifiedPeer { id, ref name, ref connection, is_outgoing, .. } = *new_peer;
        let own_dial_wins = self.me < id;
        self.last_connection_serial += 1;
        let serial = self.last_connection_serial;
        let peer = self.entry(id);
        peer.is_dialling = false;
        peer.name = Some(name.to_owned());
        if let Some(old) = &peer.connection {
            let is_simultaneous = old.since.elapsed() < SIMULTANEOUS_DIAL_WINDOW;
            let keep_old =
                is_simultaneous && old.is_outgoing == own_dial_wins && is_outgoing != own_dial_wins;
            let loser = if keep_old { connection } else { &old.connection };
            close_duplicate(loser.clone(), Arc::clone(&peer.closing_connection_refs));
            if keep_old {
                tokio::spawn(close_if_silent(old.connection.clone()));
                return (serial, false);
            }
        }
        let connection = connection.clone();
        peer.connection = Some(ActiveConnection { connection, serial, is_outgoing, since: Instant::now() });
        peer.dial_error = None;
        (serial, true)
    }

    /// Records that a connection has closed. If it was the active one, returns the peer's close reason, which may be
    /// empty.
    fn remove_connection(&mut self, id: NodeId, serial: u64) -> Option<String> {
        let stagger = self.dial_delay(id);
        // Do not create an entry: a removed node must not be dialled again.
        let peer = self.by_id.get_mut(&id)?;
        let link = peer.connection.take_if(|link| link.serial == serial)?;
        if link.since.elapsed() < SIMULTANEOUS_DIAL_WINDOW {
            // A peer that closes the connection immediately may do so every time.
            peer.redial.back_off();
        } else {
            peer.redial = RedialTimer::default();
        }
        peer.redial.due += stagger;
        match link.connection.close_reason() {
            Some(Closed::ByPeer { reason, .. }) => Some(reason),
            _ => Some(String::new()),
        }
    }

    /// Records a failed dial, logs its error unless that is the same as the last one, and schedules a retry.
    pub(super) fn on_dial_failed(&mut self, id: NodeId, error: DialError) {
        let Some(peer) = self.by_id.get_mut(&id) else { return };
        let is_new_error = peer.dial_error.replace(error.clone()).as_ref() != Some(&error);
        peer.is_dialling = false;
        peer.redial.back_off();
        if is_new_error && let Some(name) = self.members.get(id).map(|member| member.name.clone()) {
            let text = format!("cannot reach {name}: {error}");
            self.log_node_event(EventLevel::Warning, EventKind::NodeUnreachable, &name, text);
        }
    }

    /// Records that an outgoing connection is not needed because the peer has dialled too.
    fn abandon_dial(&mut self, id: NodeId) {
        if let Some(peer) = self.by_id.get_mut(&id) {
            (peer.is_dialling, peer.redial.due) = (false, Instant::now() + peer.redial.backoff);
        }
    }

    /// Stores a node's capabilities, unless the node has been removed in the meantime.
    fn set_capabilities(&mut self, id: NodeId, capabilities: Capabilities) {
        if let Some(peer) = self.by_id.get_mut(&id) {
            peer.capabilities = capabilities;
        }
    }

    /// Forgets a node that was removed from the cluster and closes its connection. Returns whether it was a known
    /// member.
    fn remove_member(&mut self, id: NodeId) -> bool {
        if let Some(link) = self.by_id.remove(&id).and_then(|peer| peer.connection) {
            // Delay the close: a node that asked to leave is still waiting for the reply.
            tokio::spawn(async move {
                sleep(REMOVED_NODE_CLOSE_DELAY).await;
                link.connection.close(CLOSE_NORMAL, &CloseReason::Removed.to_string());
            });
        }
        self.members.remove(id)
    }

    /// If a member's packets come from an address that it does not advertise, checks whether its advertised address is
    /// reachable.
    fn probe_advertised_address(&mut self, id: NodeId) {
        let Ok(connection) = self.connection(id) else { return };
        let from = connection.remote_address().ip();
        let addrs = self.members.dial_addrs(id);
        let Some(&advertised) = addrs.first() else { return };
        if addrs.iter().any(|addr| addr.ip() == from)
            || self.entry(id).last_probed_addrs.replace((advertised, from)) == Some((advertised, from))
        {
            return;
        }
        let events = self.events.clone();
        tokio::spawn(async move {
            if !join::is_reachable(advertised).await {
                Event::OneWayReachable { id, advertised, from }.send_to(&events).await;
            }
        });
    }

    /// Returns when [`Peers::dial_due_members`] should be called next.
    pub(super) fn next_dial_at(&self) -> Option<Instant> {
        let members = self.members.iter().filter_map(|member| self.by_id.get(&member.id));
        let waiting = members.filter(|peer| peer.connection.is_none() && !peer.is_dialling);
        waiting.map(|peer| peer.redial.due).min()
    }

    /// Dials every disconnected member whose retry time has come.
    pub(super) fn dial_due_members(&mut self, endpoint: &Arc<AgentEndpoint>) {
        let now = Instant::now();
        for id in self.members.iter().map(|member| member.id).collect::<Vec<_>>() {
            let peer = self.entry(id);
            if peer.connection.is_some() || peer.is_dialling || peer.redial.due > now {
                continue;
            }
            peer.is_dialling = true;
            let addrs = self.members.dial_addrs(id);
            let (endpoint, events) = (Arc::clone(endpoint), self.events.clone());
            tokio::spawn(async move {
                let event = match dial_first_reachable(&endpoint, addrs, id).await {
                    Ok(connection) => Event::PeerConnected { connection, dialled: true },
                    Err(error) => Event::PeerUnreachable { id, error: error.into() },
                };
                event.send_to(&events).await;
            });
        }
    }

    /// Returns the connection to a node, or the reason why there is none.
    pub(super) fn connection(&self, id: NodeId) -> Result<Connection, Refusal> {
        let peer = self.by_id.get(&id);
        if let Some(link) = peer.and_then(|peer| peer.connection.as_ref()) {
            return Ok(link.connection.clone());
        }
        Err(match peer.and_then(|peer| peer.dial_error.clone()) {
            Some(DialError::NoCommonVersion(reason)) => Refusal::Version { reason: reason.into() },
            // A user whose request fails gets the advice that the event omits.
            Some(DialError::NoReply(addr)) => {
                Refusal::Unreachable { reason: EndpointError::NoReply { addr }.to_string().into() }
            }
            Some(DialError::Other(reason)) => Refusal::Unreachable { reason: reason.into() },
            None => Refusal::Unreachable { reason: "the node is not connected".into() },
        })
    }

    /// Returns the serial number of the active connection to a node, which changes with every reconnection.
    pub(super) fn connection_serial(&self, id: NodeId) -> Option<u64> {
        self.by_id.get(&id)?.connection.as_ref().map(|link| link.serial)
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = (NodeId, &Connection)> {
        self.by_id.iter().filter_map(|(id, peer)| Some((*id, &peer.connection.as_ref()?.connection)))
    }

    /// Returns the peers that receive this second's report: all of them in a small cluster, the next batch in
    /// round-robin order in a large one.
    pub(super) fn next_report_recipients(&mut self) -> Vec<(NodeId, Connection)> {
        let connected: Vec<NodeId> = self.connections().map(|(id, _)| id).collect();
        let batch = next_report_batch(&connected, self.last_report_recipient);
        self.last_report_recipient = batch.last().copied();
        batch.into_iter().filter_map(|id| Some((id, self.connection(id).ok()?))).collect()
    }

    /// Returns how many seconds it takes to send a report to every peer.
    pub(super) fn report_cycle_s(&self) -> u32 {
        u32::try_from(self.connections().count().div_ceil(REPORTS_PER_SECOND_MAX)).unwrap_or(u32::MAX).max(1)
    }

    /// Returns the name of the node that runs in this network namespace of this machine.
    pub(super) fn node_name_by_netns(&self, network_namespace: u64) -> Option<String> {
        let boot_id = machine::procfs::boot_id();
        let matches_namespace =
            |machine: &NodeBoot| machine.boot_id == boot_id && machine.network_namespace == network_namespace;
        let (id, _) =
            self.by_id.iter().find(|(_, peer)| peer.machine.as_ref().is_some_and(matches_namespace))?;
        Some(self.members.get(*id)?.name.clone())
    }
}

/// Returns the next nodes to send a status report to: up to [`REPORTS_PER_SECOND_MAX`] of `ids` that follow `last`,
/// wrapping around.
fn next_report_batch(ids: &[NodeId], last: Option<NodeId>) -> Vec<NodeId> {
    let (served, next) = ids.split_at(ids.partition_point(|id| Some(*id) <= last));
    next.iter().chain(served).take(REPORTS_PER_SECOND_MAX).copied().collect()
}

/// Delay between the removal of a node and the closing of its connection.
const REMOVED_NODE_CLOSE_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of peers that are sent a report per second. It keeps the cost per node the same with a thousand nodes
/// as with two dozen.
const REPORTS_PER_SECOND_MAX: usize = 24;

/// How long the node with the greater ID waits before it connects to a peer, so that both do not connect at once.
const HIGHER_ID_DIAL_DELAY: Duration = Duration::from_millis(300);

/// Two connections between the same nodes that are made within this time count as a simultaneous dial.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
