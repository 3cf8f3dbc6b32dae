//! Serves calls on [direct channels](crate::channels) on the guest. The body has no descriptor for a channel: its
//! thread waits in the seccomp notification, as it does for a forwarded call.

mod demand;
mod home_query;
mod polling;
mod recall;
mod transfer;
mod usage;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS};
use migration::travel::image::RemainingTimeout;

use self::home_query::{HomePoll, HomePollReply, PollCache};
use self::usage::ChannelUse;
use super::{FamilyEvent, Handler, Verdict};
use crate::channels::protocol::ChannelId;
use crate::channels::{Channels, PendingPing};
use crate::guest::calls::replies::Reply;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{CallWait, HandlerCallState, PendingCall, ThreadState};
use crate::guest::tasks::thread::Thread;
use crate::guest::uplink::{Barrier, Effect, Uplink};
use crate::protocol::ToBody;
use crate::syscall::timeouts::timeout_ms;

/// The calls that wait for direct channels.
#[derive(Debug, Default)]
pub(crate) struct DirectChannelHandler {
    call_counter: demand::FdCallCounter,
    /// Threads that wait for a channel, each with an optional time at which to retry regardless.
    waiting_threads: BTreeMap<HomePid, Option<Instant>>,
    /// Threads whose forwarded calls home was asked to interrupt, so that the calls can continue on a direct channel.
    interrupted_tids: BTreeSet<HomePid>,
    /// The cached poll results from home, by TID, for the threads that have polled a direct channel.
    poll_caches: HashMap<HomePid, PollCache>,
    next_tick: Option<Instant>,
    /// Seccomp listener of the thread whose call was last completed on a channel.
    pub(crate) last_listener: Option<Rc<OwnedFd>>,
}

/// The progress of a system call that waits on the guest for a direct channel.
#[derive(Debug, Default)]
struct Progress {
    /// The call would have blocked in the kernel too, so a signal interrupts it.
    has_slept: bool,
    /// The probes (requests for an acknowledgment from a peer warden) that confirm delivery of everything that the
    /// family had written to direct channels when the call started.
    delivery_pings: Option<Vec<PendingPing>>,
    /// Requests to peer wardens for the current free space of direct channels that appeared full.
    free_space_pings: Option<Vec<PendingPing>>,
    /// The call is an `epoll_ctl` on a direct channel whose data flow is paused. It completes when home has recorded
    /// the change, or runs at home if the change came too late.
    has_changed_epoll: bool,
    home_poll: Option<HomePoll>,
    poll_reply: Option<HomePollReply>,
}

impl HandlerCallState for Progress {}

/// The result of one attempt to serve a system call on a direct channel.
enum Outcome {
    Done(i64),
    /// The call blocks waiting for the peer program, at most until this time.
    BlocksUntil(Option<Instant>),
    /// The call waits for a reply from the home warden or from the warden at the channel's other end.
    AwaitsWarden,
    /// The call waits for this page to be fetched.
    MissingPage(RemoteAddr),
    /// The call must run at home, once these channels have fallen back.
    RunAtHome(Vec<ChannelId>),
}

impl DirectChannelHandler {
    pub(crate) fn is_idle(&self, uplink: &Uplink) -> bool {
        uplink.descriptors.channels.is_idle()
            && !uplink.depends_on_channels()
            && self.waiting_threads.is_empty()
    }

    /// Advances the timers of the channels, and returns whether the timeout of a waiting call has expired.
    pub(crate) fn advance_timers(&mut self, channels: &mut Channels, now: Instant) -> bool {
        if self.next_tick.is_none_or(|due| due <= now) {
            self.next_tick = Some(now + TICK_INTERVAL);
            channels.tick(now);
        }
        self.waiting_threads.values().flatten().any(|due| *due <= now)
    }

    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.waiting_threads.values().flatten().copied().chain(self.next_tick).min()
    }

    /// Returns the threads whose calls wait for a channel. The caller must dispatch these again.
    pub(crate) fn take_waiting_threads(&mut self, bodies: &Bodies) -> Vec<HomePid> {
        let waiting = std::mem::take(&mut self.waiting_threads).into_keys();
        waiting.filter(|tid| waits_for_channel(bodies, *tid)).collect()
    }

    /// Tries once to serve a call on the direct channels.
    fn try_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall, progress: &mut Progress) -> Outcome {
        if progress.is_epoll_wait_at_home() {
            return Outcome::AwaitsWarden;
        }
        if !bodies.uplink.descriptors.channels.is_empty()
            && !bodies.uplink.barrier(Barrier::Channel(call.pid))
        {
            return Outcome::AwaitsWarden;
        }
        let Some(process) = bodies.processes.get(&call.pid) else { return Outcome::AwaitsWarden };
        let (view, table) = (BodyMemory::new(process), &mut bodies.uplink.descriptors);
        let usage =
            ChannelUse::classify(table, call.pid, (call.nr, &call.args), call.decoded.effect(), &view);
        let channels = &mut table.channels;
        let outcome = match usage {
            // Home may have executed the call before the last migration.
            usage if call.is_outcome_unknown => Outcome::RunAtHome(usage.channels()),
            ChannelUse::Io(transfer) => transfer.try_serve(channels, &view, &mut call.transferred, progress),
            ChannelUse::EpollCtl(control) => control.try_serve(channels, progress),
            ChannelUse::Poll(poll) => return self.try_poll(bodies, call, &poll, progress),
            ChannelUse::NeedsFallback(channels) => {
                progress.consumed_epoll_events().map_or(Outcome::RunAtHome(channels), Outcome::Done)
            }
        };
        view.missing_page().map_or(outcome, Outcome::MissingPage)
    }
}

