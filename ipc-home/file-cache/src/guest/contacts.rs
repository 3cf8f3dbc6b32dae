//! Tracks each thread's last round trip to home, which decides whether it gets answers and from which promises.

use std::time::{Duration, Instant};

use foldhash::HashMap;
use machine::pid::HomePid;

/// How long a thread gets answers after it has sent a call to which home has replied.
pub const CONTACT_VALIDITY: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Contacts {
    unanswered: HashMap<HomePid, Contact>,
    answered: HashMap<HomePid, Contact>,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    sent_at: Instant,
    /// Number of the last update that the guest had at that time.
    update: u64,
}

impl Contacts {
    pub(super) fn on_call_sent(&mut self, tid: HomePid, sent_at: Instant, update: u64) {
        self.unanswered.insert(tid, Contact { sent_at, update });
    }

    pub(super) fn on_reply(&mut self, tid: HomePid) {
        if let Some(contact) = self.unanswered.remove(&tid) {
            self.answered.insert(tid, contact);
        }
    }

    /// Returns the number of the last update that a thread may use now, or `None` if it must ask home.
    pub(super) fn visible_update(&self, tid: HomePid, now: Instant) -> Option<u64> {
        let contact = self.answered.get(&tid)?;
        (now.duration_since(contact.sent_at) < CONTACT_VALIDITY).then_some(contact.update)
    }

    pub(super) fn remove(&mut self, tid: HomePid) {
        self.unanswered.remove(&tid);
        self.answered.remove(&tid);
    }

    /// Forgets all round trips, including those in progress.
    pub(super) fn clear(&mut self) {
        self.unanswered.clear();
        self.answered.clear();
    }
}
