//! The guest wardens that home is connected to: the family's current guest, its destination, and dismissed ones.
//! Home probes its links to them, follows address changes, and gives up after a timeout.

mod connect;
mod refused;
pub(super) mod replies;
pub(super) mod silence;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handoff::heartbeat::give_up_timeout;
use handoff::lease::LinkHealth;
use handoff::{Incarnation, Location};
use ipc_home::protocol::ToBody;
use machine::exit::JOB_LOST_STATUS;
use machine::pid::LocalPid;
use machine::time_namespace::Clocks;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use transport::endpoint::{Closed, Connection, WardenEndpoint};
use transport::{Epoch, KeyHash};

use self::refused::RefusedCalls;
use self::replies::{ReplyQueue, STEP_TIMEOUT};
use self::silence::SilentGuestWait;
use super::calls::file_promises::FilePromises;
use super::family::loss::LossCause;
use super::{Event, EventSender, Family, HandoffState, MoveError, MoveResult, Transfers};
use crate::backlog::Backlog;
use crate::endpoints::rebind_if_ip_changed;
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

    /// Asks the guest to kill the body of a process that has exited at home, or that stays there.
    pub(super) fn kill_body(&self, pid: LocalPid) {
        self.send(ToGuest::KillBody { pid: pid.to_home_pid_at_home() });
    }

    /// Sends a message that may exceed a frame.
    ///
    /// # Errors
    /// Fails if the message is too large.
    pub(super) fn send_large(&self, message: ToGuest) -> MoveResult {
        let frames = parts::split_into_frames(message, ToGuest::Part)
            .map_err(|error| MoveError::FamilyTooLarge { node: self.node.clone(), error })?;
        frames.into_iter().for_each(|frame| self.send(frame));
        Ok(())
    }

    /// Returns the address at which home reaches one of this guest warden's sockets, regardless of the IP that it is
    /// bound to.
    pub(super) fn reachable_address(&self, bound: SocketAddr) -> SocketAddr {
        let mut reached = self.connection.remote_address();
        reached.set_port(bound.port());
        reached
    }

    /// Returns the address at which home reaches this guest warden's memory transfer thread, once that is listening.
    pub(super) fn reachable_transfer_address(&self) -> Option<SocketAddr> {
        self.transfer_address.map(|bound| self.reachable_address(bound))
    }

    /// Explains to the user what follows if this guest warden keeps failing to respond.
    pub(super) fn explain_silence(&self, is_covered: bool) -> String {
        let Guest { node, link, .. } = self;
        if is_covered {
            let silent_s = link.time_since_ack().as_secs();
            return format!(
                "its warden at {node} has not answered for {silent_s} s; unless it responds, the program continues at \
                 home from its recovery point"
            );
        }
        let seconds_until = |limit: Duration| limit.saturating_sub(link.silence_duration()).as_secs();
        format!(
            "its warden at {node} has not answered for {} s; unless it responds within {} s, the program is \
             lost, and exits with status {JOB_LOST_STATUS} in about {} s (check that the machines can reach \
             each other on the wardens' UDP ports)",
            link.time_since_ack().as_secs(),
            seconds_until(link.lease),
            seconds_until(give_up_timeout(link.lease)),
        )
    }
}

/// All guest wardens, and the endpoint that connects to them. The placement state says which one has the family.
pub(super) struct Guests {
    endpoint: Rc<WardenEndpoint>,
    lease: Duration,
    events: EventSender,
    last_incarnation: u64,
    /// The key hash by which agents identify each guest warden, including those still being connected to.
    key_hashes: BTreeMap<Incarnation, KeyHash>,
    /// The connected guest wardens. One that has died stays here until home has decided whether the family was lost
    /// with it.
    connected: BTreeMap<Incarnation, Guest>,
    /// Connections to dismissed guest wardens that may not have received the dismissal yet.
    closing_connections: Vec<Connection>,
    /// The last guest warden whose death the agent reported.
    reported_dead: Option<Incarnation>,
    /// The last guest warden that timed out.
    last_timed_out: Option<Incarnation>,
    /// The last guest warden whose machine has ended the family, and how.
    last_killed: Option<(Incarnation, GuestKill)>,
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

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Guest> {
        self.connected.values_mut()
    }

    pub(super) fn take_clocks_at_freeze(&mut self, incarnation: Incarnation) -> Option<Clocks> {
        self.get_mut(incarnation)?.clocks_at_freeze.take()
    }

