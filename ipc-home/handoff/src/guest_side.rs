//! The guest warden's side of the handoff protocol: a state machine that executes home's requests.

use transport::Epoch;

use super::{Digest, HandoffReply, HandoffRequest};

/// The state of the family on this guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// No request has been executed yet.
    Empty,
    /// The guest is ready to receive the family.
    Prepared(Epoch),
    /// The family is fully restored but has not run here yet.
    Accepted(Epoch, Digest),
    /// The family is running, and its system calls carry this epoch.
    Running(Epoch),
    /// The family is frozen.
    Stopped(Epoch),
    /// The family is frozen, and its complete state has been sent.
    Taken(Epoch, Digest),
    /// The family has been discarded here. This state is final.
    Ended,
}

/// An input to the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// A request from home.
    Requested(HandoffRequest),
    /// The driver has completed a request. [`HandoffRequest::Take`] and [`HandoffRequest::Accept`] yield a digest.
    Completed(HandoffRequest, Option<Digest>),
    /// The driver failed to execute a request.
    Failed(HandoffRequest),
    /// Home rejects system calls with this epoch because a newer one is current. A home warden signals this with
    /// [`HandoffRequest::Discard`] or by closing its connection.
    Fenced(Epoch),
}

/// An output of the state machine, for the driver to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Start executing this request. [`HandoffRequest::Resume`] cancels any request in progress.
    Execute(HandoffRequest),
    /// Send this reply to home.
    Reply(HandoffReply),
    /// Kill the family on this guest and exit the warden.
    Terminate,
}

/// The handoff state machine of one guest warden.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GuestHandoff {
    state: State,
    /// The request that the driver is executing.
    in_progress: Option<HandoffRequest>,
}

impl Default for GuestHandoff {
    fn default() -> GuestHandoff {
        GuestHandoff { state: State::Empty, in_progress: None }
    }
}

