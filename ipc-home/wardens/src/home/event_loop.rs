//! The home warden's event loop and its idle timer.

use std::pin::pin;

use ipc_home::deputy::IDLE_AFTER;
use tokio::time::{Instant, sleep_until};

use super::HomeWarden;
use super::events::Event;
use super::guests::GUEST_GONE;

/// The event channel has closed, so no more events can arrive.
#[derive(Clone, Copy, Debug)]
pub(super) struct InboxClosed;

impl HomeWarden {
    /// Handles events until `work` finishes or `check` returns a value. This is the warden's only event loop.
    ///
    /// # Errors
    /// Returns [`InboxClosed`] if the event channel has closed.
    pub(super) async fn run_until<T>(
        &mut self,
        work: impl Future<Output = T>,
        mut check: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> Result<T, InboxClosed> {
        let mut work = pin!(work);
        loop {
            if let Some(found) = check(self) {
                return Ok(found);
            }
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                event = self.next_event() => self.handle(event.ok_or(InboxClosed)?),
            }
        }
    }

    /// Handles events until `check` returns a value. Returns `None` if the deadline passes first.
    ///
    /// # Errors
    /// Returns [`InboxClosed`] if the event channel has closed.
    pub(super) async fn run_until_deadline<T>(
        &mut self,
        deadline: Instant,
        mut check: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> Result<Option<T>, InboxClosed> {
        let timeout = async {
            sleep_until(deadline).await;
            None
        };
        self.run_until(timeout, |home| check(home).map(Some)).await
    }

    /// Handles events until `work` finishes or the current operation is cancelled.
    ///
    /// # Errors
    /// Returns the error of `work`, or an error if the operation was cancelled.
    pub(super) async fn run_unless_cancelled<T>(
        &mut self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let check_cancelled = |home: &mut HomeWarden| home.is_cancelled().then(|| Err(GUEST_GONE.to_owned()));
        self.run_until(work, check_cancelled)
            .await
            .unwrap_or_else(|InboxClosed| Err(SHUTTING_DOWN.to_owned()))
    }

    /// Returns the next event. While waiting, it puts shadow threads without work into the idle state.
    pub(super) async fn next_event(&mut self) -> Option<Event> {
        loop {
            if self.waiter.has_missed() {
                return Some(Event::Children);
            }
            // Reuse the timer instead of creating one per event, because a new earliest timer wakes the runtime. If the
            // thread that it was set for is busy again when it fires, the next timer is set then. A timer that is too
            // far away is replaced, so that a newly parked thread does not wait for it.
            let now = std::time::Instant::now();
            if self
                .idle_timer
                .as_ref()
                .is_none_or(|idle_timer| idle_timer.deadline().into_std() > now + IDLE_AFTER)
            {
                let idle = self.deputy.as_mut().and_then(|deputy| deputy.run_timers(now));
                self.idle_timer = idle.map(|due| Box::pin(tokio::time::sleep_until(due.into())));
                // A thread that was interrupted to go idle may have completed its call.
                self.apply_effects();
                if self.waiter.has_missed() {
                    continue;
                }
            }
            let Some(idle_timer) = &mut self.idle_timer else {
                return self.spinner.next(&mut self.inbox).await;
            };
            tokio::select! {
                biased;
                () = idle_timer => self.idle_timer = None,
                event = self.spinner.next(&mut self.inbox) => return event,
            }
        }
    }

    /// Collects all pending wait statuses of the family and passes them to the deputy.
    pub(super) fn reap(&mut self) {
        while let Ok(Some((tid, event))) = self.waiter.poll_any() {
            if let Some(deputy) = &mut self.deputy {
                deputy.wait_event(tid, event);
            }
        }
    }
}

/// Error for a wait that was interrupted because the warden is exiting.
pub(super) const SHUTTING_DOWN: &str = "the warden is shutting down";
