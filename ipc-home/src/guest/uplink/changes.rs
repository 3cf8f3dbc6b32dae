//! Tracks which changes of descriptors home has received.
//!
//! All changes of a process travel on its leader's stream, which keeps them in order. The messages of its other threads
//! are held back until home has confirmed them. Home confirms at once, even while the leader is blocked in a call.

use std::collections::HashMap;

use bytes::Bytes;
use machine::pid::HomePid;

use super::outbox::{Effect, Hold, Outbox};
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

    /// Records a change that has just been queued.
    pub(super) fn on_sent(&mut self, outbox: &mut Outbox, pid: HomePid, has_other_threads: bool) {
        let unconfirmed = self.0.entry(pid).or_default();
        // Neither a confirmation that is under way covers this change, nor the reply to a call that the leader has sent
        // before another thread made it.
        if unconfirmed.requests > 0 || has_other_threads {
            unconfirmed.request(outbox, pid);
        }
    }

    /// Keeps the next messages of a thread that is not the leader from overtaking the changes of its process.
    pub(super) fn hold_until_confirmed(&mut self, outbox: &mut Outbox, pid: HomePid, tid: HomePid) {
        let Some(unconfirmed) = self.0.get_mut(&pid) else { return };
        if unconfirmed.requests == 0 {
            unconfirmed.request(outbox, pid);
        }
        if !unconfirmed.held_threads.contains(&tid) {
            unconfirmed.held_threads.push(tid);
            outbox.hold_messages(tid, Hold::OtherStream);
        }
    }

    pub(super) fn request_all_confirmations(&mut self, outbox: &mut Outbox) {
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

    /// Forgets the changes of a process, because home has them or the process has exited. Returns whether it had any.
    pub(super) fn remove(&mut self, outbox: &mut Outbox, pid: HomePid) -> bool {
        let Some(unconfirmed) = self.0.remove(&pid) else { return false };
        unconfirmed.held_threads.into_iter().for_each(|tid| outbox.release_messages(tid, Hold::OtherStream));
        true
    }
}

impl Unconfirmed {
    fn request(&mut self, outbox: &mut Outbox, pid: HomePid) {
        self.requests += 1;
        outbox.push(Effect::Send { tid: pid, message: FromBody::ConfirmChanges, tail: Bytes::new() });
    }
}
