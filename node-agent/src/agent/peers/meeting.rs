//! Peer discovery: nodes exchange their identities, capabilities and member lists.

use std::net::{IpAddr, SocketAddr};

use cluster::MEMBERS_MAX;
use cluster::membership::{Membership, Role, node_number};
use tokio::sync::oneshot;
use transport::endpoint::{CODE_DONE, Connection};
use transport::{Facts, NodeId};
use tui::model::EventLevel;

use super::passage::ECHOES;
use super::{DialError, Peer, REMOVED, ask, facts};
use crate::agent::details::MANAGES_TREES;
use crate::agent::flows::{TELLS_ENDS, TELLS_LENT_ENDS};
use crate::agent::identity::Presence;
use crate::agent::jobs::Jobs;
use crate::agent::log::About;
use crate::agent::ports::HAS_PORTS;
use crate::agent::protocol::{Hello, PeerRequest, PeerResponse};
use crate::agent::{Agent, Event};
use crate::members::Member;
use crate::mover::limits::Limits;

impl Agent {
    pub(in crate::agent) fn on_unreachable(&mut self, id: NodeId, error: DialError) {
        let reason = error.to_string();
        if self.peers.unreachable(id, error)
            && let Some(member) = self.peers.members.get(id)
        {
            let name = member.name.clone();
            self.note(EventLevel::Warning, About::node(&name), format!("cannot reach {name}: {reason}"));
        }
    }

    pub(in crate::agent) fn on_closed(&mut self, id: NodeId, serial: u64) {
        let Some(reason) = self.peers.closed(id, serial) else { return };
        self.consensus.part.lines().remove(id);
        self.balancer.lose_sight(node_number(id));
        self.hear_of_copy(id, &reason);
        if let Some(member) = self.peers.members.get(id) {
            let name = member.name.clone();
            let text = match reason.as_str() {
                REMOVED => {
                    let me = &self.node.me.name;
                    format!(
                        "{name} reports that {me} was removed from the cluster; to join again, first \
                         run: homing leave --force"
                    )
                }
                "" => format!("{name} is no longer connected; wardens on both nodes keep running"),
                reason => format!("{name} is no longer connected ({reason}); wardens on both nodes keep running"),
            };
            self.note(EventLevel::Warning, About::node(&name), text);
        }
    }

    /// Exchanges `Hello` messages with a peer, fetches its capabilities and sends it the latest report.
    pub(in crate::agent) fn greet(&self, id: NodeId, connection: Connection) {
        let (hello, events) = (self.hello(), self.events.clone());
        let report = self.reporter.report.clone().bounded();
        tokio::spawn(async move {
            if let Ok(PeerResponse::Hello(hello)) = ask(&connection, &PeerRequest::Hello(hello)).await {
                // Sending fails only if the agent is shutting down.
                let _ = events.send(Event::PeerGreeted { id, hello }).await;
            }
            let facts = facts::ask(&connection).await;
            let _ = events.send(Event::PeerFacts { id, facts }).await;
            // Send the report now, so that the peer need not wait for the next periodic one.
            let _ = ask(&connection, &PeerRequest::Report(Box::new(report))).await;
        });
    }

    pub(in crate::agent) fn hello(&self) -> Hello {
        let members = self.peers.members.iter().cloned().collect();
        let signs = self.credentials.admitter.holds_authority();
        Hello { member: self.node.me.clone(), machine: self.node.machine.clone(), members, signs }
    }

    /// Returns the capabilities that this node advertises.
    pub(in crate::agent) fn own_facts(&self) -> Facts {
        let facts = self.node.presence.tell(Limits::own().publish(Facts::default()));
        facts
            .with(ADDRESSES, &self.node.reach.others())
            .with(ECHOES, &true)
            .with(HAS_PORTS, &true)
            .with(TELLS_ENDS, &true)
            .with(TELLS_LENT_ENDS, &true)
            .with(MANAGES_TREES, &true)
    }

    pub(in crate::agent) fn on_hello(&mut self, id: NodeId, hello: Hello) {
        let peer = self.peers.entry(id);
        if peer.machine.as_ref().is_some_and(|known| *known != hello.machine) {
            // Stale message: it was in flight when another machine took over this identity.
            return;
        }
        if hello.member.id != id || peer.name.as_ref() != Some(&hello.member.name) {
            tracing::warn!("ignoring hello from {id}: it claims to be {} {}, which does not match its certificate", hello.member.id, hello.member.name);
            return;
        }
        // Only Raft servers hold the CA key.
        let agreed = self.consensus.state();
        let nodes = agreed.membership.nodes();
        let may_sign = nodes.is_empty() || nodes.get(&id).is_some_and(|node| node.role == Role::Server);
        let peer = self.peers.entry(id);
        peer.signs = hello.signs && may_sign;
        peer.machine = Some(hello.machine.clone());
        let presence = Presence::of(hello.machine, hello.member.addr, &peer.facts);
        self.peers.remember_presence(id, presence);
        // A node's address comes from the node itself or from the replicated state. Addresses from third parties may be
        // older or newer, so they are only candidates.
        let members = hello.members.into_iter().take(MEMBERS_MAX);
        let (known, unknown): (Vec<Member>, Vec<Member>) =
            members.partition(|member| self.peers.members.get(member.id).is_some());
        for member in known.iter().filter(|member| member.id != self.node.me.id) {
            self.peers.members.is_said_at(member.id, member.addr);
        }
        let unknown = unknown.into_iter().filter_map(|member| vouched(&agreed.membership, member));
        self.learn(std::iter::once(hello.member).chain(unknown));
    }

