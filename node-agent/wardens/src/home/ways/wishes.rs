//! Which of the guest's wishes are worth a survey, and when: one takes 100 ms on a machine with 20,000 descriptors.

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
    /// While this process is at home and has that, nothing has changed.
    Stranger(Descriptor, Open),
    /// The last try did not pay; the next comes after a pause.
    InVain(Instant, Duration),
}

impl Wishes {
    /// For a pipe it is the reader's that counts.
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

    /// Those for a survey that begins now, if one is due or `is_taken` anyway.
    pub(super) fn take(&mut self, is_taken: bool) -> BTreeSet<Descriptor> {
        let is_due = is_taken || self.not_before.is_none_or(|time| time <= Instant::now());
        if is_due { std::mem::take(&mut self.waiting) } else { BTreeSet::new() }
    }

    /// A survey for wishes alone has taken so long. Those in vain get a fiftieth of the time.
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

    /// A way is over that has answered so many calls of this end.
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
