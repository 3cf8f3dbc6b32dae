//! The home warden's state machine, which decides where its family runs and which guest wardens are still active.
//!
//! ```text
//! MoveRequested ──▶ Record, Send … Send ──▶ Moved, or NotMoved and the family stays where it was
//! MoveRequested ──▶ Refused                 (guest wardens that are no longer needed are dismissed first)
//! Gone ───────────▶ nothing, or a rollback, or Lost if the body was there
//! ```
//! The steps of a migration are those of [`Residence`]. The last request sent awaits its reply. If an event supersedes
//! it, [`Home::awaits`] returns false and the driver abandons it.

use std::collections::BTreeSet;

use ipc_home::residence::{self, Reason, Residence, Verdict};
use migration::travel::handoff::{Answer, Ask, Incarnation, Seat};
use transport::Epoch;

/// An input to the home warden's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HomeEvent {
    /// This guest warden is now active, and the family may migrate to it.
    Joined(Incarnation),
    /// A migration to this location was requested.
    Ordered(Seat),
    /// The requested epoch record has been written to disk.
    Recorded,
    /// The epoch record could not be written.
    NotRecorded,
    /// A location replied. Steps that home performs itself reply as [`Seat::Home`].
    Heard(Seat, Answer),
    /// A location failed to carry out this request, or did not reply in time.
    Failed(Seat, Ask),
    /// A guest warden has exited, and its bodies died with it.
    Gone(Incarnation),
}

/// An action for the home warden to perform. Actions are performed in the order returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HomeAction {
    /// Record on disk that all epochs up to this one may be in use.
    Record(Epoch),
    /// Send a request to a location. Every request except [`Ask::Discard`] gets a reply.
    Tell(Seat, Ask),
    /// Deactivate this guest warden, and have it discard any bodies of this epoch or an earlier one.
    Dismiss(Incarnation, Epoch),
    /// Reject the latest migration request. A migration that is already in progress is not affected.
    Refused(Reason),
    /// The migration succeeded.
    Moved,
    /// The migration failed, and the family continues at its source.
    NotMoved(Reason),
    /// The body is lost, so every process of the family must exit.
    Lost(Reason),
}

/// The state machine of one home warden.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Home {
    residence: Residence,
    /// The active guest wardens, whose messages are accepted.
    guests: BTreeSet<Incarnation>,
}

impl Home {
    /// Creates the state for a family that is at home. `recorded` is the last epoch recorded on disk, or 0 if there is
    /// none.
    #[must_use]
    pub fn new(recorded: Epoch) -> Home {
        Home { residence: Residence::at_home(recorded), guests: BTreeSet::new() }
    }

    /// Returns the family's placement.
    #[must_use]
    pub fn residence(&self) -> &Residence {
        &self.residence
    }

    /// Returns whether this guest warden is active, so that its messages are accepted.
    #[must_use]
    pub fn hears(&self, guest: Incarnation) -> bool {
        self.guests.contains(&guest)
    }

    /// Returns whether this request still awaits its reply. If not, it has been superseded.
    #[must_use]
    pub fn awaits(&self, seat: Seat, ask: Ask) -> bool {
        self.residence.asked() == Some((seat, ask))
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: HomeEvent) -> Vec<HomeAction> {
        let event = match event {
            HomeEvent::Joined(guest) => {
                self.guests.insert(guest);
                return Vec::new();
            }
            HomeEvent::Ordered(to) => return self.order(to),
            HomeEvent::Gone(guest) if !self.guests.remove(&guest) => return Vec::new(),
            HomeEvent::Gone(guest) => residence::Event::Gone(Seat::Guest(guest)),
            HomeEvent::Recorded => residence::Event::Recorded,
            HomeEvent::NotRecorded => residence::Event::NotRecorded,
            HomeEvent::Heard(Seat::Guest(guest), _) if !self.hears(guest) => return Vec::new(),
            HomeEvent::Heard(seat, answer) => residence::Event::Heard(seat, answer),
            HomeEvent::Failed(seat, ask) => match ask {
                // The request may or may not have arrived, and there is no alternative step, so treat it as a timeout.
                Ask::Start(_) | Ask::GoOn { .. } if self.awaits(seat, ask) => residence::Event::TimeUp,
                Ask::Start(_) | Ask::GoOn { .. } => return Vec::new(),
                // The process at home could not become a deputy, so it cannot execute its body's calls.
                Ask::Discard(_) => residence::Event::Gone(self.residence.seat()),
                _ => residence::Event::Heard(seat, Answer::Failed(ask)),
            },
        };
        let actions = self.residence.step(event);
        self.translate(actions)
    }

    /// Decides how to handle a call from a body. The returned actions must be performed before the call is executed.
    pub fn called(&mut self, guest: Incarnation, epoch: Epoch) -> (Verdict, Vec<HomeAction>) {
        if !self.hears(guest) {
            return (Verdict::Fence, Vec::new());
        }
        let (verdict, actions) = self.residence.called(Seat::Guest(guest), epoch);
        (verdict, self.translate(actions))
    }

    fn order(&mut self, to: Seat) -> Vec<HomeAction> {
        let actions = self.residence.step(residence::Event::Ordered(to));
        let refused = |action| match action {
            HomeAction::NotMoved(reason) => HomeAction::Refused(reason),
            other => other,
        };
        self.translate(actions).into_iter().map(refused).collect()
    }

    /// Converts placement actions into home actions. Dismissals come first, because they need no reply and a dismissed
    /// warden may hold resources that are needed elsewhere.
    fn translate(&mut self, actions: Vec<residence::Action>) -> Vec<HomeAction> {
        if actions.is_empty() {
            return Vec::new();
        }
        let mut translated = self.dismiss_unneeded();
        translated.extend(actions.into_iter().filter_map(|action| match action {
            residence::Action::Tell(Seat::Guest(_), Ask::Discard(_)) => None,
            residence::Action::Tell(seat, ask) => Some(HomeAction::Tell(seat, ask)),
            residence::Action::Record(epoch) => Some(HomeAction::Record(epoch)),
            residence::Action::Moved => Some(HomeAction::Moved),
            residence::Action::NotMoved(reason) => Some(HomeAction::NotMoved(reason)),
            residence::Action::Lost(reason) => Some(HomeAction::Lost(reason)),
        }));
        translated
    }

    /// Dismisses every guest warden that is not the current location, the destination or a rollback source. The
    /// dismissal uses the highest epoch issued, so it covers anything they hold.
    fn dismiss_unneeded(&mut self) -> Vec<HomeAction> {
        let residence = &self.residence;
        let needed = [Some(residence.seat()), Some(residence.present()), residence.destination()];
        let is_unneeded = |guest: &Incarnation| !needed.contains(&Some(Seat::Guest(*guest)));
        let unneeded = self.guests.extract_if(.., is_unneeded);
        unneeded.map(|guest| HomeAction::Dismiss(guest, residence.promised())).collect()
    }
}

#[cfg(test)]
mod tests;
