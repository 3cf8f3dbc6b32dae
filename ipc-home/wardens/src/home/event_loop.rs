//! The home warden's event loop, its idle timer, and the waits that are built on it.

use std::pin::{Pin, pin};
use std::time::Duration;

use handoff::{HandoffRequest, Incarnation};
use ipc_home::deputy::PARKED_TO_IDLE_DELAY;
use machine::spin::AdaptiveSpin;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};

use super::guests::replies::PRECOPY_TIMEOUT;
use super::{Event, HomeWarden, MoveError, MoveResult};
use crate::bulk::{PendingReply, await_reply};
use crate::messages::ToHome;

pub(super) type EventSender = mpsc::UnboundedSender<Event>;

/// The sources of the warden's events.
pub(super) struct Inbox {
    pub(super) sender: EventSender,
    receiver: mpsc::UnboundedReceiver<Event>,
    /// An event that was received too early. It comes before all others.
    held_back: Option<Event>,
    /// Timer for the next check for idle shadow threads.
    shadow_idle_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the last event led to a message to a body, so that the next one probably comes from the guest.
    pub(super) has_replied: bool,
    /// Spinning helps or hinders depending on whether the warden waits for the guest or for a shadow thread.
    spin_for_guest: AdaptiveSpin,
    spin_for_shadow: AdaptiveSpin,
}

