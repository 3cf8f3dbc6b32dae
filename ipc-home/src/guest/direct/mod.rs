//! Serves calls on [direct channels](crate::ways) on the guest. The body has no descriptor for a channel: its thread
//! waits in the seccomp notification, as it does for a forwarded call.

mod demand;
mod gate;
mod home_query;
mod polling;
mod recall;
mod transfer;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use machine::sys::ptrace::{RESTART_ALWAYS, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER};
use machine::sys::seccomp::NotificationReply;
use migration::process::tracee::Running;
use migration::travel::image::RemainingTimeout;
use transport::KeyHash;

pub(super) use self::home_query::PollCache;
use self::home_query::{HomeQuery, QueryReply};
use self::usage::ChannelUse;
use super::Guest;
use super::effect::Effect;
use super::masks::has_deliverable_signal;
use super::memory::MemoryView;
use super::state::{PendingCall, PendingKind, ThreadState};
use crate::channels::protocol::ChannelId;
use crate::channels::{Channels, Probe};
use crate::syscall::rest::timeout_ms;

/// The direct channel state of one family.
#[derive(Debug)]
pub(super) struct DirectState {
    channels: Channels,
    demand: demand::Demand,
    /// Threads that wait for a channel, each with an optional time at which to retry regardless.
    waiters: BTreeMap<u32, Option<Instant>>,
    gates: BTreeMap<u32, gate::Gate>,
    /// Threads whose forwarded calls home was asked to interrupt, so that they can continue on a channel.
    pub(super) recalled: BTreeSet<u32>,
    last_tick: Instant,
    /// Seccomp listener of the thread whose call was last completed on a channel.
    listener: Option<Rc<OwnedFd>>,
}

/// The progress of a call that is waiting on the guest.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The call would have blocked in the kernel too, so a signal interrupts it.
    has_slept: bool,
    /// Probes that confirm delivery of everything the family had written when the call started.
    barrier: Option<Vec<Probe>>,
    /// Probes that fetch the current free space of channels that appeared full.
    probes: Option<Vec<Probe>>,
    /// The call has changed the epoll watches of a stalled channel. It completes when home has recorded the change, or
    /// runs at home if the change came too late.
    has_changed_watches: bool,
    query: Option<HomeQuery>,
    reply: Option<QueryReply>,
}

/// The result of one attempt to serve a call.
enum Outcome {
    Done(i64),
    /// The call blocks waiting for the peer program, at most until this time.
    Sleeps(Option<Instant>),
    /// The call waits for a reply from a warden.
    Pending,
    /// The call waits for this page to be fetched.
    Missing(u64),
    /// The call must run at home, once these channels have fallen back.
    Home(Vec<ChannelId>),
}

impl DirectState {
    pub(super) fn new(key: KeyHash) -> DirectState {
        DirectState {
            channels: Channels::new(key),
            demand: demand::Demand::default(),
            waiters: BTreeMap::new(),
            gates: BTreeMap::new(),
            recalled: BTreeSet::new(),
            last_tick: Instant::now(),
            listener: None,
        }
    }

    /// Returns whether there is any channel state that cannot migrate with the family.
    pub(super) fn is_busy(&self) -> bool {
        !(self.channels.is_empty() && self.gates.is_empty() && self.waiters.is_empty())
    }
}

impl Guest {
    /// Returns the family's direct channels. Call [`Guest::poll_channels`] after changing them.
    pub fn channels(&mut self) -> &mut Channels {
        &mut self.direct.channels
    }

    /// Takes the seccomp listener of the thread whose call a channel has just completed. That thread's next call will
    /// arrive there.
    pub fn take_last_listener(&mut self) -> Option<Rc<OwnedFd>> {
        self.direct.listener.take()
    }

    /// Retries everything that is waiting for a channel. Returns when to call again if nothing else happens.
    pub fn poll_channels(&mut self, now: Instant) -> Option<Instant> {
        if self.direct.channels.is_idle() && !self.direct.is_busy() {
            return None;
        }
        if now >= self.direct.last_tick + TICK_INTERVAL {
            self.direct.last_tick = now;
            self.direct.channels.tick(now);
        }
        let mut is_due = self.direct.waiters.values().flatten().any(|due| *due <= now);
        while self.direct.channels.take_change() | std::mem::take(&mut is_due) {
            std::mem::take(&mut self.direct.waiters).into_keys().for_each(|tid| self.retry_direct_call(tid));
            self.recall_calls();
            self.open_gates();
        }
        self.direct.waiters.values().flatten().copied().chain([self.direct.last_tick + TICK_INTERVAL]).min()
    }