impl GuestHandoff {
    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the request that the driver is executing.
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
        self.state.epoch()
    }

    /// Returns whether the family is running or has run here.
    #[must_use]
    pub fn has_run(&self) -> bool {
        matches!(self.state, State::Running(_) | State::Stopped(_) | State::Taken(..))
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: Event) -> Vec<Action> {
        match event {
            Event::Requested(request) => self.on_request(request),
            Event::Completed(request, result) if self.in_progress == Some(request) => {
                self.in_progress = None;
                self.on_completed(request, result)
            }
            Event::Failed(request) if self.in_progress == Some(request) => {
                self.in_progress = None;
                vec![Action::Reply(HandoffReply::Failed(request))]
            }
            // The result of a request that was cancelled.
            Event::Completed(..) | Event::Failed(_) => Vec::new(),
            Event::Fenced(epoch) if self.running_epoch() == Some(epoch) => self.terminate(),
            Event::Fenced(_) => Vec::new(),
        }
    }

    fn on_request(&mut self, request: HandoffRequest) -> Vec<Action> {
        match (request, self.state) {
            (HandoffRequest::Prepare(_), State::Empty) => self.start_request(request),
            (HandoffRequest::Prepare(requested), State::Prepared(epoch)) if requested == epoch => {
                reply_with(HandoffReply::Prepared(epoch))
            }
            (HandoffRequest::Copy(requested), State::Running(epoch)) if requested == epoch => {
                self.start_request(request)
            }
            (HandoffRequest::Stop(requested), State::Running(epoch)) if requested == epoch => {
                self.start_request(request)
            }
            (HandoffRequest::Stop(requested), State::Stopped(epoch) | State::Taken(epoch, _))
                if requested == epoch =>
            {
                reply_with(HandoffReply::Stopped(epoch))
            }
            (HandoffRequest::Take(requested), State::Stopped(epoch)) if requested == epoch => {
                self.start_request(request)
            }
            (HandoffRequest::Take(requested), State::Taken(epoch, digest)) if requested == epoch => {
                reply_with(HandoffReply::Taken(epoch, digest))
            }
            (HandoffRequest::Accept(requested, _), State::Prepared(epoch)) if requested == epoch => {
                self.start_request(request)
            }
            (HandoffRequest::Accept(requested, _), State::Accepted(epoch, digest)) if requested == epoch => {
                reply_with(HandoffReply::Accepted(epoch, digest))
            }
            (HandoffRequest::Start(requested), State::Accepted(epoch, _)) if requested == epoch => {
                self.start_running(request, epoch)
            }
            (HandoffRequest::Start(requested), State::Running(epoch)) if requested == epoch => {
                reply_with(HandoffReply::Running(epoch))
            }
            // A delayed `Stop` that arrives later is ignored, because its epoch no longer matches.
            (
                HandoffRequest::Resume { former, epoch },
                State::Running(current) | State::Stopped(current) | State::Taken(current, _),
            ) if former == current => self.start_running(request, epoch),
            (HandoffRequest::Resume { epoch, .. }, State::Running(current)) if epoch == current => {
                reply_with(HandoffReply::Running(epoch))
            }
            (HandoffRequest::Discard(epoch), state)
                if state.epoch().is_none_or(|current| current <= epoch) =>
            {
                self.terminate()
            }
            // The request is late, or belongs to an old epoch.
            _ => Vec::new(),
        }
    }

    fn start_request(&mut self, request: HandoffRequest) -> Vec<Action> {
        if self.in_progress == Some(request) {
            return Vec::new();
        }
        self.in_progress = Some(request);
        vec![Action::Execute(request)]
    }

    fn start_running(&mut self, request: HandoffRequest, epoch: Epoch) -> Vec<Action> {
        self.in_progress = None;
        self.state = State::Running(epoch);
        vec![Action::Execute(request), Action::Reply(HandoffReply::Running(epoch))]
    }

    fn on_completed(&mut self, request: HandoffRequest, result: Option<Digest>) -> Vec<Action> {
        match (request, result) {
            (HandoffRequest::Prepare(epoch), _) => {
                self.state = State::Prepared(epoch);
                reply_with(HandoffReply::Prepared(epoch))
            }
            (HandoffRequest::Copy(epoch), _) => reply_with(HandoffReply::Copied(epoch)),
            (HandoffRequest::Stop(epoch), _) => {
                self.state = State::Stopped(epoch);
                reply_with(HandoffReply::Stopped(epoch))
            }
            (HandoffRequest::Take(epoch), Some(digest)) => {
                self.state = State::Taken(epoch, digest);
                reply_with(HandoffReply::Taken(epoch, digest))
            }
            (HandoffRequest::Accept(epoch, expected), Some(digest)) if digest == expected => {
                self.state = State::Accepted(epoch, digest);
                reply_with(HandoffReply::Accepted(epoch, digest))
            }
            // The digest is missing or differs from what was sent, so the family must not run.
            (HandoffRequest::Accept(..) | HandoffRequest::Take(_), _) => {
                reply_with(HandoffReply::Failed(request))
            }
            // These requests take effect as soon as they are issued.
            (HandoffRequest::Start(_) | HandoffRequest::Resume { .. } | HandoffRequest::Discard(_), _) => {
                Vec::new()
            }
        }
    }

    fn terminate(&mut self) -> Vec<Action> {
        if self.state == State::Ended {
            return Vec::new();
        }
        *self = GuestHandoff { state: State::Ended, in_progress: None };
        vec![Action::Terminate]
    }
}

impl State {
    fn epoch(self) -> Option<Epoch> {
        match self {
            State::Empty | State::Ended => None,
            State::Prepared(epoch)
            | State::Accepted(epoch, _)
            | State::Running(epoch)
            | State::Stopped(epoch)
            | State::Taken(epoch, _) => Some(epoch),
        }
    }
}

fn reply_with(reply: HandoffReply) -> Vec<Action> {
    vec![Action::Reply(reply)]
}

#[cfg(test)]
mod tests;
