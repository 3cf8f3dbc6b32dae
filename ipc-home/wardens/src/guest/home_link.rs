//! The connection to the home warden, with its control stream and the monitor that enforces the lease.
//!
//! When home is unreachable, the family keeps running for 80 % of its lease, is then paused, and resumes when home
//! responds. When the lease expires, the family is killed. While one of its threads waits for home in a call that
//! cannot be continued on another node, such as fork, the other threads are not paused.
//!
//! A family that has never run here is discarded sooner, because its valid body is still elsewhere. (The exception is
//! when its previous guest also died, between home's commit and a start request that was lost on the broken link.)
//!
//! The lease does not decide which body is valid: home executes only the calls that reach it, and never runs a second
//! body. It only saves the guest from useless computation.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handoff::heartbeat::Side;
use transport::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{Connection, WardenEndpoint};
use transport::wire::LARGE_VALUE_BYTES_MAX;

use super::{Event, EventSender};
use crate::backlog::Backlog;
use crate::bulk::PagesThreadHandle;
use crate::endpoints::rebind_if_ip_changed;
use crate::link::LinkMonitor;
use crate::messages::{ToGuest, ToHome};
use crate::parts::Reassembler;
use crate::streams::{Outbox, spawn_reader};

pub(super) struct HomeLink {
    endpoint: Rc<WardenEndpoint>,
    pub(super) connection: Connection,
    /// The monitor that detects when home stops responding. It is `None` until home has sent the lease duration.
    pub(super) monitor: Option<LinkMonitor>,
    control_outbox: Outbox<ToHome>,
    /// Accounts for the memory held for messages from home and for the family's calls.
    pub(super) backlog: Arc<Backlog>,
}

impl HomeLink {
    /// Waits for the home warden to connect, and from then on raises [`Event::FromHome`] for its messages.
    pub(super) async fn establish(
        endpoint: Rc<WardenEndpoint>,
        home_key: KeyHash,
        events: EventSender,
    ) -> Option<HomeLink> {
        // Connect back to home. QUIC lets only the client change its address, and the endpoint follows changes of
        // home's.
        let incoming = endpoint.accept().await?;
        let dialled = endpoint.connect(incoming.remote_address(), home_key).await;
        let connection =
            dialled.inspect_err(|error| tracing::warn!(%error, "cannot connect to the home warden")).ok()?;
        endpoint.allow_peer_roaming(&connection);
        let (StreamKind::Control, sender, receiver) = connection.accept().await? else { return None };
        let backlog = Backlog::for_connection(&connection);
        let control_backlog = backlog.add_stream();
        let (mut reassembler, mut pages) = (Reassembler::default(), Vec::new());
        spawn_reader(receiver, Arc::clone(&control_backlog), move |frame| {
            let mut message = match frame {
                Some((ToGuest::AdoptedPages { is_first }, tail, _)) => {
                    // Content that is too large fails the check of its digest.
                    if is_first || pages.len() > LARGE_VALUE_BYTES_MAX {
                        pages.clear();
                    }
                    return pages.extend_from_slice(&tail);
                }
                Some((ToGuest::Part(part), _, charge)) => {
                    let Some(message) = reassembler.add(&part) else { return };
                    Some((message, charge))
                }
                frame => frame.map(|(message, _, charge)| (message, charge)),
            };
            if let Some((ToGuest::Adopt { program, .. }, _)) = &mut message {
                program.content = std::mem::take(&mut pages);
            }
            drop(events.send(Event::FromHome(message)));
        });
        let control_outbox = Outbox::new(sender, control_backlog);
        Some(HomeLink { endpoint, connection, monitor: None, control_outbox, backlog })
    }

    pub(super) fn send(&self, message: ToHome) {
        self.control_outbox.send(message, Bytes::new());
    }

    /// Starts monitoring the link to home. [`Event::LinkHealthChanged`] is raised while home is silent and when it
    /// responds again.
    pub(super) fn start_monitor(&mut self, lease: Duration, events: EventSender) {
        let report = move |_| drop(events.send(Event::LinkHealthChanged));
        self.monitor = Some(LinkMonitor::watch(
            Side::Guest,
            Rc::clone(&self.endpoint),
            self.connection.clone(),
            lease,
            report,
        ));
    }

    /// Pings home. If this node's address has changed, first rebinds this socket and that of the memory transfer
    /// thread.
    pub(super) fn ping(&self, bulk: Option<&PagesThreadHandle>) {
        if rebind_if_ip_changed(&self.endpoint)
            && let Some(bulk) = bulk
        {
            bulk.rebind_if_ip_changed();
        }
        self.send(ToHome::Ping);
    }

    /// Adds an IP address at which to try reaching home, in case home's address has changed.
    pub(super) fn add_candidate_address(&self, ip: IpAddr) {
        self.endpoint.add_candidate_address(&self.connection, ip);
    }
}
