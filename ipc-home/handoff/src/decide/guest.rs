//! The guest warden's state machine, which decides what to do with its family and when to terminate it.
//!
//! Home's requests are handled by the [`GuestHandoff`]. While home is unreachable, the family keeps running for part of its
//! lease, is then paused, and is killed when the lease expires; see [`lease`](crate::lease).

use std::time::Duration;

use transport::Epoch;

use crate::lease::{Contact, PauseAction, PauseState, is_abandoned};
use crate::{Action, Digest, Event, GuestHandoff, HandoffReply, HandoffRequest, State};

/// An input to the guest warden's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestEvent {
    /// Home sent a handoff request.
    Requested(HandoffRequest),
    /// The driver completed a request. [`HandoffRequest::Take`] and [`HandoffRequest::Accept`] yield a digest.
    Completed(HandoffRequest, Option<Digest>),
    /// The driver failed to complete a request.
    Failed(HandoffRequest),
    /// Home rejects calls of this epoch, because another epoch is current.
    Fenced(Epoch),
    /// Home has been silent for the first duration. The second is the lease.
    Silent(Duration, Duration),
    /// A message from home has arrived.
    HomeResponded,
    /// Every thread has stopped, as requested by [`GuestAction::Pause`].
    Paused,
    /// The home warden has exited.
    Orphaned,
}

/// An action for the guest warden to perform. Actions are performed in the order returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestAction {
    /// Start executing this request. [`HandoffRequest::Resume`] cancels any request in progress.
    Execute(HandoffRequest),
    /// Send this reply to home.
    Reply(HandoffReply),
    /// Ping home to check whether it is reachable.
    Ping,
    /// Pause the family as soon as possible, then report [`Paused`](GuestEvent::Paused).
    Pause,
    /// Resume the paused family, because home is reachable again.
    Unpause,
    /// Kill the family at this guest, and exit the warden.
    Exit(ExitReason),
}

/// The reason why a guest warden kills its family and exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExitReason {
    /// Home requested it.
    Discarded,
    /// Home has not responded for the whole lease.
    LeaseExpired,
    /// Home is unreachable and the family has never run here, so it continues at its source.
    Abandoned,
    /// The home warden has exited.
    Orphaned,
}

/// The state machine of one guest warden.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Guest {
    keeper: GuestHandoff,
    pause_state: PauseState,
}

impl Guest {
    /// Returns the handoff state of the family at this guest.
    #[must_use]
    pub fn keeper(&self) -> &GuestHandoff {
        &self.keeper
    }

    /// Returns whether the family is executing: it runs here and is not paused.
    #[must_use]
    pub fn is_executing(&self) -> bool {
        self.keeper.running_epoch().is_some() && self.pause_state != PauseState::Paused
    }

    /// Returns whether a migration controls the family's run state: it is not running here, or home has asked to stop
    /// it.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.keeper.running_epoch().is_none()
            || matches!(self.keeper.in_progress(), Some(HandoffRequest::Stop(_)))
    }

    /// Returns whether the family should be paused and has not stopped yet.
    #[must_use]
    pub fn is_pause_due(&self) -> bool {
        self.pause_state == PauseState::Due && !self.is_moving()
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: GuestEvent) -> Vec<GuestAction> {
        let event = match event {
            // Do not unpause a family that is about to be discarded.
            GuestEvent::Requested(request @ HandoffRequest::Discard(_)) => Event::Requested(request),
            GuestEvent::Requested(request) => {
                let mut actions = self.on_contact(Contact::Alive);
                actions.extend(self.step_handoff(Event::Requested(request)));
                return actions;
            }
            GuestEvent::Completed(request, result) => Event::Completed(request, result),
            GuestEvent::Failed(request) => Event::Failed(request),
            GuestEvent::Fenced(epoch) => Event::Fenced(epoch),
            GuestEvent::HomeResponded => return self.on_contact(Contact::Alive),
            GuestEvent::Silent(silence, lease) => return self.on_silence(silence, lease),
            GuestEvent::Paused => {
                if self.is_pause_due() {
                    self.pause_state = PauseState::Paused;
                }
                return Vec::new();
            }
            GuestEvent::Orphaned => return vec![GuestAction::Exit(ExitReason::Orphaned)],
        };
        self.step_handoff(event)
    }

    fn step_handoff(&mut self, event: Event) -> Vec<GuestAction> {
        let translate = |action| match action {
            Action::Execute(request) => GuestAction::Execute(request),
            Action::Reply(reply) => GuestAction::Reply(reply),
            Action::Terminate => GuestAction::Exit(ExitReason::Discarded),
        };
        self.keeper.step(event).into_iter().map(translate).collect()
    }

    fn on_silence(&mut self, silence: Duration, lease: Duration) -> Vec<GuestAction> {
        if self.keeper.state() == State::Ended {
            return Vec::new();
        }
        let contact = Contact::from_silence(silence, lease);
        if contact == Contact::Expired {
            return vec![GuestAction::Exit(ExitReason::LeaseExpired)];
        }
        if is_abandoned(self.keeper.has_run(), silence) {
            return vec![GuestAction::Exit(ExitReason::Abandoned)];
        }
        let mut actions = self.on_contact(contact);
        if contact != Contact::Alive {
            actions.push(GuestAction::Ping);
        }
        actions
    }

    fn on_contact(&mut self, contact: Contact) -> Vec<GuestAction> {
        match self.pause_state.step(contact) {
            Some(PauseAction::Pause) => vec![GuestAction::Pause],
            Some(PauseAction::Resume) => vec![GuestAction::Unpause],
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
