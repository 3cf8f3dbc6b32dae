//! Queries home for its part of a `poll` or `epoll_wait`, as rarely as possible without the program noticing.
//!
//! A reply that nothing is ready at home is cached briefly, until the family receives anything from home, directly or
//! through a channel. No call returns an empty result based on that cache.

use std::time::{Duration, Instant};

use machine::pid::HomePid;
use migration::process::deadline::is_interruption;

use super::polling::{PollArgs, PollKind};
use super::{DirectChannelHandler, Outcome, Progress};
use crate::guest::calls::arguments::with_output_buffer;
use crate::guest::calls::replies::Reply;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::{OutputDestinations, Request, gather};

/// A `pollfd` without `revents`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PollEntry {
    pub(super) fd: i32,
    pub(super) events: u16,
}

impl PollEntry {
    pub(super) fn from_bytes([a, b, c, d, e, f, ..]: [u8; 8]) -> PollEntry {
        PollEntry { fd: i32::from_le_bytes([a, b, c, d]), events: u16::from_le_bytes([e, f]) }
    }

    pub(super) fn to_bytes(self, ready: u16) -> [u8; 8] {
        (u64::from(self.fd.cast_unsigned()) | u64::from(self.events) << 32 | u64::from(ready) << 48)
            .to_le_bytes()
    }
}

/// A `poll` or `epoll_wait` in progress that the guest warden has sent home, for those of a program's polled
/// descriptors that are not direct channels.
#[derive(Debug)]
pub(super) struct HomePoll {
    entries: Vec<PollEntry>,
    blocks: bool,
    home_activity: u64,
    sent_at: Instant,
    /// The output buffers, if the query is an `epoll_wait`. That consumes its events, so unlike a `poll` it cannot be
    /// cancelled and never blocks.
    outputs: Option<OutputDestinations>,
}

/// Home's reply to the `poll` or `epoll_wait` that the guest warden sent for the descriptors at home.
#[derive(Debug, Default)]
pub(super) struct HomePollReply {
    entries: Vec<PollEntry>,
    pub(super) ready_count: usize,
    /// The `revents` of each `poll` entry. The events of an `epoll_wait` are already in the program's memory.
    pub(super) revents: Vec<u16>,
    has_failed: bool,
}

/// What a thread remembers between its polls of direct channels, mainly to query home less often.
#[derive(Debug, Default)]
pub(super) struct PollCache {
    /// The cached "not ready" reply from home: the polled entries, the counter of activity at home at that time, and
    /// when the reply expires.
    not_ready_reply: Option<(Vec<PollEntry>, u64, Instant)>,
    /// A polled descriptor was ready at home recently, so until this time every poll asks home instead of the cache.
    uncached_until: Option<Instant>,
    /// Whether home's descriptors get the extra event when an odd `maxevents` is divided between them and the direct
    /// channels. It alternates for fairness.
    home_gets_extra_event: bool,
    /// Descriptor of the last reported channel event, for round-robin order.
    pub(super) last_reported_fd: i32,
}

impl HomePollReply {
    /// Returns the number of events that the warden's `epoll_wait` has consumed at home, if any.
    pub(super) fn consumed_epoll_events(&self) -> Option<i64> {
        (self.ready_count > 0 && self.revents.is_empty()).then_some((self.ready_count as u64).cast_signed())
    }
}

impl Progress {
    pub(super) fn is_epoll_wait_at_home(&self) -> bool {
        self.home_poll.as_ref().is_some_and(|query| query.outputs.is_some())
    }

    pub(super) fn consumed_epoll_events(&self) -> Option<i64> {
        self.poll_reply.as_ref()?.consumed_epoll_events()
    }
}

