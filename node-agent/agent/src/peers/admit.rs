//! Admits or rejects new connections from other agents.

use machine::reason::released::CloseReason;
use protocol::control::ToWarden;
use protocol::view::{EventKind, EventLevel};
use tokio::sync::watch;
use transport::NodeId;
use transport::endpoint::{CLOSE_NORMAL, Closed, Connection, Peer};
use transport::identity::NodeIdentity;

use super::datagrams::receive_datagrams;
use super::original::serve_same_key_peer;
use super::{PeerAction, Peers, serve};
use crate::event::{DialError, IdentityCheckResult, UnverifiedPeer};
use crate::identity::{IdentityVerdict, MachineIdentity, classify_new_peer};

impl Peers {
    pub(crate) fn on_connected(&mut self, connection: &Connection, dialled: bool, own: &NodeIdentity) {
        let Peer::Node { id, name } = connection.peer() else { return };
        let (id, name) = (*id, name.clone());
        if id == self.me {
            let consensus = self.participant.clone();
            return serve_same_key_peer(connection, id, consensus, self.events.clone());
        }
        if let Some(reason) = self.rejection_reason(id, connection, own) {
            connection.close(CLOSE_NORMAL, &reason.to_string());
            if dialled && reason == CloseReason::ReplacedCa {
                self.on_dial_failed(id, DialError::Other(reason.to_string()));
            }
            return;
        }
        self.members.set_name_from_certificate(id, &name);
        self.admit_or_verify((id, name), connection, dialled);
    }

    /// Returns the reason for rejecting a peer despite its valid member certificate, if there is one.
    fn rejection_reason(
        &self,
        id: NodeId,
        connection: &Connection,
        own: &NodeIdentity,
    ) -> Option<CloseReason> {
        if self.cluster_state().membership.removed().contains(&id) {
            return Some(CloseReason::Removed);
        }
        // The connection may predate a rotation of the CA.
        (!connection.is_peer_certified_by(own.trusted_cas_pem())).then_some(CloseReason::ReplacedCa)
    }

    /// Handles a new connection to a member. It is used immediately if no machine has connected as that member before;
    /// otherwise it is queued for the check for cloned disks.
    fn admit_or_verify(&mut self, (id, name): (NodeId, String), connection: &Connection, is_outgoing: bool) {
        let (consensus, events) = (self.participant.clone(), self.events.clone());
        // Only `Hello` and `Capabilities` requests are answered until the connection is admitted.
        let admission_signal = watch::Sender::new(None);
        tokio::spawn(serve(connection.clone(), id, admission_signal.subscribe(), consensus, events));
        let new_peer =
            UnverifiedPeer { id, name, connection: connection.clone(), is_outgoing, admission_signal };
        if let Some(new_peer) = self.queue_identity_check(new_peer) {
            self.admit(new_peer);
        }
    }