impl Inbox {
    pub(super) fn new() -> Inbox {
        let (sender, receiver) = mpsc::unbounded_channel();
        Inbox {
            sender,
            receiver,
            held_back: None,
            shadow_idle_timer: None,
            has_replied: false,
            spin_for_guest: AdaptiveSpin::default(),
            spin_for_shadow: AdaptiveSpin::for_local_thread(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held_back.is_none() && self.receiver.is_empty()
    }

    /// Returns the next event if it arrives before the deadline and `is_wanted` accepts it. Any other stays the next.
    pub(super) async fn next_if(
        &mut self,
        deadline: Instant,
        is_wanted: fn(&Event) -> bool,
    ) -> Option<Event> {
        if self.held_back.is_none() && Instant::now() < deadline {
            self.held_back = timeout_at(deadline, self.receiver.recv()).await.ok().flatten();
        }
        self.held_back.take_if(|event| is_wanted(event))
    }
}

impl HomeWarden {
    /// Handles events until `work` finishes or `check` returns a value. This is the warden's only event loop.
    pub(super) async fn run_until<T>(
        &mut self,
        work: impl Future<Output = T>,
        mut check: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> T {
        let mut work = pin!(work);
        loop {
            if let Some(found) = check(self) {
                return found;
            }
            tokio::select! {
                biased;
                done = &mut work => return done,
                // The inbox owns a sender, so its channel never closes.
                Some(event) = self.next_event() => self.handle(event),
            }
        }
    }

    /// Handles events until `check` returns a value. Returns `None` if the deadline passes first.
    pub(super) async fn run_until_deadline<T>(
        &mut self,
        deadline: Instant,
        mut check: impl FnMut(&mut HomeWarden) -> Option<T>,
    ) -> Option<T> {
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
        work: impl Future<Output = MoveResult<T>>,
    ) -> MoveResult<T> {
        self.run_until(work, |home| {
            home.current_move.is_cancelled(&home.handoff).then(|| Err(MoveError::GuestGone))
        })
        .await
    }

    /// Waits for a reply from the memory transfer thread, handling other events in the meantime.
    pub(super) async fn wait_for_transfer<T>(&mut self, reply: PendingReply<T>) -> MoveResult<T> {
        self.run_unless_cancelled(async { await_reply(reply).await.map_err(MoveError::from) }).await
    }

    /// Waits for a guest warden's reply to a request, handling other events in the meantime.
    pub(super) async fn wait_for_reply(
        &mut self,
        guest: Incarnation,
        request: HandoffRequest,
    ) -> MoveResult<ToHome> {
        let is_copy = matches!(request, HandoffRequest::Copy(_));
        let limit = if is_copy { PRECOPY_TIMEOUT } else { self.current_move.step_timeout(&self.family) };
        let match_reply = |message: &ToHome| match message {
            _ if !request.is_answered_by(message.handoff_reply()?) => None,
            ToHome::Failed { reason, .. } => Some(Err(MoveError::GuestFailed(reason.clone()))),
            _ => Some(Ok(message.clone())),
        };
        self.wait_for_message(guest, limit, match_reply).await
    }

    /// Waits for a matching message from a guest warden. The timeout restarts whenever memory is transferred, up to
    /// [`PRECOPY_TIMEOUT`].
    pub(super) async fn wait_for_message<T>(
        &mut self,
        guest: Incarnation,
        limit: Duration,
        matcher: impl Fn(&ToHome) -> Option<MoveResult<T>>,
    ) -> MoveResult<T> {
        let is_futile = |home: &HomeWarden| {
            home.current_move.is_cancelled(&home.handoff) || !home.handoff.is_active_guest(guest)
        };
        let is_over =
            |home: &HomeWarden| home.guests.replies.has_matching(guest, &matcher) || is_futile(home);
        let read_progress = |home: &HomeWarden| {
            let report_count = home.guests.get(guest).map(|guest| guest.progress_report_count);
            (home.transfers.progress().snapshot().bytes, report_count)
        };
        let check = |home: &mut HomeWarden| {
            let reply = home.guests.replies.take_matching(guest, &matcher);
            let outcome = reply.or_else(|| is_futile(home).then(|| Err(MoveError::GuestGone)));
            (outcome.is_some() || home.execs.has_waiting()).then_some(outcome)
        };
        let began = Instant::now();
        let (mut deadline, mut progress) = (began + limit, read_progress(self));
        loop {
            let next_poll = deadline.min(Instant::now() + PROGRESS_POLL_INTERVAL);
            match self.run_until_deadline(next_poll, check).await {
                Some(Some(outcome)) => return outcome,
                // A guest that was asked to stop first waits for the programs that its family is starting.
                Some(None) => self.send_new_programs(is_over).await,
                None if read_progress(self) != progress => {
                    progress = read_progress(self);
                    deadline = (Instant::now() + limit).min(began + PRECOPY_TIMEOUT);
                    if began.elapsed() >= PRECOPY_TIMEOUT {
                        return Err(MoveError::CopyTimeout);
                    }
                }
                None if Instant::now() < deadline => {}
                None => {
                    let states = self.family.deputy.as_ref().map(|deputy| deputy.threads.describe());
                    tracing::warn!(?states, "timed out waiting for the guest warden");
                    return Err(MoveError::NoAnswer(limit));
                }
            }
        }
    }

    /// Returns the next event. While waiting, it puts shadow threads without work into the idle state.
    async fn next_event(&mut self) -> Option<Event> {
        if let Some(event) = self.inbox.held_back.take() {
            return Some(event);
        }
        loop {
            if self.family.waiter.may_have_missed_events() {
                return Some(Event::WaitStatusReady);
            }
            // Reuse the timer instead of creating one per event, because a new earliest timer wakes the runtime. If the
            // thread that it was set for is busy again when it fires, the next timer is set then. A timer that is too
            // far away is replaced, so that a newly parked thread does not wait for it.
            let now = std::time::Instant::now();
            let idle_timer = self.inbox.shadow_idle_timer.as_ref();
            if idle_timer.is_none_or(|timer| timer.deadline().into_std() > now + PARKED_TO_IDLE_DELAY) {
                let idle = self.family.deputy.as_mut().and_then(|deputy| deputy.run_timers(now));
                self.inbox.shadow_idle_timer = idle.map(|due| Box::pin(sleep_until(due.into())));
                // A thread that was interrupted to go idle may have completed its call.
                self.apply_deputy_effects();
                if self.family.waiter.may_have_missed_events() {
                    continue;
                }
            }
            let inbox = &mut self.inbox;
            let spin = if inbox.has_replied { &mut inbox.spin_for_guest } else { &mut inbox.spin_for_shadow };
            let Some(idle_timer) = &mut inbox.shadow_idle_timer else {
                return spin.next_event(&mut inbox.receiver).await;
            };
            tokio::select! {
                biased;
                () = idle_timer => inbox.shadow_idle_timer = None,
                event = spin.next_event(&mut inbox.receiver) => return event,
            }
        }
    }
}

/// Interval between checks for memory transfer progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unwanted_event_is_kept_and_not_overtaken() {
        let (mut inbox, deadline) = (Inbox::new(), Instant::now() + Duration::from_secs(60));
        let is_wanted = |event: &Event| matches!(event, Event::FileLeaseBreak);
        for event in [Event::FileLeaseBreak, Event::SharedMemoryOpen, Event::FileLeaseBreak] {
            assert!(inbox.sender.send(event).is_ok());
        }
        assert!(inbox.next_if(deadline, is_wanted).await.is_some());
        assert!(inbox.next_if(deadline, is_wanted).await.is_none());
        assert!(inbox.next_if(deadline, is_wanted).await.is_none());
        assert!(matches!(inbox.next_if(deadline, |_| true).await, Some(Event::SharedMemoryOpen)));
        assert!(inbox.next_if(Instant::now(), is_wanted).await.is_none(), "the deadline has passed");
        assert!(!inbox.is_empty());
    }
}
