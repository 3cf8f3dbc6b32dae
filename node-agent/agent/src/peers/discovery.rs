//! Peer discovery: nodes exchange their identities, capabilities and member lists.

use std::net::{IpAddr, SocketAddr};

use cluster::membership::{Membership, Role, node_number};
use cluster::{PEERS_MAX, StorageFormat};
use machine::config::UdpPortRange;
use machine::reason::released::CloseReason;
use protocol::control::ToWarden;
use protocol::peer::{Hello, Member, PeerRequest, PeerResponse, Report};
use protocol::view::{EventKind, EventLevel, describe_removal};
use transport::endpoint::{CLOSE_NORMAL, Connection};
use transport::{Capabilities, NodeId};

use super::capabilities::{
    self, CAPABILITY_OFFLOADED_ENDS, CAPABILITY_OPEN_ENDS, CAPABILITY_PROCESS_TREES, CAPABILITY_RATES,
    CAPABILITY_REPEATED_ROWS, CAPABILITY_SLOTS, PORTS_CAPABILITY,
};
use super::formats::STORAGE_FORMAT_KEY;
use super::members::committed_members;
use super::probe::ECHO_CAPABILITY;
use super::users::CAPABILITY_USER_NAMES;
use super::{Peer, PeerAction, Peers, send_request};
use crate::bounds::bounded_report_request;
use crate::event::Event;
use crate::identity::MachineIdentity;
use crate::mover::limits::NodeLimits;
use crate::node::LocalNode;

impl Peers {
    pub(crate) fn on_connection_closed(&mut self, id: NodeId, serial: u64) {
        let Some(reason) = self.remove_connection(id, serial) else { return };
        self.participant.connections().remove(id);
        self.actions.push(PeerAction::ForgetLoad(node_number(id)));
        self.check_close_reason(id, &reason);
        let Some(name) = self.members.get(id).map(|member| member.name.clone()) else { return };
        let me = &self.own_name;
        let text = match reason.as_str() {
            reason if CloseReason::parse(reason) == Some(CloseReason::Removed) => return,
            "" => format!("{name} is no longer connected to {me}"),
            reason => format!("{name} is no longer connected to {me} ({reason})"),
        };
        self.log_node_event(EventLevel::Warning, EventKind::NodeDisconnected, &name, text);
    }

    pub(super) fn greeting(&self, id: NodeId, connection: Connection) -> PeerAction {
        PeerAction::Greet { id, connection, members: self.members.iter().cloned().collect() }
    }

    pub(crate) fn greet_all(&mut self) {
        let greetings: Vec<_> =
            self.connections().map(|(id, link)| self.greeting(id, link.clone())).collect();
        self.actions.extend(greetings);
    }