    pub(crate) fn on_identity_checked(&mut self, check: IdentityCheckResult, own: &NodeIdentity) {
        let IdentityCheckResult { new_peer, introduction, previous_machine, previous_serial } = check;
        let (id, name) = (new_peer.id, new_peer.name.clone());
        let Some((hello, capabilities)) = introduction else {
            let peer = self.entry(id);
            peer.pending_identity_checks = peer.pending_identity_checks.saturating_sub(1);
            let reason = match new_peer.connection.close_reason() {
                Some(Closed::ByPeer { reason, .. }) => reason,
                _ => "the peer did not identify its machine".to_owned(),
            };
            new_peer.connection.close(CLOSE_NORMAL, "no machine identification received");
            self.check_close_reason(id, &reason);
            match new_peer.is_outgoing {
                // Both sides dialled at the same time, and the other connection is used.
                true if CloseReason::parse(&reason) == Some(CloseReason::Duplicate)
                    || self.connection_serial(id).is_some() =>
                {
                    self.abandon_dial(id)
                }
                true => self.on_dial_failed(id, DialError::Other(reason)),
                false => {}
            }
            return;
        };
        if let Some(reason) = self.rejection_reason(id, &new_peer.connection, own) {
            // The node was removed, or its CA was retired, during the identity check.
            new_peer.connection.close(CLOSE_NORMAL, &reason.to_string());
            return self.abandon_dial(id);
        }
        let identity = MachineIdentity::from_report(hello.machine.clone(), hello.member.addr, &capabilities);
        let known = self.members.machine_identity(id).cloned();
        if self.connection_serial(id) != previous_serial
            && known.as_ref().is_some_and(|known| known.machine != identity.machine)
        {
            // Another machine connected under this identity during the check, so the check must be repeated.
            return self.unverified_peers.push(new_peer);
        }
        let peer = self.entry(id);
        peer.pending_identity_checks = peer.pending_identity_checks.saturating_sub(1);
        let (previous_machine, previous_connection) = previous_machine.unzip();
        let previous_connection = previous_connection.flatten();
        let verdict = classify_new_peer(&identity, known.as_ref(), previous_machine.as_ref());
        tracing::debug!("identity check of {name} at {}: {verdict:?}", identity.addr);
        match verdict {
            IdentityVerdict::Cloned => {
                let at = previous_machine.as_ref().map_or(identity.addr, |previous| previous.addr);
                self.refuse_clone(&new_peer.connection, &name, at, &identity);
                if new_peer.is_outgoing {
                    let reason = format!("a copy of {name} answers at its address");
                    self.on_dial_failed(id, DialError::Other(reason));
                }
                if let Some(connection) = previous_connection {
                    self.admit_or_verify((id, name), &connection, true);
                }
                return;
            }
            IdentityVerdict::OriginalOfClone => {
                let connection = previous_connection.or_else(|| self.connection(id).ok());
                if let (Some(copy), Some(connection)) = (&previous_machine, connection) {
                    self.refuse_clone(&connection, &name, identity.addr, copy);
                }
            }
            // Skip this if the previous boot is known only from disk: that record may be older than the state of the
            // local wardens.
            IdentityVerdict::Rebooted if self.entry(id).machine.is_some() => self.on_node_restarted(&name),
            IdentityVerdict::Replacement => {
                let text = format!(
                    "{name} is back at {}, perhaps on another machine: its earlier families either \
                     reconnect or end when their leases expire",
                    identity.addr
                );
                self.log_node_event(EventLevel::Warning, EventKind::Other, &name, text);
            }
            IdentityVerdict::Same | IdentityVerdict::Rebooted => {}
        }
        if !self.check_peer_format(id, &new_peer.connection, &capabilities) {
            return;
        }
        self.entry(id).machine = Some(identity.machine);
        self.set_capabilities(id, capabilities);
        self.admit(new_peer);
        self.on_hello(id, hello);
    }

    /// Accepts a peer that has passed the check for cloned disks, and starts using its connection for that member.
    fn admit(&mut self, new_peer: UnverifiedPeer) {
        let (serial, is_used) = self.add_connection(&new_peer);
        let UnverifiedPeer { id, name, connection, admission_signal, .. } = new_peer;
        admission_signal.send_replace(Some(serial));
        if !is_used {
            return;
        }
        tokio::spawn(receive_datagrams(connection.clone(), id, self.events.clone()));
        self.participant.connections().set(id, connection.clone());
        // The wardens may be trying to reach their peers on that node.
        let ip = connection.remote_address().ip();
        self.actions.push(PeerAction::NotifyWardens(ToWarden::NodeAt { node: name.clone(), ip }));
        self.actions.push(self.greeting(id, connection));
        let text = format!("{name} is connected to {}", self.own_name);
        self.log_node_event(EventLevel::Info, EventKind::NodeConnected, &name, text);
    }

    /// Handles a node that is back after losing power or otherwise losing all its processes. Nothing that ran there
    /// survived, and its wardens could not notify their peers.
    fn on_node_restarted(&mut self, name: &str) {
        let text = format!("{name} has rebooted");
        self.log_node_event(EventLevel::Warning, EventKind::NodeRestarted, name, text);
        self.actions.push(PeerAction::NotifyWardens(ToWarden::NodeGone { node: name.to_owned() }));
    }
}
