//! Sends changes of descriptors home, and tracks which of them home has received.
//!
//! All changes of a process travel on its leader's stream, which keeps them in order. The messages of its other threads
//! are held back until home has confirmed them. Home confirms at once, even while the leader is blocked in a call.

use std::collections::HashMap;

use machine::pid::HomePid;

use crate::guest::bodies::Bodies;
use crate::guest::outbox::{Hold, Outbox};
use crate::protocol::FromBody;

/// The processes whose changes home may not have received yet.
#[derive(Debug, Default)]
pub(super) struct SentChanges(HashMap<HomePid, Unconfirmed>);

#[derive(Debug, Default)]
struct Unconfirmed {
    /// The number of outstanding [`FromBody::ConfirmChanges`]. With none, the reply to a later call confirms the changes.
    requests: u32,
    held_threads: Vec<HomePid>,
}

impl SentChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn send(&mut self, bodies: &mut Bodies, pid: HomePid, change: FromBody) {
        bodies.outbox.send(pid, change);
        let unconfirmed = self.0.entry(pid).or_default();
        // Neither a confirmation that is under way covers this change, nor the reply to a call that the leader has sent
        // before another thread made it.
        if unconfirmed.requests > 0 || bodies.thread_count(pid) > 1 {
            unconfirmed.request(&mut bodies.outbox, pid);
        }
    }

    /// Keeps a thread's next messages from overtaking the changes of its process.
    pub(super) fn hold_if_needed(&mut self, bodies: &mut Bodies, tid: HomePid) {
        let Some(pid) = bodies.pid_of(tid).filter(|pid| *pid != tid) else { return };
        let Some(unconfirmed) = self.0.get_mut(&pid) else { return };
        if unconfirmed.requests == 0 {
            unconfirmed.request(&mut bodies.outbox, pid);
        }
        if !unconfirmed.held_threads.contains(&tid) {
            unconfirmed.held_threads.push(tid);
            bodies.outbox.hold_messages(tid, Hold::DescriptorChanges);
        }
    }

    /// Asks home to confirm all changes.
    pub(super) fn request_confirmations(&mut self, outbox: &mut Outbox) {
        let unrequested = self.0.iter_mut().filter(|(_, unconfirmed)| unconfirmed.requests == 0);
        unrequested.for_each(|(pid, unconfirmed)| unconfirmed.request(outbox, *pid));
    }

    /// Returns whether the reply to a call of this thread confirms changes.
    pub(super) fn awaits_reply(&self, tid: HomePid) -> bool {
        self.0.get(&tid).is_some_and(|unconfirmed| unconfirmed.requests == 0)
    }

    /// Counts a confirmation, and returns whether it was the last outstanding one.
    pub(super) fn on_confirmation(&mut self, pid: HomePid) -> bool {
        self.0.get_mut(&pid).filter(|unconfirmed| unconfirmed.requests > 0).is_some_and(|unconfirmed| {
            unconfirmed.requests -= 1;
            unconfirmed.requests == 0
        })
    }

    /// Forgets the changes of a process, because home has them or the process has exited.
    pub(super) fn remove(&mut self, outbox: &mut Outbox, pid: HomePid) {
        let held = self.0.remove(&pid).into_iter().flat_map(|unconfirmed| unconfirmed.held_threads);
        held.for_each(|tid| outbox.release_messages(tid, Hold::DescriptorChanges));
    }
}

impl Unconfirmed {
    fn request(&mut self, outbox: &mut Outbox, pid: HomePid) {
        self.requests += 1;
        outbox.send(pid, FromBody::ConfirmChanges);
    }
}
