//! Monitors home's links to guest wardens: probes them, follows address changes, and gives up after a timeout.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use handoff::lease::{Contact, home_timeout};
use machine::exit::JOB_LOST_STATUS;
use tokio::time::{Instant, sleep, timeout};

use super::events::Event;
use super::{HomeWarden, guests::Guest};
use crate::common::follow_address;
use crate::messages::ToGuest;

impl Guest {
    /// Returns the address at which home reaches one of this guest warden's sockets, regardless of the IP that it is
    /// bound to.
    pub(super) fn reachable_address(&self, bound: SocketAddr) -> SocketAddr {
        let mut reached = self.connection.remote_address();
        reached.set_port(bound.port());
        reached
    }

    /// Returns the address that home can connect to for fetching memory.
    pub(super) fn pull_address(&self) -> Option<SocketAddr> {
        self.pages.map(|pages| self.reachable_address(pages))
    }
}

impl HomeWarden {
    /// Handles a change in the link state of the guest warden with this number.
    pub(super) fn on_contact(&mut self, number: u64, contact: Contact) {
        if contact != Contact::Alive {
            self.follow_address();
            // The message has no content, but forces an acknowledgement. Ignore the error for a dismissed guest warden.
            let _ = self.guests.send(number, ToGuest::Pong);
        } else if self.current_move.is_none() && !self.programs.are_starting() {
            self.reconnect_pages(number);
        }
        let silence = self.guests.get(number).map_or(Duration::ZERO, |guest| guest.link.silence());
        if silence >= home_timeout(self.lease()) {
            tracing::warn!(number, ?silence, "giving up on an unresponsive guest warden");
            self.guests.timed_out = number;
            // Sending cannot fail, because this warden owns the receiver.
            let _ = self.events.send(Event::Control(number, None));
        }
    }

    fn follow_address(&self) {
        if follow_address(&self.endpoint)
            && let Some(bulk) = &self.bulk
        {
            bulk.follow_address();
        }
    }

    /// Reopens the memory connection to a guest that is reachable again, possibly at a new address, so that new
    /// programs can follow the family.
    fn reconnect_pages(&self, number: u64) {
        if let (Some(bulk), Some(guest)) = (&self.bulk, self.current_guest())
            && let Some(pages) = guest.pages.filter(|_| guest.number == number)
        {
            // A failure is reported when the connection is next used.
            drop(bulk.dial(guest.reachable_address(pages), guest.accept.key));
        }
    }

    /// Tries an additional address for a node, at which the agent has just reached it.
    pub(super) fn on_node_address(&self, node: &str, ip: IpAddr) {
        for guest in self.guests.iter().filter(|guest| guest.node == node) {
            self.endpoint.add_candidate_address(&guest.connection, ip);
        }
    }

    /// Probes the family's guest warden. Returns an explanation for the user if it does not respond.
    pub(super) async fn unreachable_reason(&mut self) -> Option<String> {
        let guest = self.current_guest()?;
        let (number, node, connection) = (guest.number, guest.node.clone(), guest.connection.clone());
        self.follow_address();
        let (probed_at, endpoint) = (Instant::now(), Rc::clone(&self.endpoint));
        self.guests.send(number, ToGuest::Pong).ok()?;
        let answered = async {
            while endpoint.check_acks(&connection).is_none_or(|sent| sent < probed_at.into_std()) {
                sleep(PROBE_POLL_INTERVAL).await;
            }
            true
        };
        let is_reachable = async { timeout(PROBE_TIMEOUT, answered).await.unwrap_or(false) };
        let is_gone = |home: &mut HomeWarden| (!home.is_active_guest(number)).then_some(false);
        if self.run_until(is_reachable, is_gone).await.ok()? {
            return None;
        }
        let silence = self.guests.get(number)?.link.silence();
        let remaining = self.lease().saturating_sub(silence);
        Some(format!(
            "its warden at {node} has not answered for {} s; unless it responds within {} s, the \
             program exits with status {JOB_LOST_STATUS} (check that the machines can reach each other on \
             the wardens' UDP ports)",
            silence.as_secs(),
            remaining.as_secs(),
        ))
    }
}

/// Timeout for a probe. It allows for a guest noticing an address change, and for retransmissions on a lossy link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between checks for the probe's acknowledgement.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(2);
