//! The queue of messages for home and of requests to the guest warden.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use machine::pid::HomePid;

/// An item of an [`Outbox`].
pub(super) trait OnStream {
    /// Returns the thread whose stream carries it, if any.
    fn stream(&self) -> Option<HomePid>;
}

/// A reason for holding back the messages of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    DirectChannels,
    /// Home must first confirm messages on another stream.
    OtherStream,
}

/// The messages for home and the requests that the guest warden has yet to handle.
#[derive(Debug)]
pub(super) struct Outbox<T> {
    effects: VecDeque<T>,
    /// The effects of threads whose messages are held back, by TID.
    held: BTreeMap<HomePid, (BTreeSet<Hold>, Vec<T>)>,
}

impl<T: OnStream> Outbox<T> {
    pub(super) fn new() -> Outbox<T> {
        Outbox { effects: VecDeque::new(), held: BTreeMap::new() }
    }

    pub(super) fn push(&mut self, effect: T) {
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
    pub(super) fn pop(&mut self) -> Option<T> {
        loop {
            let effect = self.effects.pop_front()?;
            let Some((_, held)) = effect.stream().and_then(|tid| self.held.get_mut(&tid)) else {
                return Some(effect);
            };
            held.push(effect);
        }
    }
}