    /// Sends a control message to a guest warden.
    ///
    /// # Errors
    /// Fails if the guest warden has been dismissed.
    pub(super) fn send(&self, incarnation: Incarnation, message: ToGuest) -> MoveResult {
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

    /// Dismisses the guest warden that has the body, if any.
    pub(super) fn dismiss_current(&mut self, ownership: &HandoffState) {
        if let Some(guest) = self.holding_family(ownership) {
            self.dismiss(guest.incarnation, ownership.placement().issued_epoch_max());
        }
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

    pub(super) fn is_reported_dead(&self, guest: &Guest) -> bool {
        self.reported_dead == Some(guest.incarnation)
    }

    pub(super) fn record_kill(&mut self, incarnation: Incarnation, kill: GuestKill) {
        self.last_killed = Some((incarnation, kill));
    }

    /// Returns how the machine of this guest warden has ended the family, if it has.
    pub(super) fn kill_by(&self, incarnation: Incarnation) -> Option<GuestKill> {
        self.last_killed.filter(|(killer, _)| *killer == incarnation).map(|(_, kill)| kill)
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

    /// Handles a change in the link state of this guest warden.
    pub(super) fn on_link_state(
        &mut self,
        incarnation: Incarnation,
        contact: LinkHealth,
        transfers: &Transfers,
    ) {
        if contact != LinkHealth::Alive {
            self.rebind_if_ip_changed(transfers);
            // The message has no content, but forces an acknowledgement. Ignore the error for a dismissed guest warden.
            let _ = self.send(incarnation, ToGuest::Pong);
        }
        let silence = self.get(incarnation).map_or(Duration::ZERO, |guest| guest.link.silence_duration());
        if silence >= give_up_timeout(self.lease) {
            tracing::warn!(?incarnation, ?silence, "giving up on an unresponsive guest warden");
            self.last_timed_out = Some(incarnation);
            self.declare_gone(incarnation);
        }
    }

    /// Replies to a guest warden's probe, unless it has been dismissed.
    pub(super) fn answer_probe(&self, incarnation: Incarnation) {
        if let Some(guest) = self.get(incarnation) {
            guest.send(ToGuest::Pong);
            guest.link.on_probe_answered();
        }
    }

    fn rebind_if_ip_changed(&self, transfers: &Transfers) {
        if rebind_if_ip_changed(&self.endpoint) {
            transfers.rebind_if_ip_changed();
        }
    }

    /// Adds `ip` as an address at which to try reaching the guest wardens on `node`, because the agent has just reached
    /// that node there.
    pub(super) fn on_node_address(&self, node: &str, ip: IpAddr) {
        for guest in self.iter().filter(|guest| guest.node == node) {
            self.endpoint.add_candidate_address(&guest.connection, ip);
        }
    }

    /// Probes a guest warden. The future fails unless it responds in time.
    pub(super) fn probe(
        &self,
        guest: &Guest,
        transfers: &Transfers,
    ) -> impl Future<Output = Result<(), Elapsed>> + use<> {
        self.rebind_if_ip_changed(transfers);
        let (endpoint, connection) = (Rc::clone(&self.endpoint), guest.connection.clone());
        let probed_at = Instant::now().into_std();
        guest.send(ToGuest::Pong);
        timeout(GUEST_PROBE_TIMEOUT, async move {
            while endpoint.poll_last_acked_send_time(&connection).is_none_or(|sent| sent < probed_at) {
                sleep(PROBE_POLL_INTERVAL).await;
            }
        })
    }

    /// Returns how the family has been lost with this guest.
    pub(super) fn diagnose_loss(&self, guest: &Guest, wait: &SilentGuestWait, family: &Family) -> LossCause {
        let (node, calls) = (guest.node.clone(), family.executed_calls());
        let (silence, lease) = (guest.link.time_since_ack(), guest.link.lease);
        match self.kill_by(guest.incarnation) {
            Some(GuestKill::Signal(signal)) => LossCause::GuestSignal { node, signal },
            Some(GuestKill::OutOfMemory) => LossCause::GuestOutOfMemory { node },
            None if wait.is_interrupted(guest) => LossCause::Interrupted { node, silence },
            None if self.last_timed_out == Some(guest.incarnation)
                || guest.connection.close_reason() == Some(Closed::TimedOut) =>
            {
                LossCause::LeaseExpired { node, calls, silence, lease }
            }
            None => LossCause::GuestExited { node, calls },
        }
    }
}

async fn all_closed(connections: &[Connection]) {
    for connection in connections {
        connection.closed().await;
    }
}

/// How long to wait for the guest warden of a lost family to close its connection. It may be dead or unreachable.
const LOST_GUEST_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a guest warden to acknowledge a liveness probe. It allows for a guest noticing an address change, and
/// for retransmissions on a lossy link.
const GUEST_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks for the probe's acknowledgement.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(2);
