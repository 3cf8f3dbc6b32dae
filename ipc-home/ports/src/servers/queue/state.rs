//! The message queue as a pure state machine, without sockets or clocks.
//!
//! Every `put` and `get` gets exactly one reply, no matter when its `cancel` arrives. A delivered message stays in the
//! queue until its receiver acknowledges it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::QueueLimits;

pub(super) type ClientId = u64;

#[derive(Debug)]
pub(super) struct QueuedMessage<T> {
    pub(super) priority: u16,
    /// The sender's address, `HOME/PID`.
    pub(super) from: String,
    pub(super) bytes: u64,
    pub(super) content: T,
}

/// The queue's reply to a client's `put`, `get` or acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueReply {
    Done,
    /// A message is ready for the receiver; see [`Queue::unacked_message`].
    Delivered,
    Cancelled,
    NoMemory,
}

pub(super) struct Queue<T> {
    limits: QueueLimits,
    stored: BTreeMap<(Reverse<u16>, u64), QueueEntry<T>>,
    /// Messages that wait for capacity, in arrival order.
    blocked: VecDeque<QueueEntry<T>>,
    /// Messages that were delivered but not yet acknowledged, by receiver.
    unacked: BTreeMap<ClientId, QueueEntry<T>>,
    /// Waiting receivers, each with the sender that it asks for, or an empty string for any sender.
    receivers: VecDeque<(ClientId, String)>,
    /// Number of messages that count against the queue's message limit: those in `stored`, and those delivered from it
    /// but not yet acknowledged.
    used_capacity: u64,
    bytes: u64,
    serial: u64,
    pub(super) replies: VecDeque<(ClientId, QueueReply)>,
}

struct QueueEntry<T> {
    message: QueuedMessage<T>,
    serial: u64,
    /// The client that sent the message, while it still waits for the reply to its `put`.
    sender: Option<ClientId>,
    /// Whether the sender cancelled while the message was unacknowledged. The cancellation takes effect if the message
    /// is requeued.
    is_cancelled: bool,
}

impl<T> Queue<T> {
    pub(super) fn new(limits: QueueLimits) -> Queue<T> {
        let (stored, blocked, unacked, receivers, replies) = Default::default();
        Queue { limits, stored, blocked, unacked, receivers, used_capacity: 0, bytes: 0, serial: 0, replies }
    }

    pub(super) fn put(&mut self, client: ClientId, message: QueuedMessage<T>) {
        if self.bytes + message.bytes > self.limits.bytes_max {
            return self.replies.push_back((client, QueueReply::NoMemory));
        }
        (self.bytes, self.serial) = (self.bytes + message.bytes, self.serial + 1);
        let entry = QueueEntry { message, serial: self.serial, sender: Some(client), is_cancelled: false };
        self.blocked.push_back(entry);
        self.dispatch();
    }

    pub(super) fn get(&mut self, client: ClientId, from: String) {
        self.requeue_unacked(client);
        self.receivers.push_back((client, from));
        self.dispatch();
    }

    /// Returns the number of messages that count against the queue's message limit.
    pub(super) fn depth(&self) -> u64 {
        self.used_capacity
    }

    pub(super) fn unacked_message(&self, client: ClientId) -> Option<&QueuedMessage<T>> {
        self.unacked.get(&client).map(|entry| &entry.message)
    }

    /// Acknowledges the message that was delivered to `client`.
    pub(super) fn acknowledge(&mut self, client: ClientId) {
        if let Some(entry) = self.unacked.remove(&client) {
            self.used_capacity -= u64::from(entry.sender.is_none());
            self.release_entry(&entry, QueueReply::Done);
        }
        self.replies.push_back((client, QueueReply::Done));
        self.dispatch();
    }

    /// Cancels the client's pending request. Does nothing if the reply to it is already decided.
    pub(super) fn cancel(&mut self, client: ClientId) {
        let is_from_client = |entry: &QueueEntry<T>| entry.sender == Some(client);
        self.unacked.values_mut().for_each(|entry| entry.is_cancelled |= is_from_client(entry));
        let waiting_at = self.blocked.iter().position(is_from_client);
        if let Some(entry) = waiting_at.and_then(|at| self.blocked.remove(at)) {
            self.release_entry(&entry, QueueReply::Cancelled);
        }
        if let Some(at) = self.receivers.iter().position(|(receiver, _)| *receiver == client) {
            self.receivers.remove(at);
            self.replies.push_back((client, QueueReply::Cancelled));
        }
    }

