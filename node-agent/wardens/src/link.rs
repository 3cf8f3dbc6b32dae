//! Monitors whether the family's other warden still responds.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::sleep;
use transport::endpoint::{Connection, WardenEndpoint};

use super::lease::{self, Contact};

/// Handle to the task that periodically checks the link to the other warden.
#[derive(Clone, Debug)]
pub(super) struct Link {
    /// Send time of the most recent probe that was acknowledged.
    answered: Rc<Cell<Instant>>,
    again: Rc<Notify>,
    /// How long the family survives without a reply from the peer.
    pub(super) lease: Duration,
}

impl Link {
    /// Starts a task that checks the link until the connection closes: occasionally while it is healthy, and every 250
    /// ms while it is not. `report` receives the link state and is responsible for sending probes.
    pub(super) fn watch(
        endpoint: Rc<WardenEndpoint>,
        connection: Connection,
        lease: Duration,
        tell: impl Fn(Contact) + 'static,
    ) -> Link {
        let link = Link { answered: Rc::new(Cell::new(Instant::now())), again: Rc::default(), lease };
        let Link { answered, again, .. } = link.clone();
        tokio::task::spawn_local(async move {
            let (mut before, mut in_doubt) = (Contact::Kept, false);
            let end = connection.closed();
            tokio::pin!(end);
            loop {
                tokio::select! {
                    _ = &mut end => return,
                    () = sleep(lease::pause(before, lease)) => {}
                    () = again.notified() => {}
                }
                // A new network path has no acknowledgement yet, so keep the previous time.
                let last = endpoint.answered(&connection).unwrap_or(answered.get());
                answered.set(last.max(answered.get()));
                let contact = Contact::after(answered.get().elapsed(), lease);
                if contact != Contact::Kept || in_doubt {
                    tell(contact);
                }
                in_doubt = contact >= Contact::Doubtful || in_doubt && contact != Contact::Kept;
                before = contact;
            }
        });
        link
    }

    /// Triggers an immediate check, because a reply may have arrived.
    pub(super) fn look(&self) {
        self.again.notify_one();
    }

    /// Returns the time since the last acknowledged probe was sent.
    pub(super) fn silence(&self) -> Duration {
        self.answered.get().elapsed()
    }
}
