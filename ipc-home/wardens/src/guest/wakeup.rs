//! Wakes the guest warden's event loop for the timers of direct channels, write-behind and the page store.

use std::time::Instant;

use tokio::task::JoinSet;

use super::{Event, EventSender};
use crate::timer::send_at;

pub(super) struct Wakeup {
    events: EventSender,
    timer: JoinSet<()>,
    expiry: Option<Instant>,
}

impl Wakeup {
    pub(super) fn new(events: EventSender) -> Wakeup {
        Wakeup { events, timer: JoinSet::new(), expiry: None }
    }

    /// Causes an [`Event::TimerExpired`] at this time or earlier.
    pub(super) fn request(&mut self, due: Instant) {
        if self.expiry.is_none_or(|set| due < set) {
            (self.timer, self.expiry) = (JoinSet::new(), Some(due));
            self.timer.spawn_local(send_at(due, Event::TimerExpired, self.events.clone()));
        }
    }

    pub(super) fn on_expired(&mut self) {
        self.expiry = None;
    }
}
