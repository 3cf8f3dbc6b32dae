//! Serves calls on [direct channels](crate::ways) on the guest. The body has no descriptor for a channel: its thread
//! waits in the seccomp notification, as it does for a forwarded call.

mod demand;
mod gate;
mod polling;
mod question;
mod recall;
mod transfer;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use migration::process::tracee::Running;
use migration::sys::ptrace::{RESTART_ALWAYS, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER};
use migration::sys::seccomp::Answer;
use migration::travel::image::Rest;
use transport::KeyHash;

pub(super) use self::question::Sight;
use self::question::{Question, Reply};
use self::usage::Usage;
use super::Guest;
use super::effect::Effect;
use super::masks::is_due_a_signal;
use super::memory::View;
use super::state::{Kind, Standing, Waiting};
use crate::syscall::rest::limit_ms;
use crate::ways::protocol::WayId;
use crate::ways::{Probe, Ways};

/// The direct channel state of one family.
#[derive(Debug)]
pub(super) struct Direct {
    ways: Ways,
    demand: demand::Demand,
    /// Threads that wait for a channel, each with an optional time at which to retry regardless.
    waiters: BTreeMap<u32, Option<Instant>>,
    gates: BTreeMap<u32, gate::Gate>,
    /// Threads whose forwarded calls home was asked to interrupt, so that they can continue on a channel.
    pub(super) recalled: BTreeSet<u32>,
    ticked: Instant,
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
    question: Option<Question>,
    reply: Option<Reply>,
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
    Home(Vec<WayId>),
}

impl Direct {
    pub(super) fn new(key: KeyHash) -> Direct {
        Direct {
            ways: Ways::new(key),
            demand: demand::Demand::default(),
            waiters: BTreeMap::new(),
            gates: BTreeMap::new(),
            recalled: BTreeSet::new(),
            ticked: Instant::now(),
            listener: None,
        }
    }

    /// Returns whether there is any channel state that cannot migrate with the family.
    pub(super) fn is_busy(&self) -> bool {
        !(self.ways.is_empty() && self.gates.is_empty() && self.waiters.is_empty())
    }
}

impl Guest {
    /// Returns the family's direct channels. Call [`Guest::poll_channels`] after changing them.
    pub fn ways(&mut self) -> &mut Ways {
        &mut self.direct.ways
    }

    /// Takes the seccomp listener of the thread whose call a channel has just completed. That thread's next call will
    /// arrive there.
    pub fn take_answered(&mut self) -> Option<Rc<OwnedFd>> {
        self.direct.listener.take()
    }

    /// Retries everything that is waiting for a channel. Returns when to call again if nothing else happens.
    pub fn proceed(&mut self, now: Instant) -> Option<Instant> {
        if self.direct.ways.is_at_rest() && !self.direct.is_busy() {
            return None;
        }
        if now >= self.direct.ticked + TICK {
            self.direct.ticked = now;
            self.direct.ways.tick(now);
        }
        let mut is_due = self.direct.waiters.values().flatten().any(|due| *due <= now);
        while self.direct.ways.take_change() | std::mem::take(&mut is_due) {
            std::mem::take(&mut self.direct.waiters).into_keys().for_each(|tid| self.try_again(tid));
            self.recall_calls();
            self.open_gates();
        }
        self.direct.waiters.values().flatten().copied().chain([self.direct.ticked + TICK]).min()
    }

