//! The guest warden's side of the handoff protocol: a state machine that executes home's requests.

use transport::Epoch;

use crate::decide::{ExitReason, GuestAction};
use crate::{HandoffReply, HandoffRequest, StateDigest};

/// The state of the family on this guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum State {
    /// The guest has not executed any migration request from home yet.
    #[default]
    Empty,
    /// The guest is ready to receive the family.
    Prepared(Epoch),
    /// The family is fully restored but has not run here yet.
    Restored(Epoch, StateDigest),
    /// The family is running, and its system calls carry this epoch.
    Running(Epoch),
    /// The family is frozen.
    Stopped(Epoch),
    /// The family is frozen, and its complete state has been sent.
    Captured(Epoch, StateDigest),
    /// The family has been discarded here. This state is final.
    Discarded,
}

/// The state machine with which one guest warden executes home's migration requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct GuestHandoff {
    state: State,
    /// The request from home that the guest warden is executing.
    in_progress: Option<HandoffRequest>,
}

impl GuestHandoff {
    /// Returns how far the family has got in the handoff protocol on this guest.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the request from home that the guest warden is executing.
    #[must_use]
    pub fn in_progress(&self) -> Option<HandoffRequest> {
        self.in_progress
    }

    /// Returns the epoch of the family's system calls, or `None` if it is not running.
    #[must_use]
    pub fn running_epoch(&self) -> Option<Epoch> {
        match self.state {
            State::Running(epoch) => Some(epoch),
            _ => None,
        }
    }

    /// Returns the epoch of the family on this guest, or `None` before it is prepared and after it is discarded.
    #[must_use]
    pub fn epoch(&self) -> Option<Epoch> {
        match self.state {
            State::Empty | State::Discarded => None,
            State::Prepared(epoch) | State::Running(epoch) | State::Stopped(epoch) => Some(epoch),
            State::Restored(epoch, _) | State::Captured(epoch, _) => Some(epoch),
        }
    }

    /// Returns whether the family is running or has run here.
    #[must_use]
    pub fn has_run(&self) -> bool {
        matches!(self.state, State::Running(_) | State::Stopped(_) | State::Captured(..))
    }

    /// Executes a request from home, or repeats the reply if the request has been executed already.
    pub(crate) fn on_request(&mut self, request: HandoffRequest) -> Vec<GuestAction> {
        let current = self.epoch();
        match (request, self.state) {
            (HandoffRequest::Prepare(_), State::Empty) => self.start_request(request),
            // A delayed `Stop` that arrives later is ignored, because its epoch no longer matches.
            (HandoffRequest::Resume { former, epoch }, _) if self.has_run() && current == Some(former) => {
                self.start_running(request, epoch)
            }
            (HandoffRequest::Discard(epoch), _) if current.is_none_or(|current| current <= epoch) => {
                self.terminate()
            }
            // The request belongs to another epoch.
            _ if current != Some(request.epoch()) => Vec::new(),
            (HandoffRequest::Accept(..), State::Prepared(_))
            | (HandoffRequest::Copy(_) | HandoffRequest::Stop(_), State::Running(_))
            | (HandoffRequest::Take(_), State::Stopped(_)) => self.start_request(request),
            (HandoffRequest::Start(epoch), State::Restored(..)) => self.start_running(request, epoch),
            (HandoffRequest::Prepare(epoch), State::Prepared(_)) => reply_with(HandoffReply::Prepared(epoch)),
            (HandoffRequest::Stop(epoch), State::Stopped(_) | State::Captured(..)) => {
                reply_with(HandoffReply::Stopped(epoch))
            }
            (HandoffRequest::Take(_), State::Captured(epoch, digest)) => {
                reply_with(HandoffReply::Taken(epoch, digest))
            }
            (HandoffRequest::Accept(..), State::Restored(epoch, digest)) => {
                reply_with(HandoffReply::Accepted(epoch, digest))
            }
            (HandoffRequest::Start(_) | HandoffRequest::Resume { .. }, State::Running(epoch)) => {
                reply_with(HandoffReply::Running(epoch))
            }
            // The request is late.
            _ => Vec::new(),
        }
    }

    /// Reports to home that the request in progress has failed.
    pub(crate) fn on_failed(&mut self, request: HandoffRequest) -> Vec<GuestAction> {
        self.in_progress = None;
        reply_with(HandoffReply::Failed(request))
    }

    fn start_request(&mut self, request: HandoffRequest) -> Vec<GuestAction> {
        if self.in_progress == Some(request) {
            return Vec::new();
        }
        self.in_progress = Some(request);
        vec![GuestAction::Execute(request)]
    }

    fn start_running(&mut self, request: HandoffRequest, epoch: Epoch) -> Vec<GuestAction> {
        self.in_progress = None;
        self.state = State::Running(epoch);
        vec![GuestAction::Execute(request), GuestAction::Reply(HandoffReply::Running(epoch))]
    }

    /// Records that the request in progress has completed, and replies to home.
    pub(crate) fn on_completed(
        &mut self,
        request: HandoffRequest,
        digest: Option<StateDigest>,
    ) -> Vec<GuestAction> {
        self.in_progress = None;
        self.state = match (request, digest) {
            (HandoffRequest::Prepare(epoch), _) => State::Prepared(epoch),
            (HandoffRequest::Copy(_), _) => self.state,
            (HandoffRequest::Stop(epoch), _) => State::Stopped(epoch),
            (HandoffRequest::Take(epoch), Some(digest)) => State::Captured(epoch, digest),
            (HandoffRequest::Accept(epoch, expected), Some(digest)) if digest == expected => {
                State::Restored(epoch, digest)
            }
            // The digest is missing or differs from what was sent, so the family must not run.
            (HandoffRequest::Accept(..) | HandoffRequest::Take(_), _) => {
                return reply_with(HandoffReply::Failed(request));
            }
            // These requests take effect as soon as they are issued.
            (HandoffRequest::Start(_) | HandoffRequest::Resume { .. } | HandoffRequest::Discard(_), _) => {
                return Vec::new();
            }
        };
        request.success_reply(digest).map_or_else(Vec::new, reply_with)
    }

    /// Discards the family on this guest and has the warden exit.
    pub(crate) fn terminate(&mut self) -> Vec<GuestAction> {
        if self.state == State::Discarded {
            return Vec::new();
        }
        *self = GuestHandoff { state: State::Discarded, in_progress: None };
        vec![GuestAction::Exit(ExitReason::DiscardedByHome)]
    }
}

fn reply_with(reply: HandoffReply) -> Vec<GuestAction> {
    vec![GuestAction::Reply(reply)]
}

#[cfg(test)]
mod tests;
