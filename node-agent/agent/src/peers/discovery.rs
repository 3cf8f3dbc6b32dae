//! Peer discovery: nodes exchange their identities, capabilities and member lists.

use std::net::{IpAddr, SocketAddr};

use cluster::membership::{Membership, Role, node_number};
use cluster::{PEERS_MAX, StorageFormat};
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use protocol::view::{EventKind, EventLevel};
use transport::endpoint::{CLOSE_NORMAL, Connection};
use transport::{Capabilities, NodeId};

use super::formats::STORAGE_FORMAT_KEY;
use super::members::Member;
use super::probe::ECHO_CAPABILITY;
use super::users::CAPABILITY_USER_NAMES;
use super::{DialError, NODE_REMOVED_REASON, Peer, capabilities, send_request};
use crate::consensus::committed_members;
use crate::flows::{CAPABILITY_OFFLOADED_ENDS, CAPABILITY_OPEN_ENDS, CAPABILITY_RATES};
use crate::jobs::Jobs;
use crate::log::EventSubject;
use crate::mover::limits::NodeLimits;
use crate::node::identity::MachineIdentity;
use crate::ports::PORTS_CAPABILITY;
use crate::report::accounting::CAPABILITY_PROCESS_TREES;
use crate::report::bounds::bounded_report_request;
use crate::report::send::CAPABILITY_REPEATED_ROWS;
use crate::{Agent, Event};

impl Agent {
    pub(crate) fn on_peer_unreachable(&mut self, id: NodeId, error: DialError) {
        let reason = error.to_string();
        if self.peers.on_dial_failed(id, error)
            && let Some(member) = self.peers.members.get(id)
        {
            let name = member.name.clone();
            let text = format!("cannot reach {name}: {reason}");
            self.log_node_event(EventLevel::Warning, EventKind::NodeUnreachable, &name, text);
        }
    }

    pub(crate) fn on_connection_closed(&mut self, id: NodeId, serial: u64) {
        let Some(reason) = self.peers.on_connection_closed(id, serial) else { return };
        self.consensus.participant.connections().remove(id);
        self.balancer.forget_node(node_number(id));
        self.check_clone_rejection(id, &reason);
        let Some(name) = self.peers.members.get(id).map(|member| member.name.clone()) else { return };
        let me = &self.node.me.name;
        let text = match reason.as_str() {
            NODE_REMOVED_REASON => format!(
                "{name} reports that {me} was removed from the cluster; to join again, first \
                 run: homing leave --force"
            ),
            "" => format!("{name} is no longer connected to {me}; wardens on both nodes keep running"),
            reason => format!(
                "{name} is no longer connected to {me} ({reason}); wardens on both nodes keep running"
            ),
        };
        self.log_node_event(EventLevel::Warning, EventKind::NodeDisconnected, &name, text);
    }

    /// Exchanges `Hello` messages with a peer, fetches its capabilities and sends it the latest report.
    pub(crate) fn send_hello(&self, id: NodeId, connection: Connection) {
        let (hello, events) = (PeerRequest::Hello(self.own_hello()), self.events.clone());
        let report = bounded_report_request(self.report_for_peers());
        tokio::spawn(async move {
            if let Ok(PeerResponse::Hello(hello)) = send_request(&connection, &hello).await {
                Event::PeerGreeted { id, hello }.send_to(&events).await;
            }
            let capabilities = capabilities::fetch(&connection).await;
            Event::PeerCapabilities { id, capabilities }.send_to(&events).await;
            // Send the report now, so that the peer need not wait for the next periodic one.
            let _ = send_request(&connection, &report).await;
        });
    }

    pub(crate) fn own_hello(&self) -> Hello {
        let members = self.peers.members.iter().cloned().collect();
        let has_ca_key = self.credentials.join_authority.has_ca_key();
        Hello { member: self.node.me.clone(), machine: self.node.machine.clone(), members, has_ca_key }
    }