impl Handler for DirectChannelHandler {
    /// Serves a call on a direct channel, or prepares the channels for its execution at home and passes it on.
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let (pid, tid) = (call.pid, call.tid);
        let (mut progress, has_waited) = match call.handler_state::<Progress>() {
            Some(progress) => (std::mem::take(progress), true),
            None => (Progress { has_slept: call.is_restarted, ..Progress::default() }, false),
        };
        call.wait_state = CallWait::Dispatching;
        let mut outcome = self.try_call(bodies, call, &mut progress);
        progress.has_slept |= matches!(outcome, Outcome::BlocksUntil(_));
        let is_interruptible = match outcome {
            Outcome::Done(_) => false,
            Outcome::RunAtHome(_) | Outcome::MissingPage(_) => has_waited,
            Outcome::BlocksUntil(_) | Outcome::AwaitsWarden => {
                !progress.is_epoll_wait_at_home() && !progress.has_changed_epoll
            }
        };
        if is_interruptible && bodies.threads.get(&tid).is_some_and(Thread::is_woken_by_signal) {
            outcome = Outcome::Done(interrupted_result(call, progress.has_slept));
        }
        if !matches!(outcome, Outcome::BlocksUntil(_) | Outcome::AwaitsWarden) {
            self.waiting_threads.remove(&tid);
            self.cancel_home_poll(bodies, tid, &mut progress);
        }
        let due = match outcome {
            Outcome::BlocksUntil(due) => due,
            Outcome::AwaitsWarden => None,
            Outcome::MissingPage(page) => return Some(Verdict::FetchPage(page)),
            Outcome::Done(result) => {
                bodies.uplink.descriptors.count_call(call.as_thread_call(), result);
                self.last_listener = bodies.processes.get(&pid).map(|process| Rc::clone(&process.listener));
                return Some(Verdict::Return(result));
            }
            Outcome::RunAtHome(channels) => {
                if has_waited && let Some(deadline) = call_deadline(call) {
                    call.started_at = Instant::now();
                    let left_ns = (deadline - call.started_at).as_nanos();
                    call.remaining_timeout =
                        RemainingTimeout::Nanos(u64::try_from(left_ns).unwrap_or(u64::MAX));
                }
                if let Some(descriptor) = self.call_counter.count_call(call) {
                    bodies.uplink.request(Effect::RequestChannel(descriptor));
                }
                bodies.uplink.hold_until_fallback(tid, channels, usage::is_externally_visible(call.nr));
                call.is_restarted = progress.has_slept;
                return None;
            }
        };
        self.waiting_threads.insert(tid, due);
        call.wait_state = CallWait::HeldByHandler(Box::new(progress));
        Some(Verdict::StayBlocked)
    }

    fn on_reply(&mut self, bodies: &mut Bodies, call: &mut PendingCall, reply: Reply<'_>) -> Option<Verdict> {
        let tid = call.tid;
        if let Some(progress) = call.handler_state() {
            self.on_home_poll_reply(bodies, tid, progress, reply);
            return Some(Verdict::StayBlocked);
        }
        self.must_redispatch(bodies, call, reply.result).then_some(Verdict::Redispatch)
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::MessageFromHome(ToBody::Reopened(channel))
                if let Some(pid) = bodies.pid_of(tid)
                    && bodies.uplink.descriptors.channels.get(*channel).is_some() =>
            {
                for tid in bodies.tids_of(pid) {
                    bodies.uplink.hold_until_fallback(tid, vec![*channel], false);
                }
            }
            FamilyEvent::MessageFromHome(ToBody::ComeHome { .. }) => _ = self.interrupted_tids.remove(&tid),
            // The reply to a query counts only if it reports events.
            FamilyEvent::ReplyArrived if waits_for_channel(bodies, tid) => {}
            FamilyEvent::ReplyArrived
            | FamilyEvent::SignalArrived
            | FamilyEvent::MessageFromHome(ToBody::WriteConfirmed { .. }) => {
                bodies.uplink.descriptors.channels.count_home_message()
            }
            FamilyEvent::ThreadExited => _ = self.poll_caches.remove(&tid),
            _ => {}
        }
    }
}

fn waits_for_channel(bodies: &Bodies, tid: HomePid) -> bool {
    let state = bodies.threads.get(&tid).map(|thread| &thread.state);
    matches!(state, Some(ThreadState::Waiting(_, call)) if call.has_handler_state::<Progress>())
}

/// Returns when the call's timeout expires.
fn call_deadline(call: &PendingCall) -> Option<Instant> {
    let full_timeout = Duration::from_millis(timeout_ms(call.nr.into(), &call.args)?);
    match call.remaining_timeout {
        RemainingTimeout::Nanos(ns) => call.started_at.checked_add(Duration::from_nanos(ns)),
        _ => call.started_at.checked_add(full_timeout),
    }
}

/// Returns the result of a call that a signal handler interrupts.
fn interrupted_result(call: &PendingCall, has_slept: bool) -> i64 {
    match () {
        () if call.transferred > 0 => call.transferred.cast_signed(),
        () if !has_slept => ERESTARTNOINTR,
        () if transfer::direction(call.nr).is_some() => ERESTARTSYS,
        () => ERESTARTNOHAND,
    }
}

/// How often the timers of the direct channels are advanced.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
