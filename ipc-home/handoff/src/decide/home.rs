//! The home warden's state machine, which decides where its family runs and which guest wardens are still active.
//!
//! ```text
//! MigrationRequested ──▶ RecordEpoch, Send … Send ──▶ Migrated, or NotMigrated and the family stays where it was
//! MigrationRequested ──▶ MigrationRefused   (guest wardens that are no longer needed are dismissed first)
//! GuestGone ───────────▶ nothing, or a rollback, or FamilyLost if the body was there
//! ```
//! The steps of a migration are those of [`Placement`]. The last request sent awaits its reply. If an event supersedes
//! it, [`HomeMachine::awaits_reply`] returns false and the driver abandons it.

use std::collections::BTreeSet;

use transport::Epoch;

use crate::placement::{self, CallVerdict, HomeAction, Placement};
use crate::{HandoffReply, HandoffRequest, Incarnation, Location};

/// An input to the home warden's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HomeEvent {
    /// This guest warden is now active, and the family may migrate to it.
    GuestJoined(Incarnation),
    /// A migration to this location was requested.
    MigrationRequested(Location),
    /// A new recovery point is due. This is ignored unless the family is settled.
    PointRequested,
    /// The epoch of [`HomeAction::RecordEpoch`] has been written to disk.
    EpochRecorded,
    /// The epoch of [`HomeAction::RecordEpoch`] could not be written to disk.
    EpochNotRecorded,
    /// A location replied. Steps that home performs itself reply as [`Location::Home`].
    Replied(Location, HandoffReply),
    /// A location failed to carry out this request, or did not reply in time.
    RequestFailed(Location, HandoffRequest),
    /// A guest warden has exited, and its bodies died with it.
    GuestGone(Incarnation),
    /// Home has restored a lost family from its recovery point, since which it has had no effect. It does not run yet.
    PointRestored,
}

/// The state machine of one home warden.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HomeMachine {
    placement: Placement,
    /// The active guest wardens, whose messages are accepted.
    active_guests: BTreeSet<Incarnation>,
}

impl HomeMachine {
    /// Creates the state for a family that is at home. `recorded` is the last epoch recorded on disk, or 0 if there is
    /// none.
    #[must_use]
    pub fn new(recorded: Epoch) -> HomeMachine {
        HomeMachine { placement: Placement::at_home(recorded), active_guests: BTreeSet::new() }
    }

    /// Returns the family's placement.
    #[must_use]
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Returns whether this guest warden is active, so that its messages are accepted.
    #[must_use]
    pub fn is_active(&self, guest: Incarnation) -> bool {
        self.active_guests.contains(&guest)
    }

    /// Returns whether home still waits for `location` to reply to `request`. If not, the request has been superseded.
    #[must_use]
    pub fn awaits_reply(&self, location: Location, request: HandoffRequest) -> bool {
        self.placement.pending_request() == Some((location, request))
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: HomeEvent) -> Vec<HomeAction> {
        let event = match event {
            HomeEvent::GuestJoined(guest) => {
                self.active_guests.insert(guest);
                return Vec::new();
            }
            HomeEvent::MigrationRequested(to) => return self.start_move(to),
            HomeEvent::GuestGone(guest) if !self.active_guests.remove(&guest) => return Vec::new(),
            HomeEvent::GuestGone(guest) => placement::Event::LocationGone(Location::Guest(guest)),
            HomeEvent::PointRequested => placement::Event::PointRequested,
            HomeEvent::PointRestored => placement::Event::PointRestored,
            HomeEvent::EpochRecorded => placement::Event::EpochRecorded,
            HomeEvent::EpochNotRecorded => placement::Event::EpochNotRecorded,
            HomeEvent::Replied(Location::Guest(guest), _) if !self.is_active(guest) => return Vec::new(),
            HomeEvent::Replied(location, reply) => placement::Event::Replied(location, reply),
            HomeEvent::RequestFailed(location, request) => match request {
                // The request may or may not have arrived, and there is no alternative step, so treat it as a timeout.
                HandoffRequest::Start(_) | HandoffRequest::Resume { .. }
                    if self.awaits_reply(location, request) =>
                {
                    placement::Event::StepTimedOut
                }
                HandoffRequest::Start(_) | HandoffRequest::Resume { .. } => return Vec::new(),
                // The process at home could not become a deputy, so it cannot execute its body's calls.
                HandoffRequest::Discard(_) => placement::Event::LocationGone(self.placement.location()),
                _ => placement::Event::Replied(location, HandoffReply::Failed(request)),
            },
        };
        let actions = self.placement.step(event);
        self.translate_actions(actions)
    }

    /// Decides how to handle a call from a body. The returned actions must be performed before the call is executed.
    pub fn on_call(&mut self, guest: Incarnation, epoch: Epoch) -> (CallVerdict, Vec<HomeAction>) {
        if !self.is_active(guest) {
            return (CallVerdict::RejectStale, Vec::new());
        }
        let (verdict, actions) = self.placement.on_call(Location::Guest(guest), epoch);
        (verdict, self.translate_actions(actions))
    }

    fn start_move(&mut self, to: Location) -> Vec<HomeAction> {
        let actions = self.placement.step(placement::Event::MigrationRequested(to));
        let refused = |action| match action {
            HomeAction::NotMigrated(reason) => HomeAction::MigrationRefused(reason),
            other => other,
        };
        self.translate_actions(actions).into_iter().map(refused).collect()
    }

    /// Replaces the placement's `Discard` requests to guests by the dismissal of those that are no longer needed. That
    /// comes first, because it needs no reply and they may hold resources that are needed elsewhere.
    fn translate_actions(&mut self, actions: Vec<HomeAction>) -> Vec<HomeAction> {
        if actions.is_empty() {
            return Vec::new();
        }
        let mut translated = self.dismiss_unused_guests();
        let is_discard_at_guest =
            |action: &_| matches!(action, HomeAction::Send(Location::Guest(_), HandoffRequest::Discard(_)));
        translated.extend(actions.into_iter().filter(|action| !is_discard_at_guest(action)));
        translated
    }

    /// Dismisses every guest warden that is not the current location, the destination or a rollback source. The
    /// dismissal uses the highest epoch issued, so it covers anything they hold.
    fn dismiss_unused_guests(&mut self) -> Vec<HomeAction> {
        let placement = &self.placement;
        let needed = [Some(placement.location()), Some(placement.body_location()), placement.destination()];
        let is_unneeded = |guest: &Incarnation| !needed.contains(&Some(Location::Guest(*guest)));
        let unneeded = self.active_guests.extract_if(.., is_unneeded);
        unneeded.map(|guest| HomeAction::DismissGuest(guest, placement.issued_epoch_max())).collect()
    }
}

#[cfg(test)]
mod tests;
