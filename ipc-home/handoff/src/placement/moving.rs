//! The steps of a migration and their rollback.

use transport::Epoch;

use super::{Event, HomeAction, Move, Placement, Reason, State, Step};
use crate::{HandoffReply, HandoffRequest, Location};

impl Placement {
    pub(super) fn start_move(&mut self, to: Location) -> Vec<HomeAction> {
        if to == self.location {
            return vec![HomeAction::NotMigrated(Reason::AlreadyThere)];
        }
        let new_epoch = self.issued_epoch_max.next();
        self.state = State::Migrating(Move { to, new_epoch, step: Step::RecordingEpoch });
        // Reserve one epoch for the migration and one for a rollback.
        vec![HomeAction::RecordEpoch(new_epoch.next())]
    }

    /// Handles an event during a migration.
    pub(super) fn on_move_event(&mut self, event: Event, moving: Move) -> Vec<HomeAction> {
        match (event, self.step_request(moving)) {
            (Event::EpochRecorded, _) if moving.step == Step::RecordingEpoch => {
                self.recorded_epoch_max = moving.new_epoch.next();
                self.issued_epoch_max = moving.new_epoch;
                self.enter_step(moving, Step::Preparing)
            }
            (Event::EpochNotRecorded | Event::StepTimedOut, _) if moving.step == Step::RecordingEpoch => {
                self.roll_back(moving, Reason::EpochNotRecorded)
            }
            (Event::Replied(location, reply), Some((recipient, request)))
                if location == recipient && request.is_answered_by(reply) =>
            {
                self.on_step_reply(moving, location, reply)
            }
            (Event::StepTimedOut, Some((_, request))) => self.roll_back(moving, Reason::TimedOut(request)),
            // Ignore late and duplicate replies.
            _ => Vec::new(),
        }
    }

    /// Handles the reply that the current step of a migration waits for.
    fn on_step_reply(&mut self, moving: Move, location: Location, reply: HandoffReply) -> Vec<HomeAction> {
        match (moving.step, reply) {
            (_, HandoffReply::Failed(request)) => self.roll_back(moving, Reason::Failed(location, request)),
            (Step::Preparing, _) => self.enter_step(moving, Step::Copying),
            (Step::Copying, _) => self.enter_step(moving, Step::Stopping),
            (Step::Stopping, _) => self.enter_step(moving, Step::Capturing),
            (Step::Capturing, HandoffReply::Taken(_, digest)) => {
                self.enter_step(moving, Step::Restoring(digest))
            }
            (Step::Restoring(_), _) => {
                let starting = Step::Starting { from: Some(self.location), former: self.epoch };
                // This is the commit point.
                (self.location, self.epoch) = (moving.to, moving.new_epoch);
                self.enter_step(moving, starting)
            }
            (Step::Starting { from, former }, _) => {
                let mut actions = self.finish_move(HomeAction::Migrated);
                // Discard the old copy before anything else is done for the family at home.
                actions
                    .splice(0..0, from.map(|from| HomeAction::Send(from, HandoffRequest::Discard(former))));
                actions
            }
            (Step::RecordingEpoch | Step::Capturing, _) => Vec::new(),
        }
    }

    /// Handles the exit of a location's warden, unless the family is lost already.
    pub(super) fn on_location_gone(&mut self, location: Location) -> Vec<HomeAction> {
        let (reason, is_current) = (Reason::LocationGone(location), location == self.location);
        let State::Migrating(moving) = self.state else {
            return if is_current { self.mark_lost(reason) } else { Vec::new() };
        };
        match moving.step {
            Step::Starting { from, former } if from == Some(location) => {
                // The source is gone, so the migration can no longer be rolled back.
                self.state = State::Migrating(Move { step: Step::Starting { from: None, former }, ..moving });
                Vec::new()
            }
            Step::Starting { from: None, .. } if is_current => self.mark_lost(reason),
            _ if location == moving.to => self.roll_back(moving, reason),
            _ if is_current => {
                let mut actions = self.mark_lost(reason);
                actions.push(HomeAction::Send(moving.to, HandoffRequest::Discard(moving.new_epoch)));
                actions
            }
            _ => Vec::new(),
        }
    }

    /// Advances a migration to this step, and sends the step's request.
    fn enter_step(&mut self, moving: Move, step: Step) -> Vec<HomeAction> {
        let moving = Move { step, ..moving };
        self.state = State::Migrating(moving);
        Vec::from_iter(
            self.step_request(moving).map(|(location, request)| HomeAction::Send(location, request)),
        )
    }

    /// Returns the request that this step waits for a reply to, and its recipient.
    pub(super) fn step_request(
        &self,
        Move { to, new_epoch, step }: Move,
    ) -> Option<(Location, HandoffRequest)> {
        Some(match step {
            Step::RecordingEpoch => return None,
            Step::Preparing => (to, HandoffRequest::Prepare(new_epoch)),
            Step::Copying => (self.location, HandoffRequest::Copy(self.epoch)),
            Step::Stopping => (self.location, HandoffRequest::Stop(self.epoch)),
            Step::Capturing => (self.location, HandoffRequest::Take(self.epoch)),
            Step::Restoring(digest) => (to, HandoffRequest::Accept(new_epoch, digest)),
            Step::Starting { .. } => (to, HandoffRequest::Start(new_epoch)),
        })
    }

    /// Rolls back a migration. The family resumes at its source, in a new epoch if the source has received any request.
    fn roll_back(&mut self, moving: Move, reason: Reason) -> Vec<HomeAction> {
        let Move { to, new_epoch, step } = moving;
        let discard_destination = HomeAction::Send(to, HandoffRequest::Discard(new_epoch));
        let (location, former) = match step {
            Step::RecordingEpoch => return self.finish_move(HomeAction::NotMigrated(reason)),
            Step::Preparing => {
                self.state = State::Settled;
                return vec![HomeAction::NotMigrated(reason), discard_destination];
            }
            // Without a resume request, a source that is copying would keep copying.
            Step::Copying | Step::Stopping | Step::Capturing | Step::Restoring(_) => {
                (self.location, self.epoch)
            }
            // No call of the new epoch has been executed, because the first one would have completed this step.
            Step::Starting { from: Some(from), former } => (from, former),
            // Rollback is impossible, so repeat the start request until the family runs or the destination is gone.
            Step::Starting { from: None, .. } => {
                return vec![HomeAction::Send(to, HandoffRequest::Start(new_epoch))];
            }
        };
        vec![self.resume_at(location, former, HomeAction::NotMigrated(reason)), discard_destination]
    }

    /// Grants a new epoch to the location that has the family in epoch `former`, and returns the request to resume.
    pub(super) fn resume_at(&mut self, location: Location, former: Epoch, outcome: HomeAction) -> HomeAction {
        let epoch = self.issued_epoch_max.next();
        assert!(epoch <= self.recorded_epoch_max, "epoch {epoch} is not reserved on disk: {self:?}");
        self.issued_epoch_max = epoch;
        (self.location, self.epoch) = (location, epoch);
        self.state = State::Resuming { former, outcome };
        HomeAction::Send(location, HandoffRequest::Resume { former, epoch })
    }
}
