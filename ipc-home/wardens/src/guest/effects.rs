//! Carries out the effects that the bodies produce, reaps their wait statuses, and reports both to home.

use std::time::{Duration, Instant};

use bytes::Bytes;
use ipc_home::guest::Effect;
use machine::sys::wait;
use migration::travel::pages::PageRun;

use super::{GuestWarden, Stage};
use crate::memory::FetchRequest;
use crate::messages::ToHome;

impl GuestWarden {
    pub(super) fn apply_effects(&mut self) {
        self.drive_channels();
        let Stage::Active(family) = &mut self.stage else { return };
        family.guest.drop_clean_pages();
        family.guest.serve_held_faults();
        let mut effects = Vec::new();
        while let Some(effect) = family.guest.next_effect() {
            effects.push(effect);
        }
        for effect in effects {
            match effect {
                Effect::Attach { pid, tid } => self.attach(pid, tid),
                Effect::Send { tid, message, tail } => self.send_to_home(tid, message, tail),
                Effect::Listen { listener, .. } => self.listen(listener),
                Effect::Serve { pid, uffd_events } => self.serve_faults(pid, &uffd_events),
                Effect::Fetch { pid, start, pages } => {
                    if let Some(fetches) = &self.fetches {
                        fetches.send(FetchRequest { pid, pages: PageRun { start, pages } }, Bytes::new());
                    }
                }
                Effect::ComeHome { reason } => {
                    self.control.send(ToHome::ComeHome { what: reason.into() }, Bytes::new());
                }
                Effect::RequestChannel(descriptor) => {
                    self.control.send(ToHome::RequestChannel(descriptor), Bytes::new())
                }
                Effect::ThreadExited { tid } => self.close_stream(tid),
                Effect::ProcessExited { .. } => {}
            }
        }
    }

    /// Reports refused calls to home, rate-limited. Returns the time until the next report if one is pending.
    pub(super) fn report_refused_calls(&mut self) -> Option<Duration> {
        let Stage::Active(family) = &self.stage else { return None };
        let sum = family.guest.refused().values().sum();
        if sum == self.refused_reported.0 {
            return None;
        }
        let remaining = REFUSED_REPORT_INTERVAL.saturating_sub(self.refused_reported.1.elapsed());
        if self.refused_reported.0 > 0 && !remaining.is_zero() {
            return Some(remaining);
        }
        self.refused_reported = (sum, Instant::now());
        let counts = family.guest.refused().iter().map(|(name, count)| ((*name).to_owned(), *count));
        self.control.send(ToHome::Refused(counts.collect()), Bytes::new());
        None
    }

    pub(super) fn reap(&mut self) {
        let log_wait_error = |error| tracing::error!(%error, "waitpid failed for the family's processes");
        loop {
            match self.waiter.poll_any() {
                Ok(Some((host_pid, event))) => {
                    if event == wait::Event::Killed(libc::SIGKILL) {
                        self.report_oom_kills();
                    }
                    if let Some(guest) = self.guest() {
                        guest.wait_event(host_pid, event);
                    }
                }
                Ok(None) => return,
                Err(error) => return log_wait_error(error),
            }
        }
    }

    /// Reports new OOM kills, so that home learns the cause before it learns of the exit.
    fn report_oom_kills(&mut self) {
        let kills = self.groups.oom_kills();
        if kills > self.oom_kills {
            self.control.send(ToHome::OutOfMemory, Bytes::new());
        }
        self.oom_kills = kills;
    }
}

/// Minimum interval between reports of refused calls.
const REFUSED_REPORT_INTERVAL: Duration = Duration::from_millis(500);
