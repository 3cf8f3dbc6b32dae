//! Carries out the effects that the bodies produce, reaps their wait statuses, and reports both to home.

use std::time::{Duration, Instant};

use bytes::Bytes;
use ipc_home::guest::Effect;
use migration::sys::wait;
use migration::travel::pages::Run;

use super::{GuestWarden, Stage};
use crate::handoff::ToHome;
use crate::memory::Fetch;

impl GuestWarden {
    pub(super) fn effects(&mut self) {
        self.tend_ways();
        let Stage::Living(family) = &mut self.stage else { return };
        family.guest.drop_clean_pages();
        family.guest.serve_held_faults();
        let mut effects = Vec::new();
        while let Some(effect) = family.guest.take() {
            effects.push(effect);
        }
        for effect in effects {
            match effect {
                Effect::Attach { pid, tid } => self.attach(pid, tid),
                Effect::Send { tid, message, tail } => self.tell(tid, message, tail),
                Effect::Listen { listener, .. } => self.listen(listener),
                Effect::Serve { pid, reports } => self.serve_faults(pid, &reports),
                Effect::Fetch { pid, start, pages } => {
                    if let Some(fetches) = &self.fetches {
                        fetches.send(Fetch { pid, pages: Run { start, pages } }, Bytes::new());
                    }
                }
                Effect::ComeHome { what } => {
                    self.control.send(ToHome::ComeHome { what: what.into() }, Bytes::new());
                }
                Effect::Wish(descriptor) => self.control.send(ToHome::Wish(descriptor), Bytes::new()),
                Effect::Silent { tid } => self.hang_up(tid),
                Effect::Gone { .. } => {}
            }
        }
    }

    /// Reports refused calls to home, rate-limited. Returns the time until the next report if one is pending.
    pub(super) fn tell_refused(&mut self) -> Option<Duration> {
        let Stage::Living(family) = &self.stage else { return None };
        let sum = family.guest.refused().values().sum();
        if sum == self.refused_told.0 {
            return None;
        }
        let rest = REFUSED_PAUSE.saturating_sub(self.refused_told.1.elapsed());
        if self.refused_told.0 > 0 && !rest.is_zero() {
            return Some(rest);
        }
        self.refused_told = (sum, Instant::now());
        let counts = family.guest.refused().iter().map(|(name, count)| ((*name).to_owned(), *count));
        self.control.send(ToHome::Refused(counts.collect()), Bytes::new());
        None
    }

    pub(super) fn reap(&mut self) {
        let waiter_has_none = |error| tracing::error!(%error, "waitpid failed for the family's processes");
        loop {
            match self.waiter.any() {
                Ok(Some((outer, event))) => {
                    if event == wait::Event::Killed(libc::SIGKILL) {
                        self.tell_memory_kills();
                    }
                    if let Some(guest) = self.guest() {
                        guest.event(outer, event);
                    }
                }
                Ok(None) => return,
                Err(error) => return waiter_has_none(error),
            }
        }
    }

    /// Reports new OOM kills, so that home learns the cause before it learns of the exit.
    fn tell_memory_kills(&mut self) {
        let kills = self.groups.memory_kills();
        if kills > self.memory_kills {
            self.control.send(ToHome::OutOfMemory, Bytes::new());
        }
        self.memory_kills = kills;
    }
}

/// Minimum interval between reports of refused calls.
const REFUSED_PAUSE: Duration = Duration::from_millis(500);
