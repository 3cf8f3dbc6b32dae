//! The guest wardens that home is connected to: the family's current guest, its destination, and dismissed ones.

mod connect;
mod link;
mod refused;
pub(super) mod replies;
pub(super) mod silence;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handoff::{Incarnation, Location};
use ipc_home::protocol::ToBody;
use machine::pid::LocalPid;
use tokio::time::timeout;
use transport::endpoint::{Connection, WardenEndpoint};
use transport::{Epoch, KeyHash};

use self::refused::RefusedCalls;
use self::replies::{ReplyQueue, STEP_TIMEOUT};
use super::calls::file_promises::FilePromises;
use super::error::MoveError;
use super::event_loop::EventSender;
use super::events::Event;
use super::ownership::HandoffState;
use crate::backlog::Backlog;
use crate::clocks::Clocks;
use crate::link::LinkMonitor;
use crate::messages::{GuestKill, ToGuest};
use crate::parts;
use crate::streams::Outbox;

/// A guest warden that home is connected to.
pub(super) struct Guest {
    /// The number of this guest warden, which distinguishes its late messages from those of its successors.
    pub(super) incarnation: Incarnation,
    pub(super) node: String,
    /// Hash of the key that authenticates the guest warden.
    pub(super) key_hash: KeyHash,
    pub(super) connection: Connection,
    /// Number of progress reports received from the guest warden.
    pub(super) progress_report_count: u64,
    /// The family's clocks when it last stopped at this guest.
    pub(super) clocks_at_freeze: Option<Clocks>,
    pub(super) link: LinkMonitor,
    pub(super) control_outbox: Outbox<ToGuest>,
    /// Accounts for the memory that home holds for this guest warden's messages.
    pub(super) backlog: Arc<Backlog>,
    /// Address at which the guest warden receives memory, once it is listening.
    pub(super) transfer_address: Option<SocketAddr>,
    /// Call streams to the body threads, by thread ID.
    pub(super) call_streams: HashMap<LocalPid, Outbox<ToBody>>,
    pub(super) file_promises: FilePromises,
}

impl Guest {
    /// Sends a control message to this guest warden.
    pub(super) fn send(&self, message: ToGuest) {
        self.control_outbox.send(message, Bytes::new());
    }

    /// Sends a message that may exceed a frame.
    ///
    /// # Errors
    /// Fails if the message is too large.
    pub(super) fn send_large(&self, message: ToGuest) -> Result<(), MoveError> {
        let frames = parts::split_into_frames(message, ToGuest::Part)
            .map_err(|error| MoveError::FamilyTooLarge { node: self.node.clone(), error })?;
        frames.into_iter().for_each(|frame| self.send(frame));
        Ok(())
    }
}

/// All guest wardens, and the endpoint that connects to them. The placement state says which one has the family.
pub(super) struct Guests {
    pub(super) endpoint: Rc<WardenEndpoint>,
    pub(super) lease: Duration,
    pub(super) events: EventSender,
    last_incarnation: u64,
    /// The key hash by which agents identify each guest warden, including those still being connected to.
    key_hashes: BTreeMap<Incarnation, KeyHash>,
    /// The connected guest wardens. One that has died stays here until home has decided whether the family was lost
    /// with it.
    pub(super) connected: BTreeMap<Incarnation, Guest>,
    /// Connections to dismissed guest wardens that may not have received the dismissal yet.
    closing_connections: Vec<Connection>,
    /// The last guest warden whose death the agent reported.
    pub(super) reported_dead: Option<Incarnation>,
    /// The last guest warden that timed out.
    pub(super) last_timed_out: Option<Incarnation>,
    /// The last guest warden whose machine has ended the family, and how.
    pub(super) last_killed: Option<(Incarnation, GuestKill)>,
    pub(super) replies: ReplyQueue,
    pub(super) refused_calls: RefusedCalls,
}

impl Guests {
    pub(super) fn new(endpoint: WardenEndpoint, lease: Duration, events: EventSender) -> Guests {
        Guests {
            endpoint: Rc::new(endpoint),
            lease,
            events,
            last_incarnation: 0,
            key_hashes: BTreeMap::new(),
            connected: BTreeMap::new(),
            closing_connections: Vec::new(),
            reported_dead: None,
            last_timed_out: None,
            last_killed: None,
            replies: ReplyQueue::default(),
            refused_calls: RefusedCalls::default(),
        }
    }

    /// Assigns a unique number to a guest warden that home is about to connect to.
    pub(super) fn assign_incarnation(&mut self, key: KeyHash) -> Incarnation {
        self.last_incarnation += 1;
        let incarnation = Incarnation(self.last_incarnation);
        self.key_hashes.insert(incarnation, key);
        incarnation
    }

    pub(super) fn get(&self, incarnation: Incarnation) -> Option<&Guest> {
        self.connected.get(&incarnation)
    }

