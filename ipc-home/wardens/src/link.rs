//! Monitors whether the family's other warden still responds.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::sleep;
use transport::endpoint::{Connection, WardenEndpoint};

use handoff::lease::{self, LinkHealth};

/// Handle to the task that periodically checks the link to the other warden.
#[derive(Clone, Debug)]
pub(super) struct LinkMonitor {
    /// Send time of the most recent probe that was acknowledged.
    last_acked: Rc<Cell<Instant>>,
    recheck: Rc<Notify>,
    /// How long the family survives without a reply from the peer.
    pub(super) lease: Duration,
}

impl LinkMonitor {
    /// Starts a task that checks the link until the connection closes: occasionally while it is healthy, and every 250
    /// ms while it is not. `report` receives the link state and is responsible for sending probes.
    pub(super) fn watch(
        endpoint: Rc<WardenEndpoint>,
        connection: Connection,
        lease: Duration,
        report: impl Fn(LinkHealth) + 'static,
    ) -> LinkMonitor {
        let link =
            LinkMonitor { last_acked: Rc::new(Cell::new(Instant::now())), recheck: Rc::default(), lease };
        let LinkMonitor { last_acked, recheck, .. } = link.clone();
        tokio::task::spawn_local(async move {
            let (mut previous, mut was_suspect) = (LinkHealth::Alive, false);
            let closed = connection.closed();
            tokio::pin!(closed);
            loop {
                tokio::select! {
                    _ = &mut closed => return,
                    () = sleep(lease::link_check_interval(previous, lease)) => {}
                    () = recheck.notified() => {}
                }
                // A new network path has no acknowledgement yet, so keep the previous time.
                let last = endpoint.poll_last_acked_send_time(&connection).unwrap_or(last_acked.get());
                last_acked.set(last.max(last_acked.get()));
                let contact = LinkHealth::from_silence(last_acked.get().elapsed(), lease);
                if contact != LinkHealth::Alive || was_suspect {
                    report(contact);
                }
                was_suspect = contact >= LinkHealth::Suspect || was_suspect && contact != LinkHealth::Alive;
                previous = contact;
            }
        });
        link
    }

    /// Triggers an immediate check, because a reply may have arrived.
    pub(super) fn check_now(&self) {
        self.recheck.notify_one();
    }

    /// Returns the time since the last acknowledged probe was sent.
    pub(super) fn silence_duration(&self) -> Duration {
        self.last_acked.get().elapsed()
    }
}
