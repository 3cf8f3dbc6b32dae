//! Rate-limits the guest's channel requests, because each needs a survey, which takes 100 ms on a machine with 20,000
//! descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipc_home::ways::Ways;
use ipc_home::ways::protocol::Descriptor;
use ipc_home::ways::talk::tracer;
use machine::sockets::Open;

use super::survey::{open_as, opposite};

#[derive(Debug, Default)]
pub(super) struct Wishes {
    waiting: BTreeSet<Descriptor>,
    not_before: Option<Instant>,
    failures: BTreeMap<Open, Failure>,
}

#[derive(Debug)]
enum Failure {
    /// A process at home holds the object. Retrying is pointless while it keeps this descriptor.
    Stranger(Descriptor, Open),
    /// The last attempt failed or did not pay off. Holds its time and the backoff before the next one.
    InVain(Instant, Duration),
}

impl Wishes {
    /// Queues a request unless it is known to be hopeless. For a pipe, only the reader's request counts.
    pub(super) fn add(&mut self, descriptor: Descriptor) {
        let Some(open) = open_as(descriptor) else { return };
        let is_hopeless = self.failures.get(&open).is_some_and(|failure| match *failure {
            Failure::Stranger(holder, held) => open_as(holder) == Some(held) && tracer(holder.pid).is_none(),
            Failure::InVain(at, pause) => at.elapsed() < pause,
        });
        if !is_hopeless
            && self.waiting.len() < Ways::MAX
            && !matches!(open, Open::Pipe(_, true))
            && opposite(descriptor, open).is_some()
        {
            self.waiting.insert(descriptor);
        }
    }

    /// Takes the queued requests if a survey is due, or if one is starting anyway.
    pub(super) fn take(&mut self, is_taken: bool) -> BTreeSet<Descriptor> {
        let is_due = is_taken || self.not_before.is_none_or(|time| time <= Instant::now());
        if is_due { std::mem::take(&mut self.waiting) } else { BTreeSet::new() }
    }

    /// Delays the next survey after one that ran only for requests. Surveys get about a fifth of the time if useful,
    /// and a fiftieth otherwise.
    pub(super) fn rest(&mut self, took: Duration, was_of_use: bool) {
        self.not_before = Some(Instant::now() + took * if was_of_use { 5 } else { 50 });
    }

    pub(super) fn failed(&mut self, open: Open, stranger: Option<(Descriptor, Open)>) {
        let failure = match (stranger, self.failures.get(&open)) {
            (Some((holder, held)), _) => Failure::Stranger(holder, held),
            (None, Some(Failure::InVain(_, pause))) => {
                Failure::InVain(Instant::now(), PAUSE_MAX.min(*pause * 2))
            }
            (None, _) => Failure::InVain(Instant::now(), PAUSE_MIN),
        };
        self.failures.insert(open, failure);
        if self.failures.len() > FAILURES_MAX {
            self.failures.pop_first();
        }
    }

    /// Records that a closed channel served this many calls. Too few count as a failure.
    pub(super) fn served(&mut self, open: Open, calls: u64) {
        if calls < CALLS_THAT_PAY {
            self.failed(open, None);
        } else {
            self.failures.remove(&open);
        }
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(30);
const CALLS_THAT_PAY: u64 = 100;
const FAILURES_MAX: usize = 4096;
