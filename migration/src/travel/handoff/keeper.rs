//! The guest warden's side of the handoff protocol: a state machine that executes home's requests.

use transport::Epoch;

use super::{Answer, Ask, Digest};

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
    Runs(Epoch),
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
    Asked(Ask),
    /// The driver has completed a request. [`HandoffRequest::Take`] and [`HandoffRequest::Accept`] yield a digest.
    Did(Ask, Option<Digest>),
    /// The driver failed to execute a request.
    CouldNot(Ask),
    /// Home rejects system calls with this epoch because a newer one is current. A home warden signals this with
    /// [`HandoffRequest::Discard`] or by closing its connection.
    Fenced(Epoch),
}

/// An output of the state machine, for the driver to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Start executing this request. [`HandoffRequest::Resume`] cancels any request in progress.
    Do(Ask),
    /// Send this reply to home.
    Say(Answer),
    /// Kill the family on this guest and exit the warden.
    End,
}

/// The handoff state machine of one guest warden.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Keeper {
    state: State,
    /// The request that the driver is executing.
    busy: Option<Ask>,
}

impl Default for Keeper {
    fn default() -> Keeper {
        Keeper { state: State::Empty, busy: None }
    }
}

impl Keeper {
    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Returns the request that the driver is executing.
    #[must_use]
    pub fn busy(&self) -> Option<Ask> {
        self.busy
    }

    /// Returns the epoch of the family's system calls, or `None` if it is not running.
    #[must_use]
    pub fn runs_in(&self) -> Option<Epoch> {
        match self.state {
            State::Runs(epoch) => Some(epoch),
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
        matches!(self.state, State::Runs(_) | State::Stopped(_) | State::Taken(..))
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: Event) -> Vec<Action> {
        match event {
            Event::Asked(ask) => self.asked(ask),
            Event::Did(ask, result) if self.busy == Some(ask) => {
                self.busy = None;
                self.did(ask, result)
            }
            Event::CouldNot(ask) if self.busy == Some(ask) => {
                self.busy = None;
                vec![Action::Say(Answer::Failed(ask))]
            }
            // The result of a request that was cancelled.
            Event::Did(..) | Event::CouldNot(_) => Vec::new(),
            Event::Fenced(epoch) if self.runs_in() == Some(epoch) => self.end(),
            Event::Fenced(_) => Vec::new(),
        }
    }

    fn asked(&mut self, ask: Ask) -> Vec<Action> {
        match (ask, self.state) {
            (Ask::Prepare(_), State::Empty) => self.begin(ask),
            (Ask::Prepare(asked), State::Prepared(epoch)) if asked == epoch => say(Answer::Prepared(epoch)),
            (Ask::Copy(asked), State::Runs(epoch)) if asked == epoch => self.begin(ask),
            (Ask::Stop(asked), State::Runs(epoch)) if asked == epoch => self.begin(ask),
            (Ask::Stop(asked), State::Stopped(epoch) | State::Taken(epoch, _)) if asked == epoch => {
                say(Answer::Stopped(epoch))
            }
            (Ask::Take(asked), State::Stopped(epoch)) if asked == epoch => self.begin(ask),
            (Ask::Take(asked), State::Taken(epoch, digest)) if asked == epoch => {
                say(Answer::Taken(epoch, digest))
            }
            (Ask::Accept(asked, _), State::Prepared(epoch)) if asked == epoch => self.begin(ask),
            (Ask::Accept(asked, _), State::Accepted(epoch, digest)) if asked == epoch => {
                say(Answer::Accepted(epoch, digest))
            }
            (Ask::Start(asked), State::Accepted(epoch, _)) if asked == epoch => self.run(ask, epoch),
            (Ask::Start(asked), State::Runs(epoch)) if asked == epoch => say(Answer::Runs(epoch)),
            // A delayed `Stop` that arrives later is ignored, because its epoch no longer matches.
            (
                Ask::GoOn { former, epoch },
                State::Runs(present) | State::Stopped(present) | State::Taken(present, _),
            ) if former == present => self.run(ask, epoch),
            (Ask::GoOn { epoch, .. }, State::Runs(present)) if epoch == present => say(Answer::Runs(epoch)),
            (Ask::Discard(epoch), state) if state.epoch().is_none_or(|present| present <= epoch) => {
                self.end()
            }
            // The request is late, or belongs to an old epoch.
            _ => Vec::new(),
        }
    }

    fn begin(&mut self, ask: Ask) -> Vec<Action> {
        if self.busy == Some(ask) {
            return Vec::new();
        }
        self.busy = Some(ask);
        vec![Action::Do(ask)]
    }

    fn run(&mut self, ask: Ask, epoch: Epoch) -> Vec<Action> {
        self.busy = None;
        self.state = State::Runs(epoch);
        vec![Action::Do(ask), Action::Say(Answer::Runs(epoch))]
    }

    fn did(&mut self, ask: Ask, result: Option<Digest>) -> Vec<Action> {
        match (ask, result) {
            (Ask::Prepare(epoch), _) => {
                self.state = State::Prepared(epoch);
                say(Answer::Prepared(epoch))
            }
            (Ask::Copy(epoch), _) => say(Answer::Copied(epoch)),
            (Ask::Stop(epoch), _) => {
                self.state = State::Stopped(epoch);
                say(Answer::Stopped(epoch))
            }
            (Ask::Take(epoch), Some(digest)) => {
                self.state = State::Taken(epoch, digest);
                say(Answer::Taken(epoch, digest))
            }
            (Ask::Accept(epoch, expected), Some(digest)) if digest == expected => {
                self.state = State::Accepted(epoch, digest);
                say(Answer::Accepted(epoch, digest))
            }
            // The digest is missing or differs from what was sent, so the family must not run.
            (Ask::Accept(..) | Ask::Take(_), _) => say(Answer::Failed(ask)),
            // These requests take effect as soon as they are issued.
            (Ask::Start(_) | Ask::GoOn { .. } | Ask::Discard(_), _) => Vec::new(),
        }
    }

    fn end(&mut self) -> Vec<Action> {
        if self.state == State::Ended {
            return Vec::new();
        }
        *self = Keeper { state: State::Ended, busy: None };
        vec![Action::End]
    }
}

impl State {
    fn epoch(self) -> Option<Epoch> {
        match self {
            State::Empty | State::Ended => None,
            State::Prepared(epoch)
            | State::Accepted(epoch, _)
            | State::Runs(epoch)
            | State::Stopped(epoch)
            | State::Taken(epoch, _) => Some(epoch),
        }
    }
}

fn say(answer: Answer) -> Vec<Action> {
    vec![Action::Say(answer)]
}

#[cfg(test)]
mod tests;