    pub(super) fn remove_client(&mut self, client: ClientId) {
        self.cancel(client);
        self.requeue_unacked(client);
        self.dispatch();
    }

    fn requeue_unacked(&mut self, client: ClientId) {
        match self.unacked.remove(&client) {
            Some(entry) if entry.is_cancelled => self.release_entry(&entry, QueueReply::Cancelled),
            Some(entry) if entry.sender.is_some() => self.blocked.push_front(entry),
            Some(entry) => self.store(entry),
            None => {}
        }
    }

    /// Stops counting the bytes of a message that has left the queue, and sends `reply` to its sender if that still
    /// waits.
    fn release_entry(&mut self, entry: &QueueEntry<T>, reply: QueueReply) {
        self.bytes -= entry.message.bytes;
        self.replies.extend(entry.sender.map(|sender| (sender, reply)));
    }

    fn store(&mut self, entry: QueueEntry<T>) {
        self.stored.insert((Reverse(entry.message.priority), entry.serial), entry);
    }

    /// Stores the messages of blocked senders while there is capacity, and delivers messages to waiting receivers.
    fn dispatch(&mut self) {
        while self.used_capacity < self.limits.messages_max
            && let Some(mut entry) = self.blocked.pop_front()
        {
            self.used_capacity += 1;
            self.replies.extend(entry.sender.take().map(|sender| (sender, QueueReply::Done)));
            self.store(entry);
        }
        for (receiver, from) in std::mem::take(&mut self.receivers) {
            let is_wanted = |entry: &QueueEntry<T>| from.is_empty() || entry.message.from == from;
            let stored =
                self.stored.extract_if(.., |_, entry| is_wanted(entry)).next().map(|(_, entry)| entry);
            let from_blocked_sender = || {
                let wanted = self.blocked.iter().enumerate().filter(|(_, entry)| is_wanted(entry));
                let (at, _) = wanted.min_by_key(|(_, entry)| Reverse(entry.message.priority))?;
                self.blocked.remove(at)
            };
            match stored.or_else(from_blocked_sender) {
                Some(entry) => {
                    self.unacked.insert(receiver, entry);
                    self.replies.push_back((receiver, QueueReply::Delivered));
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
        fn a_message_arrives_exactly_once_iff_its_put_succeeds(
            messages in 0..3u64,
            steps in prop::collection::vec((0..5u8, 0..6u64), 200),
        ) {
            let mut queue = Queue::new(QueueLimits { messages_max: messages, bytes_max: 8 });
            let (mut senders, mut receivers, mut delivered) = (0u64, 0u64, BTreeSet::new());
            for (step, age) in steps {
                let receiver = receivers.saturating_sub(age) * 2 + 1;
                match step {
                    0 => {
                        senders += 1;
                        let priority = u16::from(age > 2);
                        queue.put(senders * 2, QueuedMessage { priority, from: String::new(), bytes: 1, content: senders * 2 });
                    }
                    1 => {
                        receivers += 1;
                        queue.get(receivers * 2 + 1, String::new());
                    }
                    2 => queue.cancel(senders.saturating_sub(age) * 2),
                    3 => queue.remove_client(receiver),
                    _ => {
                        prop_assert!(queue.unacked_message(receiver).is_none_or(|message| delivered.insert(message.content)));
                        queue.acknowledge(receiver);
                    }
                }
                prop_assert!(queue.stored.len() as u64 <= messages);
            }
            (0..2 * senders.max(receivers) + 2).for_each(|client| queue.remove_client(client));
            prop_assert_eq!(queue.bytes, queue.stored.len() as u64);
            prop_assert!(queue.stored.values().all(|entry| delivered.insert(entry.message.content)));
            for sender in (1..=senders).map(|number| number * 2) {
                let replies: Vec<_> = queue.replies.iter().filter(|(client, _)| *client == sender).collect();
                prop_assert_eq!(replies.len(), 1);
                prop_assert_eq!(replies[0].1 == QueueReply::Done, delivered.contains(&sender));
            }
        }
    }
}