    fn try_again(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.standing, Standing::Lost) {
            Standing::Waiting(task, call @ Waiting { kind: Kind::Direct(_), .. }) => {
                self.route(tid, task, call)
            }
            other => other,
        };
        self.stand(tid, next);
    }

    /// Routes a call that would normally be forwarded: serves it on a direct channel or sends it home.
    pub(super) fn route(&mut self, tid: u32, task: Running, mut call: Waiting) -> Standing {
        let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return Standing::Lost };
        let (mut progress, has_waited) = match std::mem::replace(&mut call.kind, Kind::Gathering(0)) {
            Kind::Direct(progress) => (*progress, true),
            _ => (Progress { has_slept: call.is_again, ..Progress::default() }, false),
        };
        let mut outcome = self.attempt((pid, tid), &mut call, &mut progress);
        progress.has_slept |= matches!(outcome, Outcome::Sleeps(_));
        let may_end = match outcome {
            Outcome::Done(_) => false,
            Outcome::Home(_) | Outcome::Missing(_) => has_waited,
            Outcome::Sleeps(_) | Outcome::Pending => {
                !progress.takes_events() && !progress.has_changed_watches
            }
        };
        if may_end
            && self.threads.get(&tid).is_some_and(|thread| thread.was_woken && is_due_a_signal(thread.outer))
        {
            outcome = Outcome::Done(interrupted(&call, progress.has_slept));
        }
        if !matches!(outcome, Outcome::Sleeps(_) | Outcome::Pending) {
            self.direct.waiters.remove(&tid);
            self.withdraw(tid, &mut progress);
        }
        let due = match outcome {
            Outcome::Sleeps(due) => due,
            Outcome::Pending => None,
            Outcome::Missing(page) => return self.wait_for_page(tid, task, call, page),
            Outcome::Done(result) => {
                self.direct.listener = self.processes.get(&pid).map(|process| Rc::clone(&process.listener));
                return self.answer(tid, task, call.notification, Answer::Return(result));
            }
            Outcome::Home(ways) => {
                if has_waited && let Some(deadline) = deadline(&call) {
                    call.began = Instant::now();
                    call.rest =
                        Rest::Left(u64::try_from((deadline - call.began).as_nanos()).unwrap_or(u64::MAX));
                }
                if self.terms.ways {
                    self.effects.extend(self.direct.demand.count(pid, &call).map(Effect::Wish));
                }
                self.close_gate(tid, ways, usage::tells_others(call.nr));
                return self.forward(tid, task, Waiting { is_again: progress.has_slept, ..call });
            }
        };
        self.direct.waiters.insert(tid, due);
        Standing::Waiting(task, Waiting { kind: Kind::Direct(Box::new(progress)), ..call })
    }

    fn attempt(&mut self, (pid, tid): (u32, u32), call: &mut Waiting, progress: &mut Progress) -> Outcome {
        if progress.takes_events() {
            return Outcome::Pending;
        }
        let Some(process) = self.processes.get(&pid) else { return Outcome::Pending };
        let (view, ways) = (View::of(process), &mut self.direct.ways);
        let outcome = match Usage::of(ways, pid, (call.nr, &call.args), &view) {
            // Home may have executed the call before the last migration.
            usage if call.is_open => Outcome::Home(usage.ways()),
            Usage::Transfer(transfer) => transfer.attempt(ways, &view, &mut call.moved, progress),
            Usage::Control(control) => control.attempt(ways, progress),
            Usage::Poll(poll) => return self.poll(tid, &poll, deadline(call), progress),
            Usage::Other(ways) => progress.taken_events().map_or(Outcome::Home(ways), Outcome::Done),
        };
        view.missing().map_or(outcome, Outcome::Missing)
    }
}

/// Returns when the call's timeout expires.
fn deadline(call: &Waiting) -> Option<Instant> {
    let whole = Duration::from_millis(limit_ms(call.nr.into(), &call.args)?);
    call.began.checked_add(if let Rest::Left(ns) = call.rest { Duration::from_nanos(ns) } else { whole })
}

/// Returns the result of a call that a signal handler interrupts.
fn interrupted(call: &Waiting, has_slept: bool) -> i64 {
    match () {
        () if call.moved > 0 => call.moved.cast_signed(),
        () if !has_slept => RESTART_ALWAYS,
        () if transfer::direction(call.nr).is_some() => RESTART_IF_WANTED,
        () => RESTART_WITHOUT_HANDLER,
    }
}

const TICK: Duration = Duration::from_millis(250);
