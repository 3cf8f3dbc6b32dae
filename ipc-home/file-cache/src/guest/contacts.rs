//! Tracks each thread's last round trip to home, which decides whether it gets answers and from which promises.

use std::time::{Duration, Instant};

use foldhash::HashMap;
use machine::pid::HomePid;

/// How long a thread gets answers after it has sent a call to which home has replied.
pub const CONTACT_VALIDITY: Duration = Duration::from_millis(20);

/// Age from which a thread that gets answers renews its contact. The rest of the validity is for that round trip.
const RENEWAL_AGE: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Contacts {
    unanswered: HashMap<HomePid, Contact>,
    answered: HashMap<HomePid, Contact>,
    last_renewal: u64,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    sent_at: Instant,
    /// Number of the last update that the guest had at that time.
    update: u64,
    /// The number of the renewal that is under way, and when it was sent.
    renewal: Option<(u64, Instant)>,
}

impl Contacts {
    pub(super) fn on_call_sent(&mut self, tid: HomePid, sent_at: Instant, update: u64) {
        self.unanswered.insert(tid, Contact { sent_at, update, renewal: None });
    }

    pub(super) fn on_reply(&mut self, tid: HomePid) {
        if let Some(contact) = self.unanswered.remove(&tid) {
            self.answered.insert(tid, contact);
        }
    }

    /// Returns the number of a renewal that the thread should send now.
    pub(super) fn start_renewal(&mut self, tid: HomePid, now: Instant) -> Option<u64> {
        let contact = self.answered.get_mut(&tid).filter(|contact| contact.renewal.is_none())?;
        (now.duration_since(contact.sent_at) >= RENEWAL_AGE).then_some(())?;
        self.last_renewal += 1;
        contact.renewal = Some((self.last_renewal, now));
        Some(self.last_renewal)
    }

    /// Extends a contact. Newer promises stay invisible, because only a call makes home forward the pending signals.
    pub(super) fn on_renewed(&mut self, tid: HomePid, number: u64) {
        if let Some(contact) = self.answered.get_mut(&tid)
            && let Some((_, sent_at)) = contact.renewal.take_if(|(awaited, _)| *awaited == number)
        {
            contact.sent_at = sent_at;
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