    /// Exchanges `Hello` messages with a peer, fetches its capabilities and sends it the latest report.
    pub(crate) fn send_hello(&self, id: NodeId, connection: Connection, hello: Hello, report: Report) {
        let (hello, events) = (PeerRequest::Hello(hello), self.events.clone());
        let report = bounded_report_request(report);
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

    pub(crate) fn on_hello(&mut self, id: NodeId, hello: Hello) {
        let peer = self.entry(id);
        peer.reports_removal = false;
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
        let state = self.cluster_state();
        let nodes = state.membership.nodes();
        let may_sign = nodes.is_empty() || nodes.get(&id).is_some_and(|node| node.role == Role::Server);
        let peer = self.entry(id);
        peer.has_ca_key = hello.has_ca_key && may_sign;
        peer.machine = Some(hello.machine.clone());
        let identity = MachineIdentity::from_report(hello.machine, hello.member.addr, &peer.capabilities);
        self.record_machine_identity(id, identity);
        // A node's address comes from the node itself or from the replicated state. Addresses from third parties may be
        // older or newer, so they are only candidates.
        let members = hello.members.into_iter().take(PEERS_MAX);
        let (known, unknown): (Vec<Member>, Vec<Member>) =
            members.partition(|member| self.members.get(member.id).is_some());
        for member in known.iter().filter(|member| member.id != self.me) {
            self.members.add_peer_reported_addr(member.id, member.addr);
        }
        let unknown = unknown.into_iter().filter_map(|member| validate_member(&state.membership, member));
        self.merge_members(std::iter::once(hello.member).chain(unknown));
    }

    pub(crate) fn on_capabilities(&mut self, id: NodeId, capabilities: Capabilities) {
        if let (Some(machine), Some(member)) =
            (self.get(id).and_then(|peer| peer.machine.clone()), self.members.get(id))
        {
            let identity = MachineIdentity::from_report(machine, member.addr, &capabilities);
            self.record_machine_identity(id, identity);
        }
        for addr in capabilities.get::<Vec<SocketAddr>>(OTHER_ADDRESSES_KEY).into_iter().flatten() {
            self.members.add_alternative_addr(id, addr);
        }
        if let Ok(connection) = self.connection(id) {
            self.check_peer_format(id, &connection, &capabilities);
        }
        self.set_capabilities(id, capabilities);
        self.probe_advertised_address(id);
    }

    /// Adds or updates members. If anything changed, saves the list and sends it to all peers.
    fn merge_members(&mut self, members: impl IntoIterator<Item = Member>) {
        let mut changed = false;
        let state = self.cluster_state();
        let is_peer = |id: NodeId| id != self.me && !state.membership.removed().contains(&id);
        for member in members.into_iter().filter(|member| is_peer(member.id)) {
            changed |= self.members.upsert(member);
        }
        if !changed {
            return;
        }
        self.save_members();
        self.greet_all();
    }

    pub(crate) fn save_changed_members(&mut self) {
        if std::mem::take(&mut self.has_unsaved_members) {
            self.save_members();
        }
    }

    fn save_members(&self) {
        if let Err(error) = self.members.save(&self.members_file) {
            tracing::warn!("cannot save the member list, so it will be lost on restart: {error}");
        }
    }

    /// Applies the membership in the replicated state. Without a quorum, the list on disk remains in effect.
    pub(crate) fn apply_committed_members(&mut self) {
        let state = self.cluster_state();
        let mut members = committed_members(&state.membership);
        // A connected node has reported its own address, which takes precedence.
        members.retain(|member| !self.get(member.id).is_some_and(Peer::has_sent_hello));
        self.merge_members(members);
        let mut removed_any = false;
        for id in state.membership.removed() {
            let name = self.members.get(*id).map(|member| member.name.clone());
            self.participant.connections().remove(*id);
            if self.remove_member(*id) {
                removed_any = true;
                let name = name.unwrap_or_default();
                self.actions.push(PeerAction::NotifyWardens(ToWarden::NodeGone { node: name.clone() }));
                let text = format!("{name} was removed from the cluster");
                self.log_node_event(EventLevel::Warning, EventKind::NodeRemoved, &name, text);
            }
        }
        if removed_any {
            self.save_members();
        }
    }

    /// Returns a Raft server that refuses this node because it was removed from the cluster.
    pub(crate) fn reporter_of_removal(&self) -> Option<String> {
        let reports = |id| {
            self.get(id).is_some_and(|peer| peer.reports_removal)
                && self.cluster_state().membership.is_server(id)
        };
        let current = || self.members.iter().find(|member| reports(member.id));
        self.participant.reporter_of_removal().or_else(|| Some(current()?.name.clone()))
    }

    pub(super) fn check_close_reason(&mut self, from: NodeId, reason: &str) {
        let peer_name = self.members.get(from).map_or("a node", |member| &member.name).to_owned();
        let reason = CloseReason::parse(reason);
        // The first report can also end a dial, if the connection was lost before.
        if let Some(peer) = self.by_id.get_mut(&from).filter(|_| reason == Some(CloseReason::Removed))
            && !std::mem::replace(&mut peer.reports_removal, true)
        {
            let text = describe_removal(&self.own_name, &peer_name);
            self.log_node_event(EventLevel::Warning, EventKind::NodeDisconnected, &peer_name, text);
        }
        self.actions.push(PeerAction::CheckCloseReason { peer_name, reason });
    }

    pub(crate) fn on_own_address_changed(&mut self, ip: IpAddr) {
        // An idle warden would notice the change only at its next probe.
        self.actions.push(PeerAction::NotifyWardens(ToWarden::NodeAt { node: self.own_name.clone(), ip }));
        // Peers that dialled this node know only the old address. Close their connections, so that this node redials
        // them from the new one.
        for (id, link) in self.by_id.iter().filter_map(|(id, peer)| Some((*id, peer.connection.as_ref()?))) {
            match link.is_outgoing {
                true => self.actions.push(self.greeting(id, link.connection.clone())),
                false => link.connection.close(CLOSE_NORMAL, "the node's address has changed"),
            }
        }
    }

    /// Warns that a member can reach this node but is unreachable at its advertised address.
    pub(crate) fn on_one_way_link(
        &mut self,
        id: NodeId,
        advertised: SocketAddr,
        from: IpAddr,
        ports: &UdpPortRange,
    ) {
        let Some(member) = self.members.get(id) else { return };
        let name = member.name.clone();
        let text = format!(
            "{name} says that it is at {advertised}, but that address does not answer and its packets come \
             from {from}: it cannot host guest processes. If it is behind a router, forward UDP {} \
             and {ports}, and run on {name}: homing agent --announce {from}",
            advertised.port()
        );
        self.log_node_event(EventLevel::Warning, EventKind::Other, &name, text);
    }
}

impl LocalNode {
    /// Returns the capabilities that this node advertises.
    pub(crate) fn capabilities(&self) -> Capabilities {
        let limits = NodeLimits::local().add_to_capabilities(Capabilities::default());
        let capabilities = self.machine_identity.add_to_capabilities(limits);
        capabilities
            .with(OTHER_ADDRESSES_KEY, &self.addresses.alternative_addrs())
            .with(STORAGE_FORMAT_KEY, &StorageFormat::NEWEST.number())
            .with(ECHO_CAPABILITY, &true)
            .with(PORTS_CAPABILITY, &true)
            .with(CAPABILITY_USER_NAMES, &true)
            .with(CAPABILITY_OPEN_ENDS, &true)
            .with(CAPABILITY_OFFLOADED_ENDS, &true)
            .with(CAPABILITY_RATES, &true)
            .with(CAPABILITY_SLOTS, &true)
            .with(CAPABILITY_PROCESS_TREES, &true)
            .with(CAPABILITY_REPEATED_ROWS, &true)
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
