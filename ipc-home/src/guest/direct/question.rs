//! Queries home for its part of a `poll` or `epoll_wait`, as rarely as possible without the program noticing.
//!
//! A reply that nothing is ready at home is cached briefly, until the family receives anything from home, directly or
//! through a channel. No call returns an empty result based on that cache.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::polling::{Form, Poll};
use super::{Outcome, Progress};
use crate::guest::Guest;
use crate::guest::memory::View;
use crate::guest::state::{Kind, Standing, Waiting};
use crate::protocol::{FromBody, Issue};
use crate::syscall::marshal::{Filled, Fixup, Output, Place, Request, Scatter, When, gather};

/// A `pollfd` without `revents`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) fd: i32,
    pub(super) events: u16,
}

impl Entry {
    pub(super) fn from_bytes([a, b, c, d, e, f, ..]: [u8; 8]) -> Entry {
        Entry { fd: i32::from_le_bytes([a, b, c, d]), events: u16::from_le_bytes([e, f]) }
    }

    pub(super) fn to_bytes(self, ready: u16) -> [u8; 8] {
        (u64::from(self.fd.cast_unsigned()) | u64::from(self.events) << 32 | u64::from(ready) << 48)
            .to_le_bytes()
    }
}

/// A query in progress: a call that the guest warden has made the shadow thread execute.
#[derive(Debug)]
pub(super) struct Question {
    entries: Vec<Entry>,
    waits: bool,
    hearsay: u64,
    asked_at: Instant,
    /// The output buffers, if the query is an `epoll_wait`. That consumes its events, so unlike a `poll` it cannot be
    /// cancelled and never blocks.
    scatter: Option<Scatter>,
}

/// Home's reply to a query.
#[derive(Debug, Default)]
pub(super) struct Reply {
    entries: Vec<Entry>,
    pub(super) count: usize,
    /// The `revents` of each `poll` entry. The events of an `epoll_wait` are already in the program's memory.
    pub(super) events: Vec<u16>,
    has_failed: bool,
}

/// State that a thread keeps between polls.
#[derive(Debug, Default)]
pub(in crate::guest) struct Sight {
    /// Entries that were not ready at home, with the activity counter at that time and the expiry of this result.
    quiet: Option<(Vec<Entry>, u64, Instant)>,
    /// Something was ready at home recently, so home is queried on every call until this time.
    busy_until: Option<Instant>,
    /// Whether home gets the extra slot when an odd number of events is split between home and the channels.
    is_homes_turn: bool,
    /// Descriptor of the last reported channel event, for round-robin order.
    pub(super) last_fd: i32,
}

impl Reply {
    /// Returns the number of epoll events that the query has consumed at home, if any.
    pub(super) fn taken(&self) -> Option<i64> {
        (self.count > 0 && self.events.is_empty()).then_some((self.count as u64).cast_signed())
    }
}

impl Progress {
    pub(super) fn takes_events(&self) -> bool {
        self.question.as_ref().is_some_and(|question| question.scatter.is_some())
    }

    pub(super) fn taken_events(&self) -> Option<i64> {
        self.reply.as_ref()?.taken()
    }
}

impl Guest {
    /// Returns home's part of the result, or the outcome for the call while it waits for that. `should_return` is set
    /// if a channel `is_ready` or the timeout has expired.
    pub(super) fn consult_home(
        &mut self,
        tid: u32,
        poll: &Poll,
        (is_ready, is_over): (bool, bool),
        progress: &mut Progress,
    ) -> Result<Reply, Outcome> {
        let mut waits = !is_over;
        match progress.reply.take().filter(|reply| reply.entries == poll.at_home) {
            Some(reply) if reply.has_failed => return Err(Outcome::Home(poll.ways.clone())),
            Some(reply)
                if reply.count > 0 && reply.taken().is_none() && matches!(poll.form, Form::Epoll(..)) =>
            {
                waits = false
            }
            Some(reply) if reply.count > 0 || is_over => return Ok(reply),
            _ => {}
        }
        let asleep = |due| if waits { Outcome::Sleeps(due) } else { Outcome::Pending };
        if progress
            .question
            .as_ref()
            .is_some_and(|asked| asked.entries == poll.at_home && (waits || !asked.waits))
        {
            return Err(asleep(None));
        }
        self.withdraw(tid, progress);
        let (hearsay, sight) =
            (self.direct.ways.hearsay(), &mut self.threads.get_mut(&tid).ok_or(Outcome::Pending)?.sight);
        sight.quiet.take_if(|(entries, by, until)| {
            *entries != poll.at_home || *by != hearsay || *until <= Instant::now()
        });
        if poll.at_home.is_empty() || sight.quiet.is_some() && (waits || is_ready) {
            return if waits {
                Err(asleep(sight.quiet.as_ref().map(|(.., until)| *until)))
            } else {
                Ok(Reply::default())
            };
        }
        let (request, image, scatter) = match poll.form {
            Form::Epoll(epoll, room) if !waits => {
                sight.is_homes_turn ^= true;
                let share = if is_ready { (room + usize::from(sight.is_homes_turn)) / 2 } else { room };
                if share == 0 {
                    return Ok(Reply::default());
                }
                let view = View::of(self.process_of(tid).ok_or(Outcome::Pending)?);
                let call = Request::plain(
                    libc::SYS_epoll_wait,
                    [epoll.fd.unsigned_abs().into(), poll.addr, share as u64, 0, 0, 0],
                );
                let plan = gather(call.nr, &call.args, &view).ok().filter(|plan| plan.inexact.is_none());
                let plan = plan.ok_or_else(|| {
                    view.missing().map_or(Outcome::Home(poll.ways.clone()), Outcome::Missing)
                })?;
                (plan.request, plan.image, Some(plan.scatter))
            }
            _ => (
                poll_request(&poll.at_home, waits),
                poll.at_home.iter().flat_map(|entry| entry.to_bytes(0)).collect(),
                None,
            ),
        };
        self.ask(tid, request, image.into(), Issue::First);
        progress.question = Some(Question {
            entries: poll.at_home.clone(),
            waits,
            hearsay,
            asked_at: Instant::now(),
            scatter,
        });
        Err(asleep(None))
    }