impl DirectChannelHandler {
    /// Polls those of a program's descriptors that are at home. Returns their events, or the outcome for the program's
    /// call while home has not replied. `should_return` is set if a direct channel `is_ready` or the timeout has
    /// expired.
    pub(super) fn poll_at_home(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        poll: &PollArgs,
        (is_ready, should_return): (bool, bool),
        progress: &mut Progress,
    ) -> Result<HomePollReply, Outcome> {
        let (mut blocks, is_epoll) = (!should_return, matches!(poll.kind, PollKind::Epoll(..)));
        match progress.poll_reply.take().filter(|reply| reply.entries == poll.at_home) {
            Some(reply) if reply.has_failed => return Err(Outcome::RunAtHome(poll.channels.clone())),
            Some(reply) if reply.ready_count > 0 && reply.consumed_epoll_events().is_none() && is_epoll => {
                blocks = false
            }
            Some(reply) if reply.ready_count > 0 || should_return => return Ok(reply),
            _ => {}
        }
        let waiting_outcome = |due| if blocks { Outcome::BlocksUntil(due) } else { Outcome::AwaitsWarden };
        let pending = progress.home_poll.as_ref();
        if pending.is_some_and(|pending| pending.entries == poll.at_home && (blocks || !pending.blocks)) {
            return Err(waiting_outcome(None));
        }
        self.cancel_home_poll(bodies, tid, progress);
        let (home_activity, poll_cache) = (
            bodies.uplink.descriptors.channels.home_clock_version(),
            self.poll_caches.entry(tid).or_default(),
        );
        poll_cache.not_ready_reply.take_if(|(entries, cached_activity, until)| {
            *entries != poll.at_home || *cached_activity != home_activity || *until <= Instant::now()
        });
        if poll.at_home.is_empty() || poll_cache.not_ready_reply.is_some() && (blocks || is_ready) {
            let expiry = poll_cache.not_ready_reply.as_ref().map(|(.., until)| *until);
            return if blocks { Err(waiting_outcome(expiry)) } else { Ok(HomePollReply::default()) };
        }
        let (request, image, scatter) = match poll.kind {
            PollKind::Epoll(epoll, max_events) if !blocks => {
                poll_cache.home_gets_extra_event ^= true;
                let half = (max_events + usize::from(poll_cache.home_gets_extra_event)) / 2;
                let home_events = if is_ready { half } else { max_events };
                if home_events == 0 {
                    return Ok(HomePollReply::default());
                }
                let view = bodies.memory_of(tid).ok_or(Outcome::AwaitsWarden)?;
                let args =
                    [epoll.fd.unsigned_abs().into(), poll.events_addr.get(), home_events as u64, 0, 0, 0];
                let call = Request::without_pointers(libc::SYS_epoll_wait, args);
                let plan = gather(call.nr, &call.args, &view).ok().filter(|plan| plan.deviation.is_none());
                let plan = plan.ok_or_else(|| poll.outcome_after_fault(&view))?;
                (plan.request, plan.input, Some(plan.scatter))
            }
            _ => {
                let image = poll.at_home.iter().flat_map(|entry| entry.to_bytes(0)).collect();
                (poll_request(&poll.at_home, blocks), image, None)
            }
        };
        bodies.send_call(tid, request, image.into(), CallAttempt::First);
        let (entries, sent_at) = (poll.at_home.clone(), Instant::now());
        progress.home_poll = Some(HomePoll { entries, blocks, home_activity, sent_at, outputs: scatter });
        Err(waiting_outcome(None))
    }

    /// Cancels the warden's `poll` at home without waiting. Its reply is ignored, because its sequence number will be
    /// stale.
    pub(super) fn cancel_home_poll(&mut self, bodies: &mut Bodies, tid: HomePid, progress: &mut Progress) {
        progress.poll_reply = None;
        if let (Some(_), Some(thread)) = (progress.home_poll.take(), bodies.threads.get_mut(&tid)) {
            let seq = thread.seq;
            thread.seq += 1;
            bodies.uplink.send(tid, FromBody::InterruptCall { seq });
        }
    }

    /// Handles home's reply to the `poll` or `epoll_wait` that the warden sent for a thread that also polls direct
    /// channels.
    pub(super) fn on_home_poll_reply(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        progress: &mut Progress,
        Reply { result, tail, .. }: Reply<'_>,
    ) {
        let (Some(query), Some(process)) = (progress.home_poll.take(), bodies.process_of(tid)) else {
            return;
        };
        let (result, revents) = match &query.outputs {
            Some(scatter) => {
                let applied = scatter.write_outputs(result, tail, &BodyMemory::new(process));
                (applied.unwrap_or(-i64::from(libc::EIO)), Vec::new())
            }
            None => {
                let entries = tail.get(LENGTH_PREFIX_BYTES..).unwrap_or_default().as_chunks::<8>().0;
                (result, entries.iter().map(|[.., low, high]| u16::from_le_bytes([*low, *high])).collect())
            }
        };
        let (poll_cache, now) = (self.poll_caches.entry(tid).or_default(), Instant::now());
        if result > 0 {
            poll_cache.uncached_until = Some(now + CACHE_BYPASS_PERIOD);
            bodies.uplink.descriptors.channels.count_home_message();
        } else if result == 0 && poll_cache.uncached_until.is_none_or(|until| until <= now) {
            let until = now + ((now - query.sent_at) * CACHE_TTL_IN_RTTS).min(POLL_CACHE_TTL_MAX);
            poll_cache.not_ready_reply = Some((query.entries.clone(), query.home_activity, until));
        }
        let ready_count = usize::try_from(result).unwrap_or(0);
        let reply = HomePollReply { entries: query.entries, ready_count, revents, has_failed: result < 0 };
        progress.poll_reply = Some(reply).filter(|_| !is_interruption(result));
        self.waiting_threads.insert(tid, Some(now));
    }
}

/// Returns the request for a `poll` of these entries at home, with an infinite or a zero timeout.
fn poll_request(entries: &[PollEntry], blocks: bool) -> Request {
    let args = [0, entries.len() as u64, if blocks { u64::MAX } else { 0 }, 0, 0, 0];
    let bytes = u32::try_from(entries.len() * 8).unwrap_or(u32::MAX);
    with_output_buffer(Request::without_pointers(libc::SYS_poll, args), 0, bytes)
}

/// Size of the length prefix of each output in a reply.
const LENGTH_PREFIX_BYTES: usize = 4;

/// Home's "not ready" reply to a poll is cached for this multiple of the poll's round-trip time. The first event at
/// home can be delayed by that much.
const CACHE_TTL_IN_RTTS: u32 = 20;
const POLL_CACHE_TTL_MAX: Duration = Duration::from_millis(10);

/// After a descriptor was ready at home, "not ready" replies are not cached for this long.
const CACHE_BYPASS_PERIOD: Duration = Duration::from_millis(50);
