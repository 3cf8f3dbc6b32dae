//! The queue of messages for home and of requests to the guest warden.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use machine::pid::HomePid;

use super::effect::Effect;

/// A reason for holding back the messages of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    DirectChannels,
    /// Home must first confirm messages on another stream.
    OtherStream,
}

/// The messages for home and the requests that the guest warden has yet to handle.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    effects: VecDeque<Effect>,
    /// The effects of threads whose messages are held back, by TID.
    held: BTreeMap<HomePid, (BTreeSet<Hold>, Vec<Effect>)>,
}

impl Outbox {
    pub(super) fn push(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    /// Holds back the thread's messages, including those already queued, until [`Outbox::release_messages`].
    pub(super) fn hold_messages(&mut self, tid: HomePid, reason: Hold) {
        self.held.entry(tid).or_default().0.insert(reason);
    }

    /// Puts the thread's held messages at the front of the queue, unless they are held for another reason too.
    pub(super) fn release_messages(&mut self, tid: HomePid, reason: Hold) {
        let Some((reasons, held)) = self.held.get_mut(&tid) else { return };
        reasons.remove(&reason);
        if reasons.is_empty() {
            held.drain(..).rev().for_each(|effect| self.effects.push_front(effect));
            self.held.remove(&tid);
        }
    }

    /// Returns the next effect that is not held back.
    pub(super) fn pop(&mut self) -> Option<Effect> {
        loop {
            let effect = self.effects.pop_front()?;
            let Some((_, held)) = effect.stream().and_then(|tid| self.held.get_mut(&tid)) else {
                return Some(effect);
            };
            held.push(effect);
        }
    }
}