    /// Cancels a query without waiting. Its reply is ignored, because its sequence number will be stale.
    pub(super) fn withdraw(&mut self, tid: u32, progress: &mut Progress) {
        progress.reply = None;
        if let (Some(_), Some(thread)) = (progress.question.take(), self.threads.get_mut(&tid)) {
            let seq = thread.seq;
            thread.seq += 1;
            self.send(tid, FromBody::Interrupt { seq }, Bytes::new());
        }
    }

    /// Handles a reply from home if it belongs to a query, and returns whether it did.
    pub(in crate::guest) fn replied(&mut self, tid: u32, result: i64, tail: &[u8]) -> bool {
        let Some(thread) = self.threads.get_mut(&tid) else { return false };
        let Standing::Waiting(_, Waiting { kind: Kind::Direct(progress), .. }) = &mut thread.standing else {
            return false;
        };
        let (Some(question), Some(process)) = (progress.question.take(), self.processes.get(&thread.pid))
        else {
            return true;
        };
        let (result, events) = match &question.scatter {
            Some(scatter) => {
                (scatter.apply(result, tail, &View::of(process)).unwrap_or(-i64::from(libc::EIO)), Vec::new())
            }
            None => {
                let entries = tail.get(LENGTH_BYTES..).unwrap_or_default().as_chunks::<8>().0;
                (result, entries.iter().map(|[.., low, high]| u16::from_le_bytes([*low, *high])).collect())
            }
        };
        let (sight, now) = (&mut thread.sight, Instant::now());
        if result > 0 {
            sight.busy_until = Some(now + BUSY_FOR);
            self.direct.ways.heard_from_home();
        } else if result == 0 && sight.busy_until.is_none_or(|until| until <= now) {
            sight.quiet = Some((
                question.entries.clone(),
                question.hearsay,
                now + ((now - question.asked_at) * QUIET_BY_QUESTION).min(QUIET_MAX),
            ));
        }
        let reply = Reply {
            entries: question.entries,
            count: usize::try_from(result).unwrap_or(0),
            events,
            has_failed: result < 0,
        };
        progress.reply = Some(reply).filter(|_| !super::recall::was_interrupted(result));
        self.direct.waiters.insert(tid, Some(now));
        true
    }
}

fn poll_request(entries: &[Entry], waits: bool) -> Request {
    let bytes = u32::try_from(entries.len() * 8).unwrap_or(u32::MAX);
    Request {
        fixups: vec![Fixup { place: Place::Arg(0), target: 0 }],
        slot_bytes: bytes,
        outputs: vec![Output { offset: 0, capacity: bytes, filled: Filled::Whole, when: When::Success }],
        ..Request::plain(libc::SYS_poll, [0, entries.len() as u64, if waits { u64::MAX } else { 0 }, 0, 0, 0])
    }
}

/// Size of the length prefix of each output in a reply.
const LENGTH_BYTES: usize = 4;

/// A "not ready" reply is cached for this multiple of the query's round-trip time. The first event at home can be
/// delayed by that much.
const QUIET_BY_QUESTION: u32 = 20;
const QUIET_MAX: Duration = Duration::from_millis(10);

const BUSY_FOR: Duration = Duration::from_millis(50);
