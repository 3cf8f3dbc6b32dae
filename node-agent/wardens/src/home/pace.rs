//! The home warden's event loop and its idle timer.

use std::pin::pin;

use ipc_home::deputy::DOZE_AFTER;
use tokio::time::{Instant, sleep_until};

use super::HomeWarden;
use super::events::Event;
use super::guests::GONE;

/// The event channel has closed, so no more events can arrive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Over;

impl HomeWarden {
    /// Handles events until `work` finishes or `check` returns a value. This is the warden's only event loop.
    ///
    /// # Errors
    /// Returns [`InboxClosed`] if the event channel has closed.
    pub(super) async fn meanwhile<T>(
        &mut self,
        work: impl Future<Output = T>,
        mut look: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> Result<T, Over> {
        let mut work = pin!(work);
        loop {
            if let Some(found) = look(self) {
                return Ok(found);
            }
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                event = self.next_event() => self.handle(event.ok_or(Over)?),
            }
        }
    }

    /// Handles events until `check` returns a value. Returns `None` if the deadline passes first.
    ///
    /// # Errors
    /// Returns [`InboxClosed`] if the event channel has closed.
    pub(super) async fn until<T>(
        &mut self,
        deadline: Instant,
        mut look: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> Result<Option<T>, Over> {
        let late = async {
            sleep_until(deadline).await;
            None
        };
        self.meanwhile(late, |home| look(home).map(Some)).await
    }

    /// Handles events until `work` finishes or the current operation is cancelled.
    ///
    /// # Errors
    /// Returns the error of `work`, or an error if the operation was cancelled.
    pub(super) async fn while_wanted<T>(
        &mut self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let is_in_vain = |home: &mut HomeWarden| home.is_in_vain().then(|| Err(GONE.to_owned()));
        self.meanwhile(work, is_in_vain).await.unwrap_or_else(|Over| Err(ENDS.to_owned()))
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
            if self.doze.as_ref().is_none_or(|doze| doze.deadline().into_std() > now + DOZE_AFTER) {
                let idle = self.deputy.as_mut().and_then(|deputy| deputy.idle(now));
                self.doze = idle.map(|due| Box::pin(tokio::time::sleep_until(due.into())));
                // A thread that was interrupted to go idle may have completed its call.
                self.effects();
                if self.waiter.has_missed() {
                    continue;
                }
            }
            let Some(doze) = &mut self.doze else { return self.alert.next(&mut self.inbox).await };
            tokio::select! {
                biased;
                () = doze => self.doze = None,
                event = self.alert.next(&mut self.inbox) => return event,
            }
        }
    }

    /// Collects all pending wait statuses of the family and passes them to the deputy.
    pub(super) fn reap(&mut self) {
        while let Ok(Some((tid, event))) = self.waiter.any() {
            if let Some(deputy) = &mut self.deputy {
                deputy.event(tid, event);
            }
        }
    }
}

/// Error for a wait that was interrupted because the warden is exiting.
pub(super) const ENDS: &str = "the warden is shutting down";
