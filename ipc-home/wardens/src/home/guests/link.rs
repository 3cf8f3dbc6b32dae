//! Monitors home's links to guest wardens: probes them, follows address changes, and gives up after a timeout.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use handoff::Incarnation;
use handoff::heartbeat::give_up_timeout;
use handoff::lease::LinkHealth;
use machine::exit::JOB_LOST_STATUS;
use tokio::time::{Instant, sleep, timeout};

use super::{Guest, Guests};
use crate::control::SILENT_GUEST_REASON;
use crate::endpoints::rebind_if_ip_changed;
use crate::home::HomeWarden;
use crate::home::moves::transfers::Transfers;
use crate::messages::ToGuest;

impl Guest {
    /// Returns the address at which home reaches one of this guest warden's sockets, regardless of the IP that it is
    /// bound to.
    pub(crate) fn reachable_address(&self, bound: SocketAddr) -> SocketAddr {
        let mut reached = self.connection.remote_address();
        reached.set_port(bound.port());
        reached
    }

    /// Returns the address at which home reaches this guest warden's memory transfer thread, once that is listening.
    pub(crate) fn reachable_transfer_address(&self) -> Option<SocketAddr> {
        self.transfer_address.map(|bound| self.reachable_address(bound))
    }
}

impl Guests {
    /// Handles a change in the link state of this guest warden.
    pub(crate) fn on_link_state(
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
    pub(crate) fn answer_probe(&self, incarnation: Incarnation) {
        if let Some(guest) = self.get(incarnation) {
            guest.send(ToGuest::Pong);
            guest.link.on_probe_answered();
        }
    }

    fn rebind_if_ip_changed(&self, transfers: &Transfers) {
        if rebind_if_ip_changed(&self.endpoint)
            && let Some(bulk) = &transfers.pages_thread
        {
            bulk.rebind_if_ip_changed();
        }
    }

    /// Adds `ip` as an address at which to try reaching the guest wardens on `node`, because the agent has just reached
    /// that node there.
    pub(crate) fn on_node_address(&self, node: &str, ip: IpAddr) {
        for guest in self.iter().filter(|guest| guest.node == node) {
            self.endpoint.add_candidate_address(&guest.connection, ip);
        }
    }
}

impl HomeWarden {
    /// Probes the family's guest warden. Returns an explanation for the user if it does not respond.
    pub(crate) async fn probe_current_guest(&mut self) -> Option<String> {
        let guest = self.current_guest()?;
        let incarnation = guest.incarnation;
        let (node, connection) = (guest.node.clone(), guest.connection.clone());
        self.guests.rebind_if_ip_changed(&self.transfers);
        let (probed_at, endpoint) = (Instant::now().into_std(), Rc::clone(&self.guests.endpoint));
        self.guests.send(incarnation, ToGuest::Pong).ok()?;
        let answered = async {
            while endpoint.poll_last_acked_send_time(&connection).is_none_or(|sent| sent < probed_at) {
                sleep(PROBE_POLL_INTERVAL).await;
            }
        };
        let is_reachable = async { timeout(GUEST_PROBE_TIMEOUT, answered).await.is_ok() };
        let is_gone =
            |home: &mut HomeWarden| (!home.handoff_state.is_active_guest(incarnation)).then_some(false);
        if self.run_until(is_reachable, is_gone).await {
            return None;
        }
        let link = &self.guests.get(incarnation)?.link;
        if self.recovery.has_point() {
            let silent_s = link.time_since_ack().as_secs();
            return Some(format!(
                "its warden at {node} {SILENT_GUEST_REASON} {silent_s} s; unless it responds, the program continues at \
                 home from its recovery point"
            ));
        }
        let seconds_until = |limit: Duration| limit.saturating_sub(link.silence_duration()).as_secs();
        Some(format!(
            "its warden at {node} {SILENT_GUEST_REASON} {} s; unless it responds within {} s, the program is \
             lost, and exits with status {JOB_LOST_STATUS} in about {} s (check that the machines can reach \
             each other on the wardens' UDP ports)",
            link.time_since_ack().as_secs(),
            seconds_until(link.lease),
            seconds_until(give_up_timeout(link.lease)),
        ))
    }
}

/// Timeout for a guest warden to acknowledge a liveness probe. It allows for a guest noticing an address change, and
/// for retransmissions on a lossy link.
const GUEST_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks for the probe's acknowledgement.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(2);
