//! Queues what the guest has done ahead of home in order, and keeps back whatever could overtake it.
//!
//! All changes of a process travel on its leader's stream, which keeps them in order. The messages of its other threads
//! are held back until home has confirmed them. Home confirms at once, even while the leader is blocked in a call. To a
//! thread and to home, a hold looks like a slow network.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use machine::pid::HomePid;

use super::effect::Effect;
use super::outbox::{Hold, Outbox};
use crate::channels::protocol::ChannelId;
use crate::channels::{Channels, PendingPing};
use crate::protocol::FromBody;

/// The deferred effects that are under way, and the messages and page fetches that wait for them.
#[derive(Debug, Default)]
pub(super) struct DeferredLog {
    pub(super) outbox: Outbox,
    /// The processes whose changes home may not have received yet.
    changes: HashMap<HomePid, Unconfirmed>,
    channel_holds: BTreeMap<HomePid, ChannelHold>,
    postponed_fetches: Vec<(HomePid, Effect)>,
}

/// The condition that direct channels must meet before the messages of a thread may be sent.
#[derive(Debug, Default)]
struct ChannelHold {
    awaited_fallbacks: Vec<ChannelId>,
    /// The requests to peer wardens whose acknowledgments confirm that the family's written bytes have been delivered.
    delivery_pings: Vec<PendingPing>,
}

#[derive(Debug, Default)]
struct Unconfirmed {
    /// The number of outstanding [`FromBody::ConfirmChanges`]. With none, the reply to a later call confirms the changes.
    requests: u32,
    held_threads: Vec<HomePid>,
}

impl DeferredLog {
    pub(super) fn are_changes_confirmed(&self) -> bool {
        self.changes.is_empty()
    }

    /// Records a change that has just been queued.
    pub(super) fn on_change_sent(&mut self, pid: HomePid, has_other_threads: bool) {
        let unconfirmed = self.changes.entry(pid).or_default();
        // Neither a confirmation that is under way covers this change, nor the reply to a call that the leader has sent
        // before another thread made it.
        if unconfirmed.requests > 0 || has_other_threads {
            unconfirmed.request(&mut self.outbox, pid);
        }
    }

    /// Keeps the next messages of a thread that is not the leader from overtaking the changes of its process.
    pub(super) fn hold_until_confirmed(&mut self, pid: HomePid, tid: HomePid) {
        let Some(unconfirmed) = self.changes.get_mut(&pid) else { return };
        if unconfirmed.requests == 0 {
            unconfirmed.request(&mut self.outbox, pid);
        }
        if !unconfirmed.held_threads.contains(&tid) {
            unconfirmed.held_threads.push(tid);
            self.outbox.hold_messages(tid, Hold::OtherStream);
        }
    }

    pub(super) fn request_all_confirmations(&mut self) {
        let unrequested = self.changes.iter_mut().filter(|(_, unconfirmed)| unconfirmed.requests == 0);
        unrequested.for_each(|(pid, unconfirmed)| unconfirmed.request(&mut self.outbox, *pid));
    }

    /// Forgets the changes of a process, because home has them or the process has exited. Returns whether it had any.
    pub(super) fn forget_changes(&mut self, pid: HomePid) -> bool {
        let Some(unconfirmed) = self.changes.remove(&pid) else { return false };
        unconfirmed
            .held_threads
            .into_iter()
            .for_each(|tid| self.outbox.release_messages(tid, Hold::OtherStream));
        true
    }

    /// Handles a confirmation of a process's changes. Returns whether home now has them all.
    pub(super) fn on_changes_received(&mut self, pid: HomePid) -> bool {
        let Some(Unconfirmed { requests: requests @ 1.., .. }) = self.changes.get_mut(&pid) else {
            return false;
        };
        *requests -= 1;
        *requests == 0 && self.forget_changes(pid)
    }

    /// Handles the result of a thread's call. Returns whether that confirms the changes of its process.
    pub(super) fn on_call_executed(&mut self, tid: HomePid) -> bool {
        self.changes.get(&tid).is_some_and(|unconfirmed| unconfirmed.requests == 0)
            && self.forget_changes(tid)
    }

    pub(super) fn postpone_fetch(&mut self, pid: HomePid, fetch: Effect) {
        self.postponed_fetches.push((pid, fetch));
    }

    /// Queues the postponed fetches of the processes that no longer have to wait.
    pub(super) fn release_fetches(&mut self, may_fetch: impl Fn(HomePid) -> bool) {
        let due = self.postponed_fetches.extract_if(.., |(pid, _)| may_fetch(*pid));
        due.for_each(|(_, fetch)| self.outbox.push(fetch));
    }

    /// Holds back a thread's messages, including those already queued, for these fallbacks and acknowledgments.
    pub(super) fn hold_for_channels(
        &mut self,
        tid: HomePid,
        fallbacks: Vec<ChannelId>,
        pings: Vec<PendingPing>,
    ) {
        self.outbox.hold_messages(tid, Hold::DirectChannels);
        let hold = self.channel_holds.entry(tid).or_default();
        hold.awaited_fallbacks.extend(fallbacks);
        hold.delivery_pings.extend(pings);
    }

    pub(super) fn has_channel_holds(&self) -> bool {
        !self.channel_holds.is_empty()
    }

    pub(super) fn release_channel_holds(&mut self, channels: &Channels) {
        let is_due = |_: &HomePid, hold: &mut ChannelHold| {
            hold.awaited_fallbacks.iter().all(|id| channels.get(*id).is_none())
                && channels.are_pings_acked(&hold.delivery_pings)
        };
        for (tid, _) in self.channel_holds.extract_if(.., is_due) {
            self.outbox.release_messages(tid, Hold::DirectChannels);
        }
    }
}

impl Unconfirmed {
    fn request(&mut self, outbox: &mut Outbox, pid: HomePid) {
        self.requests += 1;
        outbox.push(Effect::Send { tid: pid, message: FromBody::ConfirmChanges, tail: Bytes::new() });
    }
}
