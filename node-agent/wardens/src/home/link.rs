//! Monitors home's links to guest wardens: probes them, follows address changes, and gives up after a timeout.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use machine::exit::JOB_LOST;
use tokio::time::{Instant, sleep, timeout};
use transport::version::WITH_FACTS;

use super::events::Event;
use super::{HomeWarden, guests::Guest};
use crate::common::follow_address;
use crate::handoff::ToGuest;
use crate::lease::{Contact, patience_of_home};

impl Guest {
    /// Returns the address at which home reaches one of this guest warden's sockets, regardless of the IP that it is
    /// bound to.
    pub(super) fn reach(&self, bound: SocketAddr) -> SocketAddr {
        let mut reached = self.connection.remote_address();
        reached.set_port(bound.port());
        reached
    }

    /// Returns the address that home can connect to for fetching memory, if this guest's version supports that.
    pub(super) fn way_back(&self) -> Option<SocketAddr> {
        self.pages.filter(|_| self.connection.version() >= WITH_FACTS).map(|pages| self.reach(pages))
    }
}

impl HomeWarden {
    /// Handles a change in the link state of the guest warden with this number.
    pub(super) fn contact(&mut self, number: u64, contact: Contact) {
        if contact != Contact::Kept {
            self.follow_address();
            // The message has no content, but forces an acknowledgement. Ignore the error for a dismissed guest warden.
            let _ = self.guests.say(number, ToGuest::Here);
        } else if self.under_way.is_none() && !self.programs.are_starting() {
            self.renew_pages(number);
        }
        let silence = self.guests.get(number).map_or(Duration::ZERO, |guest| guest.link.silence());
        if silence >= patience_of_home(self.lease()) {
            tracing::warn!(number, ?silence, "giving up on an unresponsive guest warden");
            self.guests.given_up = number;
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
    fn renew_pages(&self, number: u64) {
        if let (Some(bulk), Some(guest)) = (&self.bulk, self.present())
            && let Some(pages) = guest.pages.filter(|_| guest.number == number)
        {
            // A failure is reported when the connection is next used.
            drop(bulk.dial(guest.reach(pages), guest.accept.key));
        }
    }

    /// Tries an additional address for a node, at which the agent has just reached it.
    pub(super) fn node_is_at(&self, node: &str, ip: IpAddr) {
        for guest in self.guests.iter().filter(|guest| guest.node == node) {
            self.endpoint.try_also(&guest.connection, ip);
        }
    }

    /// Probes the family's guest warden. Returns an explanation for the user if it does not respond.
    pub(super) async fn unheard(&mut self) -> Option<String> {
        let guest = self.present()?;
        let (number, node, connection) = (guest.number, guest.node.clone(), guest.connection.clone());
        self.follow_address();
        let (asked, endpoint) = (Instant::now(), Rc::clone(&self.endpoint));
        self.guests.say(number, ToGuest::Here).ok()?;
        let answered = async {
            while endpoint.answered(&connection).is_none_or(|sent| sent < asked.into_std()) {
                sleep(ANSWER_LOOK).await;
            }
            true
        };
        let is_there = async { timeout(ANSWER_MAX, answered).await.unwrap_or(false) };
        let is_gone = |home: &mut HomeWarden| (!home.hears(number)).then_some(false);
        if self.meanwhile(is_there, is_gone).await.ok()? {
            return None;
        }
        let silence = self.guests.get(number)?.link.silence();
        let rest = self.lease().saturating_sub(silence);
        Some(format!(
            "its warden at {node} has not answered for {} s; unless it responds within {} s, the \
             program exits with status {JOB_LOST} (check that the machines can reach each other on \
             the wardens' UDP ports)",
            silence.as_secs(),
            rest.as_secs(),
        ))
    }
}

/// Timeout for a probe. It allows for a guest noticing an address change, and for retransmissions on a lossy link.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Interval between checks for the probe's acknowledgement.
const ANSWER_LOOK: Duration = Duration::from_millis(2);
