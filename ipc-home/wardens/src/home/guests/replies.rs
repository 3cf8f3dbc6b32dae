//! Queues the replies of guest wardens, and waits for them.

use std::collections::VecDeque;
use std::time::Duration;

use handoff::{HandoffRequest, Incarnation};
use tokio::time::Instant;

use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::messages::{PROGRAMS_IN_FLIGHT_MAX, ToHome};
use crate::{failpoints, freezing};

/// The replies of guest wardens that no migration step has consumed yet, each with its sender.
#[derive(Default)]
pub(in crate::home) struct ReplyQueue(VecDeque<(Incarnation, ToHome)>);

impl ReplyQueue {
    /// Queues a reply if home may be waiting for it.
    pub(crate) fn push(&mut self, incarnation: Incarnation, reply: ToHome, is_awaited: bool) {
        let name = reply.name();
        failpoints::trigger_if_set("home", name);
        if matches!(reply, ToHome::Taken { .. }) {
            // Keep only the latest image. Each can be 64 MiB, and older ones are obsolete.
            self.0.retain(|(guest, queued)| *guest != incarnation || !matches!(queued, ToHome::Taken { .. }));
        }
        if self.0.iter().filter(|(guest, _)| *guest == incarnation).count() >= QUEUED_REPLIES_MAX {
            tracing::warn!(
                ?incarnation,
                name,
                "a guest warden sent too many unsolicited replies; dropping this one"
            );
        } else if is_awaited {
            self.0.push_back((incarnation, reply));
        }
    }

    /// Removes the first reply of this guest warden that `matcher` accepts.
    pub(crate) fn take_matching<T>(
        &mut self,
        sender: Incarnation,
        matcher: impl Fn(&ToHome) -> Option<T>,
    ) -> Option<T> {
        let mut replies = self.0.iter().enumerate().filter(|(_, (guest, _))| *guest == sender);
        let (index, found) = replies.find_map(|(index, (_, message))| Some((index, matcher(message)?)))?;
        self.0.remove(index);
        Some(found)
    }

    fn has_matching<T>(&self, sender: Incarnation, matcher: impl Fn(&ToHome) -> Option<T>) -> bool {
        self.0.iter().any(|(guest, message)| *guest == sender && matcher(message).is_some())
    }

    /// Drops this guest warden's replies to migration steps, but not those about new programs.
    pub(crate) fn drop_step_replies(&mut self, incarnation: Incarnation) {
        self.0.retain(|(guest, message)| *guest != incarnation || message.handoff_reply().is_none());
    }

    pub(super) fn drop_all_from(&mut self, incarnation: Incarnation) {
        self.0.retain(|(guest, _)| *guest != incarnation);
    }
}

impl HomeWarden {
    /// Waits for a guest warden's reply to a request, handling other events in the meantime.
    pub(crate) async fn wait_for_reply(
        &mut self,
        incarnation: Incarnation,
        request: HandoffRequest,
    ) -> Result<ToHome, MoveError> {
        let is_copy = matches!(request, HandoffRequest::Copy(_));
        let limit = if is_copy { PRECOPY_TIMEOUT } else { self.step_timeout() };
        let match_reply = |message: &ToHome| match message {
            _ if !request.is_answered_by(message.handoff_reply()?) => None,
            ToHome::Failed { reason, .. } => Some(Err(MoveError::GuestFailed(reason.clone()))),
            _ => Some(Ok(message.clone())),
        };
        self.wait_for_message(incarnation, limit, match_reply).await
    }

    /// Returns the timeout for one migration step, which grows with the size of the family.
    pub(crate) fn step_timeout(&self) -> Duration {
        let (processes, threads) = match (&self.family.deputy, &self.current_move) {
            (Some(deputy), _) => (deputy.pids().count(), deputy.threads.count()),
            (None, Some(moving)) => (moving.image.processes.len(), moving.image.threads().count()),
            (None, None) => (0, 0),
        };
        STEP_TIMEOUT + freezing::extra_time(processes, threads)
    }

    /// Returns a value that changes while memory is transferred to or from this guest.
    fn transfer_progress(&self, incarnation: Incarnation) -> (u64, Option<u64>) {
        let bytes = self.transfers.progress.snapshot().bytes;
        (bytes, self.guests.get(incarnation).map(|guest| guest.progress_report_count))
    }

    /// Returns whether the current operation is cancelled or this guest warden will not reply any more.
    fn is_wait_futile(&self, incarnation: Incarnation) -> bool {
        self.is_cancelled() || !self.handoff_state.is_active_guest(incarnation)
    }

    /// Waits for a matching message from a guest warden. The timeout restarts whenever memory is transferred, up to
    /// [`PRECOPY_TIMEOUT`].
    pub(crate) async fn wait_for_message<T>(
        &mut self,
        incarnation: Incarnation,
        limit: Duration,
        matcher: impl Fn(&ToHome) -> Option<Result<T, MoveError>>,
    ) -> Result<T, MoveError> {
        let began = Instant::now();
        let (mut deadline, mut progress) = (began + limit, self.transfer_progress(incarnation));
        loop {
            let check = |home: &mut HomeWarden| {
                if let Some(result) = home.guests.replies.take_matching(incarnation, &matcher) {
                    return Some(WaitOutcome::Reply(result));
                }
                if home.is_wait_futile(incarnation) {
                    return Some(WaitOutcome::Reply(Err(MoveError::GuestGone)));
                }
                // A guest that was asked to stop first waits for the programs that its family is starting, so send
                // those.
                home.execs.has_waiting().then_some(WaitOutcome::NewProgramPending)
            };
            let next_poll = deadline.min(Instant::now() + PROGRESS_POLL_INTERVAL);
            match self.run_until_deadline(next_poll, check).await {
                Some(WaitOutcome::Reply(reply)) => return reply,
                Some(WaitOutcome::NewProgramPending) => {
                    let is_wait_over = |home: &HomeWarden| {
                        home.guests.replies.has_matching(incarnation, &matcher)
                            || home.is_wait_futile(incarnation)
                    };
                    self.send_new_programs(is_wait_over).await;
                }
                None if self.transfer_progress(incarnation) != progress => {
                    progress = self.transfer_progress(incarnation);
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
}

/// The event that ends a wait for a guest warden's reply.
enum WaitOutcome<T> {
    Reply(Result<T, MoveError>),
    /// A process of the family has called `execve`, and its new program must be sent to the guest before the wait
    /// continues.
    NewProgramPending,
}

/// Maximum number of queued replies per guest warden. Home waits for at most one step and the new programs in flight.
const QUEUED_REPLIES_MAX: usize = 16 + PROGRAMS_IN_FLIGHT_MAX;

/// Interval between checks for memory transfer progress.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for one step of a guest warden with a small family, while no memory is being transferred.
pub(in crate::home) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for all pre-copy rounds. The family keeps running, so this only ends transfers that would never finish.
pub(in crate::home) const PRECOPY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