    pub(super) fn get_mut(&mut self, incarnation: Incarnation) -> Option<&mut Guest> {
        self.connected.get_mut(&incarnation)
    }

    /// Returns the guest warden at this location, or `None` for home or an unknown location.
    pub(super) fn at_location(&self, location: Option<Location>) -> Option<&Guest> {
        match location {
            Some(Location::Guest(incarnation)) => self.get(incarnation),
            Some(Location::Home) | None => None,
        }
    }

    /// Returns the guest warden that has the body, or `None` if the family is at home.
    pub(super) fn holding_family(&self, ownership: &HandoffState) -> Option<&Guest> {
        self.at_location(Some(ownership.placement().body_location()))
    }

    /// Returns the guest warden at which the family runs, or `None` if it is frozen or at home.
    pub(super) fn where_family_runs(&self, ownership: &HandoffState) -> Option<&Guest> {
        self.at_location(ownership.placement().running_location())
    }

    /// Returns the guest warden that receives the replies to system calls.
    pub(super) fn call_reply_target(&self, ownership: &HandoffState) -> Option<&Guest> {
        self.at_location(ownership.placement().call_reply_target())
    }

    pub(super) fn call_reply_target_mut(&mut self, ownership: &HandoffState) -> Option<&mut Guest> {
        self.get_mut(self.call_reply_target(ownership)?.incarnation)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Guest> {
        self.connected.values()
    }

    /// Sends a control message to a guest warden.
    ///
    /// # Errors
    /// Fails if the guest warden has been dismissed.
    pub(super) fn send(&self, incarnation: Incarnation, message: ToGuest) -> Result<(), MoveError> {
        self.get(incarnation).ok_or(MoveError::GuestGone)?.send(message);
        Ok(())
    }

    /// Closes the streams to a thread that has exited or called `execve`.
    pub(super) fn close_call_stream(&mut self, tid: LocalPid) {
        for guest in self.connected.values_mut() {
            guest.call_streams.remove(&tid);
            guest.file_promises.forget_thread(tid);
        }
    }

    /// Dismisses a guest warden, telling it to discard any bodies of this epoch or an earlier one.
    pub(super) fn dismiss(&mut self, incarnation: Incarnation, epoch: Epoch) {
        self.replies.drop_all_from(incarnation);
        self.key_hashes.remove(&incarnation);
        let Some(guest) = self.connected.remove(&incarnation) else { return };
        guest.send(ToGuest::Discard { epoch });
        self.closing_connections.retain(|connection| connection.close_reason().is_none());
        self.closing_connections.push(guest.connection);
    }

    /// Drops all guest wardens except `kept`.
    pub(super) fn retain_only(&mut self, kept: Option<Incarnation>) {
        self.key_hashes.retain(|incarnation, _| Some(*incarnation) == kept);
        self.connected.retain(|incarnation, _| Some(*incarnation) == kept);
    }

    /// Handles an agent's report that a guest warden was killed.
    pub(super) fn on_guest_killed(&mut self, key: KeyHash) {
        if let Some((&incarnation, _)) = self.key_hashes.iter().find(|(_, candidate)| **candidate == key) {
            self.reported_dead = Some(incarnation);
            self.declare_gone(incarnation);
        }
    }

    /// Handles the restart of a node, which has killed all guest wardens on it.
    pub(super) fn on_node_restarted(&self, node: &str) {
        self.iter().filter(|guest| guest.node == node).for_each(|guest| self.declare_gone(guest.incarnation));
    }

    /// Gives up the family, wherever it runs or is about to run.
    pub(super) fn declare_all_gone(&self) {
        self.iter().for_each(|guest| self.declare_gone(guest.incarnation));
    }

    /// Treats a guest warden as if its control stream had ended.
    pub(super) fn declare_gone(&self, incarnation: Incarnation) {
        // Sending cannot fail, because this warden owns the receiver.
        let _ = self.events.send(Event::FromGuest(incarnation, None));
    }

    /// Closes the endpoint once every guest warden knows that home is done with it. QUIC never retransmits the packet
    /// that closes a connection, and nothing can be retransmitted after this warden has exited.
    pub(super) async fn close(&mut self) {
        // Guest wardens remain only if the family is lost. Dropping one ends its control stream, upon which it kills
        // the bodies and closes the connection.
        let guests = std::mem::take(&mut self.connected).into_values();
        let orphaned: Vec<_> = guests.map(|guest| guest.connection).collect();
        // An unreachable guest warden times out by itself.
        let _ = tokio::join!(
            timeout(LOST_GUEST_CLOSE_TIMEOUT, all_closed(&orphaned)),
            timeout(STEP_TIMEOUT, all_closed(&self.closing_connections))
        );
        self.endpoint.close().await;
    }
}

async fn all_closed(connections: &[Connection]) {
    for connection in connections {
        connection.closed().await;
    }
}

/// How long to wait for the guest warden of a lost family to close its connection. It may be dead or unreachable.
const LOST_GUEST_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
