//! The steps of a migration and their rollback.

use transport::Epoch;

use super::{Action, Event, Move, Placement, Reason, State, Step};
use crate::{HandoffReply, HandoffRequest, Location};

impl Placement {
    pub(super) fn start_move(&mut self, to: Location) -> Vec<Action> {
        if to == self.location {
            return vec![Action::NotMoved(Reason::AlreadyThere)];
        }
        let next = self.highest_issued.next();
        self.state = State::Moving(Move { to, next, step: Step::Recording });
        // Reserve one epoch for the migration and one for a rollback.
        vec![Action::Record(next.next())]
    }

    pub(super) fn moving(&mut self, event: Event, moving: Move) -> Vec<Action> {
        let Move { to, next, step } = moving;
        let (from, current_epoch) = (self.location, self.epoch);
        match (step, event) {
            (Step::Recording, Event::Recorded) => {
                self.recorded = next.next();
                self.highest_issued = next;
                self.enter_step(moving, Step::Preparing)
            }
            (Step::Recording, Event::NotRecorded) => self.settle(Action::NotMoved(Reason::NotRecorded)),
            (Step::Preparing, Event::Replied(location, HandoffReply::Prepared(epoch)))
                if (location, epoch) == (to, next) =>
            {
                self.enter_step(moving, Step::Copying)
            }
            (Step::Copying, Event::Replied(location, HandoffReply::Copied(epoch)))
                if (location, epoch) == (from, current_epoch) =>
            {
                self.enter_step(moving, Step::Stopping)
            }
            (Step::Stopping, Event::Replied(location, HandoffReply::Stopped(epoch)))
                if (location, epoch) == (from, current_epoch) =>
            {
                self.enter_step(moving, Step::Taking)
            }
            (Step::Taking, Event::Replied(location, HandoffReply::Taken(epoch, digest)))
                if (location, epoch) == (from, current_epoch) =>
            {
                self.enter_step(moving, Step::Accepting(digest))
            }
            (Step::Accepting(expected), Event::Replied(location, HandoffReply::Accepted(epoch, digest)))
                if (location, epoch, digest) == (to, next, expected) =>
            {
                // This is the commit point.
                (self.location, self.epoch) = (to, next);
                self.enter_step(moving, Step::Starting { from: Some(from), former: current_epoch })
            }
            (Step::Starting { from, former }, Event::Replied(location, HandoffReply::Running(epoch)))
                if (location, epoch) == (to, next) =>
            {
                let mut actions = self.settle(Action::Moved);
                // Discard the old copy before anything else is done for the family at home.
                actions.splice(0..0, from.map(|from| Action::Send(from, HandoffRequest::Discard(former))));
                actions
            }
            (_, Event::Replied(location, HandoffReply::Failed(request)))
                if self.step_request(moving) == Some((location, request)) =>
            {
                self.undo(moving, Reason::Failed(location, request))
            }
            (_, Event::TimedOut) => {
                let reason = self
                    .step_request(moving)
                    .map_or(Reason::NotRecorded, |(_, request)| Reason::TimedOut(request));
                self.undo(moving, reason)
            }
            // Ignore late and duplicate replies.
            _ => Vec::new(),
        }
    }

    pub(super) fn on_location_gone(&mut self, location: Location, state: State) -> Vec<Action> {
        match state {
            State::Moving(moving) => match moving.step {
                Step::Starting { from, former } if from == Some(location) => {
                    // The source is gone, so the migration can no longer be rolled back.
                    self.state =
                        State::Moving(Move { step: Step::Starting { from: None, former }, ..moving });
                    Vec::new()
                }
                Step::Starting { from: None, .. } if location == self.location => {
                    self.mark_lost(Reason::LocationGone(location))
                }
                Step::Starting { .. } if location == self.location => {
                    self.undo(moving, Reason::LocationGone(location))
                }
                _ if location == self.location => {
                    let mut actions = self.mark_lost(Reason::LocationGone(location));
                    actions.push(Action::Send(moving.to, HandoffRequest::Discard(moving.next)));
                    actions
                }
                _ if location == moving.to => self.undo(moving, Reason::LocationGone(location)),
                _ => Vec::new(),
            },
            State::Settled | State::Resuming { .. } if location == self.location => {
                self.mark_lost(Reason::LocationGone(location))
            }
            State::Settled | State::Resuming { .. } | State::Lost => Vec::new(),
        }
    }

    fn enter_step(&mut self, moving: Move, step: Step) -> Vec<Action> {
        let moving = Move { step, ..moving };
        self.state = State::Moving(moving);
        self.step_request(moving)
            .map(|(location, request)| Action::Send(location, request))
            .into_iter()
            .collect()
    }

    /// Returns the request that this step waits for a reply to, and its recipient.
    pub(super) fn step_request(&self, Move { to, next, step }: Move) -> Option<(Location, HandoffRequest)> {
        Some(match step {
            Step::Recording => return None,
            Step::Preparing => (to, HandoffRequest::Prepare(next)),
            Step::Copying => (self.location, HandoffRequest::Copy(self.epoch)),
            Step::Stopping => (self.location, HandoffRequest::Stop(self.epoch)),
            Step::Taking => (self.location, HandoffRequest::Take(self.epoch)),
            Step::Accepting(digest) => (to, HandoffRequest::Accept(next, digest)),
            Step::Starting { .. } => (to, HandoffRequest::Start(next)),
        })
    }

    /// Rolls back a migration. The family resumes at its source, in a new epoch if the source has received any request.
    fn undo(&mut self, moving: Move, reason: Reason) -> Vec<Action> {
        let Move { to, next, step } = moving;
        let discard_destination = Action::Send(to, HandoffRequest::Discard(next));
        match step {
            Step::Recording => self.settle(Action::NotMoved(reason)),
            Step::Preparing => {
                let mut actions = self.settle(Action::NotMoved(reason));
                actions.push(discard_destination);
                actions
            }
            // Without a resume request, a source that is copying would keep copying.
            Step::Copying | Step::Stopping | Step::Taking | Step::Accepting(_) => {
                let (location, former) = (self.location, self.epoch);
                self.resume(location, former, reason, discard_destination)
            }
            // No call of the new epoch has been executed, because the first one would have completed this step.
            Step::Starting { from: Some(from), former } => {
                self.resume(from, former, reason, discard_destination)
            }
            // Rollback is impossible, so repeat the start request until the family runs or the destination is gone.
            Step::Starting { from: None, .. } => vec![Action::Send(to, HandoffRequest::Start(next))],
        }
    }

    fn resume(
        &mut self,
        location: Location,
        former: Epoch,
        reason: Reason,
        discard_destination: Action,
    ) -> Vec<Action> {
        let epoch: Epoch = self.highest_issued.next();
        assert!(epoch <= self.recorded, "epoch {epoch} is not recorded: {self:?}");
        self.highest_issued = epoch;
        (self.location, self.epoch) = (location, epoch);
        self.state = State::Resuming { former, reason };
        vec![Action::Send(location, HandoffRequest::Resume { former, epoch }), discard_destination]
    }
}
