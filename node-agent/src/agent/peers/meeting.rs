//! What this node and the others tell each other of themselves, and whom they know.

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
                        "{name} says that {me} was removed from the cluster; to join anew: homing leave --force"
                    )
                }
                "" => format!("{name} is no longer connected; its wardens and ours go on"),
                reason => format!("{name} is no longer connected ({reason}); its wardens and ours go on"),
            };
            self.note(EventLevel::Warning, About::node(&name), text);
        }
    }

    /// Tells a peer who is here and whom this node knows.
    pub(in crate::agent) fn greet(&self, id: NodeId, connection: Connection) {
        let (hello, events) = (self.hello(), self.events.clone());
        let report = self.reporter.report.clone().bounded();
        tokio::spawn(async move {
            if let Ok(PeerResponse::Hello(hello)) = ask(&connection, &PeerRequest::Hello(hello)).await {
                // Without an agent there is nobody to tell.
                let _ = events.send(Event::PeerGreeted { id, hello }).await;
            }
            let facts = facts::ask(&connection).await;
            let _ = events.send(Event::PeerFacts { id, facts }).await;
            // So that the peer has not to wait for the next second.
            let _ = ask(&connection, &PeerRequest::Report(Box::new(report))).await;
        });
    }

    pub(in crate::agent) fn hello(&self) -> Hello {
        let members = self.peers.members.iter().cloned().collect();
        let signs = self.credentials.admitter.holds_authority();
        Hello { member: self.node.me.clone(), machine: self.node.machine.clone(), members, signs }
    }

    /// What others may ask about this node.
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
            // It was on its way when another one took the place.
            return;
        }
        if hello.member.id != id || peer.name.as_ref() != Some(&hello.member.name) {
            tracing::warn!("{id} introduced itself as {} {}", hello.member.id, hello.member.name);
            return;
        }
        // Only servers hold the authority.
        let agreed = self.consensus.state();
        let nodes = agreed.membership.nodes();
        let may_sign = nodes.is_empty() || nodes.get(&id).is_some_and(|node| node.role == Role::Server);
        let peer = self.peers.entry(id);
        peer.signs = hello.signs && may_sign;
        peer.machine = Some(hello.machine.clone());
        let presence = Presence::of(hello.machine, hello.member.addr, &peer.facts);
        self.peers.remember_presence(id, presence);
        // Where a node is, it says itself, and so does the cluster. Others may have old news of it, or newer ones.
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

    /// Takes in members, and tells the others if there was news.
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
            tracing::warn!("members are not remembered over a restart: {error}");
        }
    }

    /// Takes over who belongs to the cluster and who does not. Without a majority the list on disk stays good.
    pub(in crate::agent) fn on_agreed(&mut self) {
        let state = self.consensus.state();
        let nodes = state.membership.nodes();
        let members = nodes
            .iter()
            .filter_map(|(id, node)| Some(Member { id: *id, name: node.name.clone(), addr: node.addr? }))
            // Whoever is connected has said himself where he is.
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

    /// Takes in why a member has hung up.
    pub(super) fn hear_of_copy(&mut self, from: NodeId, reason: &str) {
        let who = self.peers.members.get(from).map_or("a node", |member| &member.name);
        let notice = self.node.hear_of_copy(who, reason);
        self.tell(notice);
    }

    /// Notices that the machine has lost its address, and goes on from another one if there is one.
    pub(in crate::agent) fn look_after_address(&mut self) {
        let peers = &self.peers;
        let towards = || peers.connections().next().map(|(_, connection)| connection.remote_address().ip());
        let Some((notice, moved)) = self.node.look_after_address(towards) else { return };
        self.tell([notice]);
        let Some(ip) = moved else { return };
        self.programs.nursery.set_ip(ip);
        // Those who have dialled this node know it by the former one; it dials them from here.
        let (dialled, others): (Vec<_>, Vec<_>) =
            self.peers.lines_by_side().partition(|(_, _, dialled)| *dialled);
        others
            .into_iter()
            .for_each(|(_, connection, _)| connection.close(CODE_DONE, "it has another address now"));
        for (id, connection, _) in dialled {
            self.greet(id, connection);
        }
        self.consensus.tell_address(&self.node.me, &self.events);
    }

    /// A member reaches this node and is not reached from here.
    pub(in crate::agent) fn on_one_way(&mut self, id: NodeId, told: SocketAddr, from: IpAddr) {
        let Some(member) = self.peers.members.get(id) else { return };
        let (name, ports) = (member.name.clone(), self.programs.nursery.ports.to_string());
        let text = format!(
            "{name} says that it is at {told}, where nobody answers, and speaks from {from}: it can have no guests. If \
             a router is between, have it forward UDP {} and {ports}, and there: homing agent --announce {from}",
            told.port()
        );
        self.note(EventLevel::Warning, About::node(&name), text);
    }

    /// Answers somebody who has yet to show which machine he is.
    pub(in crate::agent) fn on_stranger_asked(
        &self,
        request: &PeerRequest,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let response = match request {
            PeerRequest::Facts => PeerResponse::Facts(self.own_facts()),
            _ => PeerResponse::Hello(self.hello()),
        };
        // He may be gone; then nobody waits for the answer.
        let _ = reply.send(response);
    }
}

/// Whom a member names besides himself. That counts as long as nothing is known here of what the cluster has agreed on; from
/// then on only its nodes do, under their agreed names.
fn vouched(agreed: &Membership, told: Member) -> Option<Member> {
    if agreed.nodes().is_empty() {
        return Some(told);
    }
    let node = agreed.nodes().get(&told.id)?;
    Some(Member { name: node.name.clone(), ..told })
}

/// The name of a fact: where else a node may be reached.
const ADDRESSES: &str = "other addresses";
