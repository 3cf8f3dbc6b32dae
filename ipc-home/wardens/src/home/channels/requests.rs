//! Rate-limits the guest's channel requests, because each needs a survey, which takes 100 ms on a machine with 20,000
//! descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipc_home::channels::Channels;
use ipc_home::channels::partner::tracer;
use ipc_home::channels::protocol::Descriptor;
use machine::sockets::FdTarget;

use super::survey::{identify, opposite};

#[derive(Debug, Default)]
pub(super) struct ChannelRequests {
    waiting: BTreeSet<Descriptor>,
    not_before: Option<Instant>,
    failures: BTreeMap<FdTarget, Failure>,
}

#[derive(Debug)]
enum Failure {
    /// A process at home holds the object. Retrying is pointless while it keeps this descriptor.
    LocalHolder(Descriptor, FdTarget),
    /// The last attempt failed or did not pay off. Holds its time and the backoff before the next one.
    Backoff(Instant, Duration),
}

impl ChannelRequests {
    /// Queues a request unless it is known to be hopeless. For a pipe, only the reader's request counts.
    pub(super) fn add(&mut self, descriptor: Descriptor) {
        let Some(open) = identify(descriptor) else { return };
        let is_hopeless = self.failures.get(&open).is_some_and(|failure| match *failure {
            Failure::LocalHolder(holder, held) => {
                identify(holder) == Some(held) && tracer(holder.pid).is_none()
            }
            Failure::Backoff(at, pause) => at.elapsed() < pause,
        });
        if !is_hopeless
            && self.waiting.len() < Channels::MAX
            && !matches!(open, FdTarget::Pipe(_, true))
            && opposite(descriptor, open).is_some()
        {
            self.waiting.insert(descriptor);
        }
    }

    /// Takes the queued requests if a survey is due, or if one is starting anyway.
    pub(super) fn take(&mut self, is_survey_starting: bool) -> BTreeSet<Descriptor> {
        let is_due = is_survey_starting || self.not_before.is_none_or(|time| time <= Instant::now());
        if is_due { std::mem::take(&mut self.waiting) } else { BTreeSet::new() }
    }

    /// Delays the next survey after one that ran only for requests. Surveys get about a fifth of the time if useful,
    /// and a fiftieth otherwise.
    pub(super) fn delay_next_survey(&mut self, took: Duration, was_useful: bool) {
        self.not_before = Some(Instant::now() + took * if was_useful { 5 } else { 50 });
    }

    pub(super) fn record_failure(&mut self, open: FdTarget, local_holder: Option<(Descriptor, FdTarget)>) {
        let failure = match (local_holder, self.failures.get(&open)) {
            (Some((holder, held)), _) => Failure::LocalHolder(holder, held),
            (None, Some(Failure::Backoff(_, pause))) => {
                Failure::Backoff(Instant::now(), BACKOFF_MAX.min(*pause * 2))
            }
            (None, _) => Failure::Backoff(Instant::now(), BACKOFF_MIN),
        };
        self.failures.insert(open, failure);
        if self.failures.len() > FAILURES_MAX {
            self.failures.pop_first();
        }
    }

    /// Records that a closed channel served this many calls. Too few count as a failure.
    pub(super) fn record_usage(&mut self, open: FdTarget, calls: u64) {
        if calls < WORTHWHILE_CALLS_MIN {
            self.record_failure(open, None);
        } else {
            self.failures.remove(&open);
        }
    }
}

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
const WORTHWHILE_CALLS_MIN: u64 = 100;
const FAILURES_MAX: usize = 4096;