    /// Returns the capabilities that this node advertises.
    pub(crate) fn own_capabilities(&self) -> Capabilities {
        let limits = NodeLimits::local().add_to_capabilities(Capabilities::default());
        let capabilities = self.node.machine_identity.add_to_capabilities(limits);
        capabilities
            .with(OTHER_ADDRESSES_KEY, &self.node.addresses.alternative_addrs())
            .with(STORAGE_FORMAT_KEY, &StorageFormat::NEWEST.number())
            .with(ECHO_CAPABILITY, &true)
            .with(PORTS_CAPABILITY, &true)
            .with(CAPABILITY_USER_NAMES, &true)
            .with(CAPABILITY_OPEN_ENDS, &true)
            .with(CAPABILITY_OFFLOADED_ENDS, &true)
            .with(CAPABILITY_RATES, &true)
            .with(CAPABILITY_PROCESS_TREES, &true)
            .with(CAPABILITY_REPEATED_ROWS, &true)
    }

    pub(crate) fn on_hello(&mut self, id: NodeId, hello: Hello) {
        let peer = self.peers.entry(id);
        if peer.machine.as_ref().is_some_and(|known| *known != hello.machine) {
            // Stale message: it was in flight when another machine took over this identity.
            return;
        }
        if hello.member.id != id || peer.name.as_ref() != Some(&hello.member.name) {
            tracing::warn!(
                "ignoring hello from {id}: it claims to be {} {}, which does not match its certificate",
                hello.member.id,
                hello.member.name
            );
            return;
        }
        // Only Raft servers hold the CA key.
        let state = self.consensus.state();
        let nodes = state.membership.nodes();
        let may_sign = nodes.is_empty() || nodes.get(&id).is_some_and(|node| node.role == Role::Server);
        let peer = self.peers.entry(id);
        peer.has_ca_key = hello.has_ca_key && may_sign;
        peer.machine = Some(hello.machine.clone());
        let identity = MachineIdentity::from_report(hello.machine, hello.member.addr, &peer.capabilities);
        self.peers.record_machine_identity(id, identity);
        // A node's address comes from the node itself or from the replicated state. Addresses from third parties may be
        // older or newer, so they are only candidates.
        let members = hello.members.into_iter().take(PEERS_MAX);
        let (known, unknown): (Vec<Member>, Vec<Member>) =
            members.partition(|member| self.peers.members.get(member.id).is_some());
        for member in known.iter().filter(|member| member.id != self.node.me.id) {
            self.peers.members.add_peer_reported_addr(member.id, member.addr);
        }
        let unknown = unknown.into_iter().filter_map(|member| validate_member(&state.membership, member));
        self.merge_members(std::iter::once(hello.member).chain(unknown));
    }

    pub(crate) fn on_capabilities(&mut self, id: NodeId, capabilities: Capabilities) {
        if let (Some(machine), Some(member)) =
            (self.peers.get(id).and_then(|peer| peer.machine.clone()), self.peers.members.get(id))
        {
            let identity = MachineIdentity::from_report(machine, member.addr, &capabilities);
            self.peers.record_machine_identity(id, identity);
        }
        for addr in capabilities.get::<Vec<SocketAddr>>(OTHER_ADDRESSES_KEY).into_iter().flatten() {
            self.peers.members.add_alternative_addr(id, addr);
        }
        if let Ok(connection) = self.peers.connection(id) {
            self.check_peer_format(id, &connection, &capabilities);
        }
        self.peers.set_capabilities(id, capabilities);
        self.peers.probe_advertised_address(id, &self.events);
    }

    /// Adds or updates members. If anything changed, saves the list and sends it to all peers.
    pub(crate) fn merge_members(&mut self, members: impl IntoIterator<Item = Member>) {
        let mut changed = false;
        let state = self.consensus.state();
        let is_peer = |id: NodeId| id != self.node.me.id && !state.membership.removed().contains(&id);
        for member in members.into_iter().filter(|member| is_peer(member.id)) {
            changed |= self.peers.members.upsert(member);
        }
        if !changed {
            return;
        }
        self.save_members();
        for (id, connection) in self.peers.connections() {
            self.send_hello(id, connection.clone());
        }
    }

    pub(crate) fn save_members(&self) {
        if let Err(error) = self.peers.members.save(&self.node.dirs.members_file()) {
            tracing::warn!("cannot save the member list, so it will be lost on restart: {error}");
        }
    }