    fn retry_direct_call(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.state, ThreadState::Lost) {
            ThreadState::Waiting(task, call @ PendingCall { kind: PendingKind::Direct(_), .. }) => {
                self.route(tid, task, call)
            }
            other => other,
        };
        self.set_state(tid, next);
    }

    /// Routes a call that would normally be forwarded: serves it on a direct channel or sends it home.
    pub(super) fn route(&mut self, tid: u32, task: Running, mut call: PendingCall) -> ThreadState {
        let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return ThreadState::Lost };
        let (mut progress, has_waited) = match std::mem::replace(&mut call.kind, PendingKind::Gathering(0)) {
            PendingKind::Direct(progress) => (*progress, true),
            _ => (Progress { has_slept: call.is_restarted, ..Progress::default() }, false),
        };
        let mut outcome = self.attempt((pid, tid), &mut call, &mut progress);
        progress.has_slept |= matches!(outcome, Outcome::Sleeps(_));
        let is_interruptible = match outcome {
            Outcome::Done(_) => false,
            Outcome::Home(_) | Outcome::Missing(_) => has_waited,
            Outcome::Sleeps(_) | Outcome::Pending => {
                !progress.is_consuming_events() && !progress.has_changed_watches
            }
        };
        if is_interruptible
            && self
                .threads
                .get(&tid)
                .is_some_and(|thread| thread.was_woken && has_deliverable_signal(thread.outer_tid))
        {
            outcome = Outcome::Done(interrupted_result(&call, progress.has_slept));
        }
        if !matches!(outcome, Outcome::Sleeps(_) | Outcome::Pending) {
            self.direct.waiters.remove(&tid);
            self.cancel_query(tid, &mut progress);
        }
        let due = match outcome {
            Outcome::Sleeps(due) => due,
            Outcome::Pending => None,
            Outcome::Missing(page) => return self.wait_for_page(tid, task, call, page),
            Outcome::Done(result) => {
                self.direct.listener = self.processes.get(&pid).map(|process| Rc::clone(&process.listener));
                return self.reply(tid, task, call.notification, NotificationReply::Return(result));
            }
            Outcome::Home(channels) => {
                if has_waited && let Some(deadline) = deadline(&call) {
                    call.started_at = Instant::now();
                    call.remaining_timeout = RemainingTimeout::Left(
                        u64::try_from((deadline - call.started_at).as_nanos()).unwrap_or(u64::MAX),
                    );
                }
                self.effects.extend(self.direct.demand.count(pid, &call).map(Effect::RequestChannel));
                self.close_gate(tid, channels, usage::is_visible_to_others(call.nr));
                return self.forward(tid, task, PendingCall { is_restarted: progress.has_slept, ..call });
            }
        };
        self.direct.waiters.insert(tid, due);
        ThreadState::Waiting(task, PendingCall { kind: PendingKind::Direct(Box::new(progress)), ..call })
    }

    fn attempt(
        &mut self,
        (pid, tid): (u32, u32),
        call: &mut PendingCall,
        progress: &mut Progress,
    ) -> Outcome {
        if progress.is_consuming_events() {
            return Outcome::Pending;
        }
        let Some(process) = self.processes.get(&pid) else { return Outcome::Pending };
        let (view, channels) = (MemoryView::new(process), &mut self.direct.channels);
        let outcome = match ChannelUse::classify(channels, pid, (call.nr, &call.args), &view) {
            // Home may have executed the call before the last migration.
            usage if call.is_unresolved => Outcome::Home(usage.channels()),
            ChannelUse::Transfer(transfer) => {
                transfer.attempt(channels, &view, &mut call.transferred, progress)
            }
            ChannelUse::Control(control) => control.attempt(channels, progress),
            ChannelUse::Poll(poll) => return self.poll(tid, &poll, deadline(call), progress),
            ChannelUse::Other(channels) => {
                progress.consumed_events().map_or(Outcome::Home(channels), Outcome::Done)
            }
        };
        view.missing_page().map_or(outcome, Outcome::Missing)
    }
}

/// Returns when the call's timeout expires.
fn deadline(call: &PendingCall) -> Option<Instant> {
    let full_timeout = Duration::from_millis(timeout_ms(call.nr.into(), &call.args)?);
    call.started_at.checked_add(if let RemainingTimeout::Left(ns) = call.remaining_timeout {
        Duration::from_nanos(ns)
    } else {
        full_timeout
    })
}

/// Returns the result of a call that a signal handler interrupts.
fn interrupted_result(call: &PendingCall, has_slept: bool) -> i64 {
    match () {
        () if call.transferred > 0 => call.transferred.cast_signed(),
        () if !has_slept => RESTART_ALWAYS,
        () if transfer::direction(call.nr).is_some() => RESTART_IF_WANTED,
        () => RESTART_WITHOUT_HANDLER,
    }
}

const TICK_INTERVAL: Duration = Duration::from_millis(250);
