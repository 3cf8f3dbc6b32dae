//! The guest warden's state machine, which decides what to do with its family and when to terminate it.
//!
//! Home's requests are handled by the [`Keeper`]. While home is unreachable, the family keeps running for part of its
//! lease, is then paused, and is killed when the lease expires; see [`lease`](crate::lease).

use std::time::Duration;

use migration::travel::handoff::{Action, Answer, Ask, Digest, Event, Keeper, State};
use transport::Epoch;

use crate::lease::{Contact, Hold, Turn, is_forsaken};

/// An input to the guest warden's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestEvent {
    /// Home sent a handoff request.
    Asked(Ask),
    /// The driver completed a request. [`Ask::Take`] and [`Ask::Accept`] yield a digest.
    Did(Ask, Option<Digest>),
    /// The driver failed to complete a request.
    CouldNot(Ask),
    /// Home rejects calls of this epoch, because another epoch is current.
    Fenced(Epoch),
    /// Home has been silent for the first duration. The second is the lease.
    Silent(Duration, Duration),
    /// A message from home has arrived.
    Heard,
    /// Every thread has stopped, as requested by [`GuestAction::Pause`].
    Holds,
    /// The home warden has exited.
    Orphaned,
}

/// An action for the guest warden to perform. Actions are performed in the order returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestAction {
    /// Start executing this request. [`Ask::GoOn`] cancels any request in progress.
    Do(Ask),
    /// Send this reply to home.
    Say(Answer),
    /// Ping home to check whether it is reachable.
    Knock,
    /// Pause the family as soon as possible, then report [`Paused`](GuestEvent::Paused).
    Hold,
    /// Resume the paused family, because home is reachable again.
    Release,
    /// Kill the family at this guest, and exit the warden.
    End(End),
}

/// The reason why a guest warden kills its family and exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum End {
    /// Home requested it.
    Told,
    /// Home has not responded for the whole lease.
    Unheard,
    /// Home is unreachable and the family has never run here, so it continues at its source.
    Forsaken,
    /// The home warden has exited.
    Orphaned,
}

/// The state machine of one guest warden.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Guest {
    keeper: Keeper,
    hold: Hold,
}

impl Guest {
    /// Returns the handoff state of the family at this guest.
    #[must_use]
    pub fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    /// Returns whether the family is executing: it runs here and is not paused.
    #[must_use]
    pub fn computes(&self) -> bool {
        self.keeper.runs_in().is_some() && self.hold != Hold::Holds
    }

    /// Returns whether a migration controls the family's run state: it is not running here, or home has asked to stop
    /// it.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.keeper.runs_in().is_none() || matches!(self.keeper.busy(), Some(Ask::Stop(_)))
    }

    /// Returns whether the family should be paused and has not stopped yet.
    #[must_use]
    pub fn is_hold_due(&self) -> bool {
        self.hold == Hold::Due && !self.is_moving()
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: GuestEvent) -> Vec<GuestAction> {
        let event = match event {
            // Do not unpause a family that is about to be discarded.
            GuestEvent::Asked(ask @ Ask::Discard(_)) => Event::Asked(ask),
            GuestEvent::Asked(ask) => {
                let mut actions = self.contact(Contact::Kept);
                actions.extend(self.keep(Event::Asked(ask)));
                return actions;
            }
            GuestEvent::Did(ask, result) => Event::Did(ask, result),
            GuestEvent::CouldNot(ask) => Event::CouldNot(ask),
            GuestEvent::Fenced(epoch) => Event::Fenced(epoch),
            GuestEvent::Heard => return self.contact(Contact::Kept),
            GuestEvent::Silent(silence, lease) => return self.silent(silence, lease),
            GuestEvent::Holds => {
                if self.is_hold_due() {
                    self.hold = Hold::Holds;
                }
                return Vec::new();
            }
            GuestEvent::Orphaned => return vec![GuestAction::End(End::Orphaned)],
        };
        self.keep(event)
    }

    fn keep(&mut self, event: Event) -> Vec<GuestAction> {
        let told = |action| match action {
            Action::Do(ask) => GuestAction::Do(ask),
            Action::Say(answer) => GuestAction::Say(answer),
            Action::End => GuestAction::End(End::Told),
        };
        self.keeper.step(event).into_iter().map(told).collect()
    }

    fn silent(&mut self, silence: Duration, lease: Duration) -> Vec<GuestAction> {
        if self.keeper.state() == State::Ended {
            return Vec::new();
        }
        let contact = Contact::after(silence, lease);
        if contact == Contact::Over {
            return vec![GuestAction::End(End::Unheard)];
        }
        if is_forsaken(self.keeper.has_run(), silence) {
            return vec![GuestAction::End(End::Forsaken)];
        }
        let mut actions = self.contact(contact);
        if contact != Contact::Kept {
            actions.push(GuestAction::Knock);
        }
        actions
    }

    fn contact(&mut self, contact: Contact) -> Vec<GuestAction> {
        match self.hold.step(contact) {
            Some(Turn::StandStill) => vec![GuestAction::Hold],
            Some(Turn::GoOn) => vec![GuestAction::Release],
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