    /// Applies the membership in the replicated state. Without a quorum, the list on disk remains in effect.
    pub(crate) fn on_state_committed(&mut self) {
        let state = self.consensus.state();
        let mut members = committed_members(&state.membership);
        // A connected node has reported its own address, which takes precedence.
        members.retain(|member| !self.peers.get(member.id).is_some_and(Peer::has_sent_hello));
        self.merge_members(members);
        let mut removed_any = false;
        for id in state.membership.removed() {
            let name = self.peers.members.get(*id).map(|member| member.name.clone());
            self.consensus.participant.connections().remove(*id);
            if self.peers.remove_member(*id) {
                removed_any = true;
                let name = name.unwrap_or_default();
                self.notify_node_gone(&name);
                let text = format!("{name} was removed from the cluster");
                self.log_node_event(EventLevel::Warning, EventKind::NodeRemoved, &name, text);
            }
        }
        if removed_any {
            self.save_members();
        }
        self.consensus.publish_address(&self.node.me, &self.events);
        self.follow_ca_rotation();
        self.with_jobs(Jobs::reconcile);
    }

    /// Logs a warning if a member closed the connection because it considers this machine's disk a clone of another's.
    pub(super) fn check_clone_rejection(&mut self, from: NodeId, reason: &str) {
        let peer_name = self.peers.members.get(from).map_or("a node", |member| &member.name);
        let notice = self.node.on_clone_report(peer_name, reason);
        self.log_notices(notice);
    }

    /// Detects that the machine has lost its IP address, and switches to another one if possible.
    pub(crate) fn check_own_address(&mut self) {
        let peers = &self.peers;
        let peer_ip = || peers.connections().next().map(|(_, connection)| connection.remote_address().ip());
        let Some((notice, new_ip)) = self.node.check_address(peer_ip) else { return };
        self.log_notices([notice]);
        let Some(ip) = new_ip else { return };
        self.programs.supervisor.set_advertised_ip(ip);
        // An idle warden would notice the change only at its next probe.
        self.notify_node_address(&self.node.me.name, ip);
        // Peers that dialled this node know only the old address. Close their connections, so that this node redials
        // them from the new one.
        for (id, connection, dialled) in self.peers.connections_with_direction() {
            match dialled {
                true => self.send_hello(id, connection),
                false => connection.close(CLOSE_NORMAL, "the node's address has changed"),
            }
        }
        self.consensus.publish_address(&self.node.me, &self.events);
    }

    /// Warns that a member can reach this node but is unreachable at its advertised address.
    pub(crate) fn on_one_way_link(&mut self, id: NodeId, advertised: SocketAddr, from: IpAddr) {
        let Some(member) = self.peers.members.get(id) else { return };
        let (name, ports) = (member.name.clone(), self.programs.supervisor.udp_ports.to_string());
        let text = format!(
            "{name} says that it is at {advertised}, but that address does not answer and its packets come \
             from {from}: it cannot host guest processes. If it is behind a router, forward UDP {} \
             and {ports}, and run on {name}: homing agent --announce {from}",
            advertised.port()
        );
        self.log_event(EventLevel::Warning, EventSubject::node(&name), text);
    }

    /// Returns the response to a `Hello` or `Capabilities` request of a peer that has not passed the check for cloned
    /// disks yet.
    pub(crate) fn answer_unverified_peer(&self, request: &PeerRequest) -> PeerResponse {
        match request {
            PeerRequest::Capabilities => PeerResponse::Capabilities(self.own_capabilities()),
            _ => PeerResponse::Hello(self.own_hello()),
        }
    }
}

/// Validates a member that a peer has listed in its `Hello`. Any member is accepted while this node has no replicated
/// membership. After that, only committed members are, under their committed names.
fn validate_member(membership: &Membership, reported: Member) -> Option<Member> {
    if membership.nodes().is_empty() {
        return Some(reported);
    }
    let node = membership.nodes().get(&reported.id)?;
    Some(Member { name: node.name.clone(), ..reported })
}

/// Name of the capability that lists a node's other addresses.
const OTHER_ADDRESSES_KEY: &str = "other addresses";
