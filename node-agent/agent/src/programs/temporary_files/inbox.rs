//! Reads the kernel's events, and keeps one user's flood from overflowing the queues that all users share.
//!
//! While the record falls behind, [`Inbox::relieve`] moves events here, where each user has a share. A user who exceeds it
//! loses all their events until they are calm again, which leaves a gap only in their own entries.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use machine::clock::unix_ms;
use machine::sys::fanotify::directories::{DirectoryEvent, Interest, Overflow};
use parking_lot::Mutex;

use super::directories::Watchers;
use super::lineage::{Actor, Lineages};

#[derive(Debug)]
pub(super) struct Inbox {
    watchers: Arc<Watchers>,
    pub(super) lineages: Lineages,
    /// For each [`Interest`], the events that are older than those in the kernel's queue.
    held: [VecDeque<Batch>; 2],
    /// The number of held events that each [source](source_of) has caused.
    held_counts: HashMap<Option<u32>, usize>,
    /// The users whose events are dropped, each with the number of those since the last review.
    dropped_counts: HashMap<u32, usize>,
}

/// The events of one read.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) kind: Interest,
    /// The time of the read, if it has emptied the queue.
    pub(super) complete_unix_ms: Option<u64>,
    pub(super) events: Vec<Result<(Actor, DirectoryEvent), Loss>>,
}

/// The events that are missing from here on.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    /// Any, up to the next event.
    Overflow,
    /// Those of this user, until [`Inbox::readmit_if_calm`].
    User(u32),
}

impl Inbox {
    pub(super) fn new(watchers: Arc<Watchers>, lineages: Lineages) -> Inbox {
        Inbox {
            watchers,
            lineages,
            held: Default::default(),
            held_counts: HashMap::new(),
            dropped_counts: HashMap::new(),
        }
    }

    /// Returns the number of events that are waiting.
    pub(super) fn queued_count(&self, kind: Interest) -> io::Result<u64> {
        let held: usize = self.held[kind as usize].iter().map(|batch| batch.events.len()).sum();
        Ok(held as u64 + self.watchers.of(kind).queued_count()?)
    }

    /// Returns the oldest events.
    pub(super) fn next(&mut self, kind: Interest) -> io::Result<Batch> {
        let Some(batch) = self.held[kind as usize].pop_front() else { return Ok(self.read(kind)?.0) };
        for (actor, _) in batch.events.iter().flatten() {
            self.held_counts.entry(source_of(actor)).and_modify(|count| *count -= 1);
        }
        self.held_counts.retain(|_, count| *count > 0);
        Ok(batch)
    }

    /// Takes most events out of the kernel's queues. The rest keeps those readable for as long as any are held.
    pub(super) fn relieve(inbox: &Mutex<Inbox>) -> io::Result<()> {
        for kind in [Interest::Names, Interest::Modifications] {
            // The record may take events between two rounds.
            while inbox.lock().hold_some(kind)? {}
        }
        Ok(())
    }

    /// Returns whether a user has caused few events since the last call, so that theirs count again.
    pub(super) fn readmit_if_calm(&mut self, uid: u32) -> bool {
        let is_calm = self.dropped_counts.remove(&uid).is_none_or(|count| count < USER_EVENTS_MAX);
        self.dropped_counts.extend((!is_calm).then_some((uid, 0)));
        is_calm
    }

    /// Returns whether it has taken events.
    fn hold_some(&mut self, kind: Interest) -> io::Result<bool> {
        // Beyond this, the kernel reports the overflow.
        let has_room = self.held_counts.values().sum::<usize>() < HELD_EVENTS_MAX;
        let mut left = self.watchers.of(kind).queued_count()?.min(ROUND_EVENTS_MAX);
        let is_needed = left > KERNEL_EVENTS_MIN && has_room;
        while is_needed && left > KERNEL_EVENTS_MIN {
            let (mut batch, count) = self.read(kind)?;
            left = left.saturating_sub(count.max(1));
            batch.events = batch.events.into_iter().filter_map(|event| self.charge(event)).collect();
            self.held[kind as usize].extend(Some(batch).filter(|batch| !batch.events.is_empty()));
        }
        Ok(is_needed)
    }

    /// Returns what is held in the place of an event.
    fn charge(
        &mut self,
        event: Result<(Actor, DirectoryEvent), Loss>,
    ) -> Option<Result<(Actor, DirectoryEvent), Loss>> {
        let Ok((actor, _)) = &event else { return Some(event) };
        let source = source_of(actor);
        let count = self.held_counts.entry(source).or_default();
        match source {
            Some(uid) if *count >= USER_EVENTS_MAX => {
                self.dropped_counts.insert(uid, 0).is_none().then_some(Err(Loss::User(uid)))
            }
            _ => {
                *count += 1;
                Some(event)
            }
        }
    }

    /// Also returns how many events the kernel has reported.
    fn read(&mut self, kind: Interest) -> io::Result<(Batch, u64)> {
        let (read_unix_ms, all) = (unix_ms(), self.watchers.of(kind).read()?);
        let (count, mut events) = (all.len(), Vec::new());
        // The processes come first, because they may be about to exit.
        for event in all {
            let event = event
                .map(|event| (self.lineages.identify(event.pid), event))
                .map_err(|Overflow| Loss::Overflow);
            let source = event.as_ref().ok().and_then(|(actor, _)| source_of(actor));
            match source.and_then(|uid| self.dropped_counts.get_mut(&uid)) {
                Some(dropped) => *dropped += 1,
                None => events.push(event),
            }
        }
        let complete_unix_ms = (count < FULL_READ_EVENTS_MIN).then_some(read_unix_ms);
        Ok((Batch { kind, complete_unix_ms, events }, count as u64))
    }
}

/// Returns the user whose entries alone depend on the events of a process. Root can change those of all.
fn source_of(actor: &Actor) -> Option<u32> {
    match actor {
        Actor::Known(lineage) if lineage.uid != 0 => Some(lineage.uid),
        _ => None,
    }
}

/// A read with fewer events has emptied the queue, even if they have the longest names.
const FULL_READ_EVENTS_MIN: usize = 8;

/// How many events stay in the kernel's queue, which has room for 16,384 by default. One read takes fewer.
const KERNEL_EVENTS_MIN: u64 = 512;
const ROUND_EVENTS_MAX: u64 = 2048;

/// How many of a user's events can be held, and how many they may cause between two reviews to count as calm.
const USER_EVENTS_MAX: usize = 16_384;
const HELD_EVENTS_MAX: usize = 8 * USER_EVENTS_MAX;
