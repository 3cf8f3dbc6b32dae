//! Takes a later recovery point: the source's steps of a migration, without a destination, and then its rollback.
//!
//! Home keeps executing calls meanwhile. The driver decides at the reply to `Take` whether the image becomes the point.

use super::{Event, HomeAction, Placement, PlacementPhase, State};
use crate::{HandoffReply, HandoffRequest, Location};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum PointStep {
    RecordingEpoch,
    Connecting,
    Stopping,
    Capturing,
}

impl PointStep {
    pub(super) fn phase(self) -> PlacementPhase {
        match self {
            PointStep::RecordingEpoch => PlacementPhase::RecordingEpoch,
            PointStep::Connecting => PlacementPhase::Copying,
            PointStep::Stopping => PlacementPhase::Stopping,
            PointStep::Capturing => PlacementPhase::Capturing,
        }
    }
}

impl Placement {
    pub(super) fn start_point(&mut self) -> Vec<HomeAction> {
        if self.location == Location::Home {
            return vec![HomeAction::PointFinished];
        }
        self.state = State::TakingPoint(PointStep::RecordingEpoch);
        vec![HomeAction::RecordEpoch(self.issued_epoch_max.next())]
    }

    pub(super) fn on_point_event(&mut self, event: Event, step: PointStep) -> Vec<HomeAction> {
        match (event, self.point_request(step)) {
            (Event::EpochRecorded, None) => {
                self.recorded_epoch_max = self.recorded_epoch_max.max(self.issued_epoch_max.next());
                self.enter_point_step(PointStep::Connecting)
            }
            (Event::EpochNotRecorded | Event::StepTimedOut, None) => {
                self.finish_move(HomeAction::PointFinished)
            }
            (Event::Replied(location, reply), Some(request))
                if location == self.location && request.is_answered_by(reply) =>
            {
                match reply {
                    HandoffReply::Copied(_) => self.enter_point_step(PointStep::Stopping),
                    HandoffReply::Stopped(_) => self.enter_point_step(PointStep::Capturing),
                    _ => vec![self.resume_at(self.location, self.epoch, HomeAction::PointFinished)],
                }
            }
            (Event::StepTimedOut, Some(_)) => {
                vec![self.resume_at(self.location, self.epoch, HomeAction::PointFinished)]
            }
            // Ignore late and duplicate replies.
            _ => Vec::new(),
        }
    }

    fn enter_point_step(&mut self, step: PointStep) -> Vec<HomeAction> {
        self.state = State::TakingPoint(step);
        Vec::from_iter(self.point_request(step).map(|request| HomeAction::Send(self.location, request)))
    }

    /// Returns the request that this step waits for a reply to.
    pub(super) fn point_request(&self, step: PointStep) -> Option<HandoffRequest> {
        match step {
            PointStep::RecordingEpoch => None,
            PointStep::Connecting => Some(HandoffRequest::Copy(self.epoch)),
            PointStep::Stopping => Some(HandoffRequest::Stop(self.epoch)),
            PointStep::Capturing => Some(HandoffRequest::Take(self.epoch)),
        }
    }
}
