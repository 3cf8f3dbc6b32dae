//! Admits or rejects new connections from other agents.

use std::net::SocketAddr;

use transport::NodeId;
use transport::endpoint::{CODE_DONE, Closed, Connection, Peer};
use tui::model::EventLevel;

use super::newcomers::{Examined, Newcomer};
use super::{DialError, REMOVED, SECOND};
use crate::agent::Agent;
use crate::agent::credentials::rotation::FORMER;
use crate::agent::identity::{Presence, Verdict, judge};
use crate::agent::log::About;
use crate::agent::node::copied::meet_oneself;

impl Agent {
    pub(in crate::agent) fn on_connected(&mut self, connection: &Connection, dialled: bool) {
        let Peer::Node { id, name } = connection.peer() else { return };
        let (id, name) = (*id, name.clone());
        if id == self.node.me.id {
            let part = self.consensus.part.clone();
            return meet_oneself(connection, id, part, self.events.clone());
        }
        if let Some(reason) = self.unwelcome(id, connection) {
            connection.close(CODE_DONE, reason);
            if dialled && reason == FORMER {
                self.on_unreachable(id, DialError::Other(reason.into()));
            }
            return;
        }
        self.peers.members.certify(id, &name);
        self.receive((id, name), connection, dialled);
    }

    /// Returns the reason for rejecting a peer despite its valid member certificate, if there is one.
    fn unwelcome(&self, id: NodeId, connection: &Connection) -> Option<&'static str> {
        if self.consensus.part.handle().state().borrow().membership.gone().contains(&id) {
            return Some(REMOVED);
        }
        self.credentials.is_of_former_authority(connection).then_some(FORMER)
    }

    /// Handles a new connection to a member. It is admitted immediately if no machine has used this identity before;
    /// otherwise it is queued for an identity check.
    fn receive(&mut self, member: (NodeId, String), connection: &Connection, dialled: bool) {
        let (part, events) = (self.consensus.part.clone(), self.events.clone());
        let newcomer = Newcomer::new(member, connection, dialled, part, events);
        if let Some(newcomer) = self.peers.receive(newcomer) {
            self.admit(newcomer);
        }
    }

    pub(in crate::agent) fn on_examined(&mut self, Examined { newcomer, shown, living, former }: Examined) {
        let (id, name) = (newcomer.id, newcomer.name.clone());
        let Some((hello, facts)) = shown else {
            let peer = self.peers.entry(id);
            peer.examined = peer.examined.saturating_sub(1);
            let reason = match newcomer.connection.end() {
                Some(Closed::Peer { reason, .. }) => reason,
                _ => "the peer did not identify its machine".to_owned(),
            };
            newcomer.connection.close(CODE_DONE, "no machine identification received");
            self.hear_of_copy(id, &reason);
            match newcomer.dialled {
                // Both sides dialled at the same time, and the other connection is used.
                true if reason == SECOND || self.peers.serial(id).is_some() => self.peers.gave_way(id),
                true => self.on_unreachable(id, DialError::Other(reason)),
                false => {}
            }
            return;
        };
        if let Some(reason) = self.unwelcome(id, &newcomer.connection) {
            // The node was removed, or its CA was retired, during the identity check.
            newcomer.connection.close(CODE_DONE, reason);
            return self.peers.gave_way(id);
        }
        let presence = Presence::of(hello.machine.clone(), hello.member.addr, &facts);
        let known = self.peers.members.presence(id).cloned();
        if self.peers.serial(id) != former
            && known.as_ref().is_some_and(|known| known.machine != presence.machine)
        {
            // Another machine connected under this identity during the check, so the check must be repeated.
            return self.peers.ask_again(newcomer);
        }
        let peer = self.peers.entry(id);
        peer.examined = peer.examined.saturating_sub(1);
        let (living, reached) = living.map_or((None, None), |(living, reached)| (Some(living), reached));
        let verdict = judge(&presence, known.as_ref(), living.as_ref());
        tracing::debug!("identity check of {name} at {}: {verdict:?}", presence.addr);
        match verdict {
            Verdict::Copy => {
                let at = living.as_ref().map_or(presence.addr, |living| living.addr);
                self.refuse_copy(&newcomer.connection, &name, at, &presence);
                if newcomer.dialled {
                    self.on_unreachable(id, DialError::Other(format!("a copy of {name} answers at its address")));
                }
                if let Some(connection) = reached {
                    self.receive((id, name), &connection, true);
                }
                return;
            }
            Verdict::Original => {
                if let (Some(copy), Some(connection)) =
                    (&living, reached.or_else(|| self.peers.connection(id).ok()))
                {
                    self.refuse_copy(&connection, &name, presence.addr, copy);
                }
            }
            // Skip this if the previous boot is known only from disk: that record may be older than the state of the
            // local wardens.
            Verdict::Restarted if self.peers.entry(id).machine.is_some() => self.on_node_restarted(&name),
            Verdict::Successor => {
                let text = format!(
                    "{name} is back at {}, perhaps on another machine: its earlier families either \
                     reconnect or end when their leases expire",
                    presence.addr
                );
                self.note(EventLevel::Warning, About::node(&name), text);
            }
            Verdict::Same | Verdict::Restarted => {}
        }
        self.peers.entry(id).machine = Some(presence.machine);
        self.peers.told(id, facts);
        self.admit(newcomer);
        self.on_hello(id, hello);
    }

    /// Starts using the newcomer's connection as the connection to that member.
    fn admit(&mut self, newcomer: Newcomer) {
        let (id, name, connection) = (newcomer.id, newcomer.name.clone(), newcomer.connection.clone());
        if !self.peers.admit(newcomer, &self.events) {
            return;
        }
        self.consensus.part.lines().set(id, connection.clone());
        self.have_met(&name, connection.remote_address().ip());
        self.greet(id, connection);
        self.note(EventLevel::Info, About::node(&name), format!("{name} is connected"));
    }

    fn refuse_copy(&mut self, connection: &Connection, name: &str, at: SocketAddr, copy: &Presence) {
        if let Some(text) = self.peers.refuse_copy(connection, name, at, copy) {
            self.note(EventLevel::Warning, About::node(name), text);
        }
    }
}
