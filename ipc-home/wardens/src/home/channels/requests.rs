//! Rate-limits the guest's channel requests, because each needs a scan of `/proc`, which takes 100 ms on a machine
//! with 20,000 descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipc_home::channels::Channels;
use ipc_home::channels::protocol::ProcessFd;
use machine::procfs;
use machine::sockets::FdTarget;

use super::scan::{fd_target, opposite_end};

#[derive(Debug, Default)]
pub(super) struct ChannelRequests {
    queued: BTreeSet<ProcessFd>,
    next_scan_at: Option<Instant>,
    failures: BTreeMap<FdTarget, OffloadFailure>,
}

#[derive(Debug)]
enum OffloadFailure {
    /// A process at home holds the pipe or socket. Retrying is pointless while it keeps this descriptor.
    HeldAtHome(ProcessFd, FdTarget),
    /// The last attempt to offload the end failed or served too few calls. Holds its time and the backoff before the
    /// next one.
    Backoff(Instant, Duration),
}

impl ChannelRequests {
    /// Queues a request for a direct channel, unless an earlier failure shows that it would fail too. For a pipe, only
    /// the reader's request counts.
    pub(super) fn add(&mut self, descriptor: ProcessFd) {
        let Some(open) = fd_target(descriptor) else { return };
        let is_hopeless = self.failures.get(&open).is_some_and(|failure| match *failure {
            OffloadFailure::HeldAtHome(holder, held) => {
                fd_target(holder) == Some(held) && procfs::tracer(holder.pid).is_none()
            }
            OffloadFailure::Backoff(at, pause) => at.elapsed() < pause,
        });
        if !is_hopeless
            && self.queued.len() < Channels::CHANNELS_MAX
            && !matches!(open, FdTarget::Pipe(_, true))
            && opposite_end(descriptor, open).is_some()
        {
            self.queued.insert(descriptor);
        }
    }

    /// Takes the queued requests for direct channels if a scan of `/proc` is due, or if one is starting anyway.
    pub(super) fn take_due(&mut self, is_scan_starting: bool) -> BTreeSet<ProcessFd> {
        let is_due = is_scan_starting || self.next_scan_at.is_none_or(|time| time <= Instant::now());
        if is_due { std::mem::take(&mut self.queued) } else { BTreeSet::new() }
    }

    /// Delays the next scan of `/proc` after one that ran only for channel requests. Scans may take about a fifth of
    /// the time if they lead to a direct channel, and a fiftieth otherwise.
    pub(super) fn delay_next_scan(&mut self, duration: Duration, was_useful: bool) {
        self.next_scan_at = Some(Instant::now() + duration * if was_useful { 5 } else { 50 });
    }

    pub(super) fn record_failure(&mut self, open: FdTarget, local_holder: Option<(ProcessFd, FdTarget)>) {
        let failure = match (local_holder, self.failures.get(&open)) {
            (Some((holder, held)), _) => OffloadFailure::HeldAtHome(holder, held),
            (None, Some(OffloadFailure::Backoff(_, pause))) => {
                OffloadFailure::Backoff(Instant::now(), OFFLOAD_BACKOFF_MAX.min(*pause * 2))
            }
            (None, _) => OffloadFailure::Backoff(Instant::now(), OFFLOAD_BACKOFF_MIN),
        };
        self.failures.insert(open, failure);
        if self.failures.len() > REMEMBERED_FAILURES_MAX {
            self.failures.pop_first();
        }
    }

    /// Records how many calls a direct channel served before it closed. Too few count as a failure, which delays the
    /// next offload of this pipe or socket.
    pub(super) fn record_served_calls(&mut self, open: FdTarget, calls: u64) {
        if calls < USEFUL_CHANNEL_CALLS_MIN {
            self.record_failure(open, None);
        } else {
            self.failures.remove(&open);
        }
    }
}

const OFFLOAD_BACKOFF_MIN: Duration = Duration::from_millis(20);
const OFFLOAD_BACKOFF_MAX: Duration = Duration::from_secs(30);
const USEFUL_CHANNEL_CALLS_MIN: u64 = 100;
const REMEMBERED_FAILURES_MAX: usize = 4096;
