//! The message queue as a pure state machine, without sockets or clocks.
//!
//! Every `put` and `get` has exactly one outcome, no matter when its `cancel` arrives. A delivered message stays in the
//! queue until its receiver acknowledges it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::Bounds;

pub(super) type Client = u64;

#[derive(Debug)]
pub(super) struct Letter<T> {
    pub(super) priority: u16,
    /// The sender's address, `HOME/PID`.
    pub(super) from: String,
    pub(super) bytes: u64,
    pub(super) content: T,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// A message is ready for the receiver; see [`Queue::unacked_message`].
    Lent,
    Cancelled,
    NoMemory,
}

pub(super) struct Queue<T> {
    bounds: Bounds,
    stored: BTreeMap<(Reverse<u16>, u64), Entry<T>>,
    /// Messages that wait for capacity, in arrival order.
    waiting: VecDeque<Entry<T>>,
    lent: BTreeMap<Client, Entry<T>>,
    /// Waiting receivers, each with the sender that it asks for, or an empty string for any sender.
    receivers: VecDeque<(Client, String)>,
    /// Number of messages that use capacity: stored ones, and unacknowledged ones that came from the store.
    held: u64,
    bytes: u64,
    serial: u64,
    pub(super) outcomes: VecDeque<(Client, Outcome)>,
}

struct Entry<T> {
    letter: Letter<T>,
    serial: u64,
    /// The sender, while it is still waiting for its outcome.
    sender: Option<Client>,
    /// Whether the sender cancelled while the message was unacknowledged. The cancellation takes effect if the message
    /// is requeued.
    is_recalled: bool,
}

impl<T> Queue<T> {
    pub(super) fn new(bounds: Bounds) -> Queue<T> {
        let (stored, waiting, lent, receivers, outcomes) = Default::default();
        Queue { bounds, stored, waiting, lent, receivers, held: 0, bytes: 0, serial: 0, outcomes }
    }

    pub(super) fn put(&mut self, client: Client, letter: Letter<T>) {
        if self.bytes + letter.bytes > self.bounds.bytes {
            return self.outcomes.push_back((client, Outcome::NoMemory));
        }
        (self.bytes, self.serial) = (self.bytes + letter.bytes, self.serial + 1);
        self.waiting.push_back(Entry {
            letter,
            serial: self.serial,
            sender: Some(client),
            is_recalled: false,
        });
        self.settle();
    }

    pub(super) fn get(&mut self, client: Client, from: String) {
        self.take_back(client);
        self.receivers.push_back((client, from));
        self.settle();
    }

    pub(super) fn lent_to(&self, client: Client) -> Option<&Letter<T>> {
        self.lent.get(&client).map(|entry| &entry.letter)
    }

    /// Acknowledges the message that was delivered to `client`.
    pub(super) fn done(&mut self, client: Client) {
        if let Some(entry) = self.lent.remove(&client) {
            self.held -= u64::from(entry.sender.is_none());
            self.finish(&entry, Outcome::Done);
        }
        self.outcomes.push_back((client, Outcome::Done));
        self.settle();
    }

    /// Cancels the client's pending request. Does nothing if its outcome is already decided.
    pub(super) fn cancel(&mut self, client: Client) {
        let is_his = |entry: &Entry<T>| entry.sender == Some(client);
        self.lent.values_mut().filter(|entry| is_his(entry)).for_each(|entry| entry.is_recalled = true);
        if let Some(entry) = self.waiting.iter().position(is_his).and_then(|at| self.waiting.remove(at)) {
            self.finish(&entry, Outcome::Cancelled);
        }
        if let Some(at) = self.receivers.iter().position(|(receiver, _)| *receiver == client) {
            self.receivers.remove(at);
            self.outcomes.push_back((client, Outcome::Cancelled));
        }
    }

    pub(super) fn leave(&mut self, client: Client) {
        self.cancel(client);
        self.take_back(client);
        self.settle();
    }

    fn take_back(&mut self, client: Client) {
        match self.lent.remove(&client) {
            Some(entry) if entry.is_recalled => self.finish(&entry, Outcome::Cancelled),
            Some(entry) if entry.sender.is_some() => self.waiting.push_front(entry),
            Some(entry) => self.store(entry),
            None => {}
        }
    }

    fn finish(&mut self, entry: &Entry<T>, outcome: Outcome) {
        self.bytes -= entry.letter.bytes;
        self.outcomes.extend(entry.sender.map(|sender| (sender, outcome)));
    }

    fn store(&mut self, entry: Entry<T>) {
        self.stored.insert((Reverse(entry.letter.priority), entry.serial), entry);
    }

    fn settle(&mut self) {
        while self.held < self.bounds.messages
            && let Some(mut entry) = self.waiting.pop_front()
        {
            self.held += 1;
            self.outcomes.extend(entry.sender.take().map(|sender| (sender, Outcome::Done)));
            self.store(entry);
        }
        for (receiver, from) in std::mem::take(&mut self.receivers) {
            let fits = |entry: &Entry<T>| from.is_empty() || entry.letter.from == from;
            let stored = self.stored.extract_if(.., |_, entry| fits(entry)).next().map(|(_, entry)| entry);
            let by_hand = || {
                let fitting = self.waiting.iter().enumerate().filter(|(_, entry)| fits(entry));
                let (at, _) = fitting.min_by_key(|(_, entry)| Reverse(entry.letter.priority))?;
                self.waiting.remove(at)
            };
            match stored.or_else(by_hand) {
                Some(entry) => {
                    self.lent.insert(receiver, entry);
                    self.outcomes.push_back((receiver, Outcome::Lent));
                }
                None => self.receivers.push_back((receiver, from)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// Senders have even IDs and send their ID as the message; receivers have odd IDs.
        #[test]
        fn ch3_a_message_arrives_once_exactly_if_its_sender_is_told_so(
            messages in 0..3u64,
            steps in prop::collection::vec((0..5u8, 0..6u64), 200),
        ) {
            let mut queue = Queue::new(Bounds { messages, bytes: 8 });
            let (mut senders, mut receivers, mut taken) = (0u64, 0u64, BTreeSet::new());
            for (step, back) in steps {
                let receiver = receivers.saturating_sub(back) * 2 + 1;
                match step {
                    0 => {
                        senders += 1;
                        let priority = u16::from(back > 2);
                        queue.put(senders * 2, Letter { priority, from: String::new(), bytes: 1, content: senders * 2 });
                    }
                    1 => {
                        receivers += 1;
                        queue.get(receivers * 2 + 1, String::new());
                    }
                    2 => queue.cancel(senders.saturating_sub(back) * 2),
                    3 => queue.leave(receiver),
                    _ => {
                        prop_assert!(queue.lent_to(receiver).is_none_or(|letter| taken.insert(letter.content)));
                        queue.done(receiver);
                    }
                }
                prop_assert!(queue.stored.len() as u64 <= messages);
            }
            (0..2 * senders.max(receivers) + 2).for_each(|client| queue.leave(client));
            prop_assert_eq!(queue.bytes, queue.stored.len() as u64);
            prop_assert!(queue.stored.values().all(|entry| taken.insert(entry.letter.content)));
            for sender in (1..=senders).map(|number| number * 2) {
                let told: Vec<_> = queue.outcomes.iter().filter(|(client, _)| *client == sender).collect();
                prop_assert_eq!(told.len(), 1);
                prop_assert_eq!(told[0].1 == Outcome::Done, taken.contains(&sender));
            }
        }
    }
}