    pub(in crate::agent) fn on_facts(&mut self, id: NodeId, facts: Facts) {
        if let (Some(machine), Some(member)) =
            (self.peers.get(id).and_then(|peer| peer.machine.clone()), self.peers.members.get(id))
        {
            let presence = Presence::of(machine, member.addr, &facts);
            self.peers.remember_presence(id, presence);
        }
        for addr in facts.get::<Vec<SocketAddr>>(ADDRESSES).into_iter().flatten() {
            self.peers.members.may_be_at(id, addr);
        }
        self.peers.told(id, facts);
        self.peers.look_back(id, &self.events);
    }

    /// Adds or updates members. If anything changed, saves the list and sends it to all peers.
    pub(in crate::agent) fn learn(&mut self, members: impl IntoIterator<Item = Member>) {
        let mut news = false;
        let agreed = self.consensus.state();
        let gone = |id: &NodeId| agreed.membership.gone().contains(id);
        for member in members.into_iter().filter(|member| member.id != self.node.me.id && !gone(&member.id)) {
            news |= self.peers.members.learn(member);
        }
        if !news {
            return;
        }
        self.save_members();
        for (id, connection) in self.peers.connections() {
            self.greet(id, connection.clone());
        }
    }

    pub(in crate::agent) fn save_members(&self) {
        if let Err(error) = self.peers.members.save(&self.node.dirs.members_file()) {
            tracing::warn!("cannot save the member list, so it will be lost on restart: {error}");
        }
    }

    /// Applies the membership in the replicated state. Without a quorum, the list on disk remains in effect.
    pub(in crate::agent) fn on_agreed(&mut self) {
        let state = self.consensus.state();
        let nodes = state.membership.nodes();
        let members = nodes
            .iter()
            .filter_map(|(id, node)| Some(Member { id: *id, name: node.name.clone(), addr: node.addr? }))
            // A connected node has reported its own address, which takes precedence.
            .filter(|member| !self.peers.get(member.id).is_some_and(Peer::has_greeted));
        let members: Vec<Member> = members.collect();
        self.learn(members);
        let mut forgotten = false;
        for id in state.membership.gone() {
            let name = self.peers.members.get(*id).map(|member| member.name.clone());
            self.consensus.part.lines().remove(*id);
            if self.peers.forget(*id) {
                forgotten = true;
                let name = name.unwrap_or_default();
                self.let_go_of(&name);
                let text = format!("{name} was removed from the cluster");
                self.note(EventLevel::Warning, About::node(&name), text);
            }
        }
        if forgotten {
            self.save_members();
        }
        self.consensus.tell_address(&self.node.me, &self.events);
        self.follow_rotation();
        self.ask_jobs(Jobs::tend);
    }

    /// Checks whether a member closed the connection because it considers this node a copy, and logs that.
    pub(super) fn hear_of_copy(&mut self, from: NodeId, reason: &str) {
        let who = self.peers.members.get(from).map_or("a node", |member| &member.name);
        let notice = self.node.hear_of_copy(who, reason);
        self.tell(notice);
    }

    /// Detects that the machine has lost its IP address, and switches to another one if possible.
    pub(in crate::agent) fn look_after_address(&mut self) {
        let peers = &self.peers;
        let towards = || peers.connections().next().map(|(_, connection)| connection.remote_address().ip());
        let Some((notice, moved)) = self.node.look_after_address(towards) else { return };
        self.tell([notice]);
        let Some(ip) = moved else { return };
        self.programs.nursery.set_ip(ip);
        // Peers that dialled this node know only the old address. Close their connections, so that this node redials
        // them from the new one.
        let (dialled, others): (Vec<_>, Vec<_>) =
            self.peers.lines_by_side().partition(|(_, _, dialled)| *dialled);
        others
            .into_iter()
            .for_each(|(_, connection, _)| connection.close(CODE_DONE, "the node's address has changed"));
        for (id, connection, _) in dialled {
            self.greet(id, connection);
        }
        self.consensus.tell_address(&self.node.me, &self.events);
    }

    /// Warns that a member can reach this node but is unreachable at its advertised address.
    pub(in crate::agent) fn on_one_way(&mut self, id: NodeId, told: SocketAddr, from: IpAddr) {
        let Some(member) = self.peers.members.get(id) else { return };
        let (name, ports) = (member.name.clone(), self.programs.nursery.ports.to_string());
        let text = format!(
            "{name} says that it is at {told}, but that address does not answer and its packets come \
             from {from}: it cannot host guest processes. If it is behind a router, forward UDP {} \
             and {ports}, and run on {name}: homing agent --announce {from}",
            told.port()
        );
        self.note(EventLevel::Warning, About::node(&name), text);
    }

    /// Replies to a peer whose machine has not passed the identity check yet.
    pub(in crate::agent) fn on_stranger_asked(
        &self,
        request: &PeerRequest,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let response = match request {
            PeerRequest::Facts => PeerResponse::Facts(self.own_facts()),
            _ => PeerResponse::Hello(self.hello()),
        };
        // Sending fails only if the peer has disconnected and no longer waits for the reply.
        let _ = reply.send(response);
    }
}

/// Validates a member that a peer has listed in its `Hello`. Any member is accepted while this node has no replicated
/// membership. After that, only committed members are, under their committed names.
fn vouched(agreed: &Membership, told: Member) -> Option<Member> {
    if agreed.nodes().is_empty() {
        return Some(told);
    }
    let node = agreed.nodes().get(&told.id)?;
    Some(Member { name: node.name.clone(), ..told })
}

/// Name of the capability that lists a node's other addresses.
const ADDRESSES: &str = "other addresses";
