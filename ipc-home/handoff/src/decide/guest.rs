//! The guest warden's state machine, which decides what to do with its family and when to terminate it.
//!
//! Home's requests are handled by the [`GuestHandoff`]. While home is unreachable, the family keeps running for part of
//! its lease, is then paused, and is killed when the lease expires; see [`lease`](crate::lease).

use std::time::Duration;

use transport::Epoch;

use crate::lease::{LinkHealth, has_start_timed_out};
use crate::{GuestHandoff, HandoffReply, HandoffRequest, State, StateDigest};

/// An input to the guest warden's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestEvent {
    /// Home sent a handoff request.
    Requested(HandoffRequest),
    /// The guest warden completed a migration step that home requested. [`HandoffRequest::Take`] and
    /// [`HandoffRequest::Accept`] yield a digest of the family's state.
    RequestCompleted(HandoffRequest, Option<StateDigest>),
    /// The guest warden failed to complete a request.
    RequestFailed(HandoffRequest),
    /// Home rejects calls of this epoch, because a newer one is current. A home warden signals this with
    /// [`HandoffRequest::Discard`] or by closing its connection.
    EpochFenced(Epoch),
    /// Nothing has arrived from home for the first duration. The second duration is the length of the lease.
    HomeSilent(Duration, Duration),
    /// A message from home has arrived.
    HomeResponded,
    /// Every thread has stopped, as requested by [`GuestAction::Pause`].
    Paused,
    /// The home warden has exited.
    HomeWardenExited,
}

/// An action for the guest warden to perform. Actions are performed in the order returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GuestAction {
    /// Start executing this request. [`HandoffRequest::Resume`] cancels any request in progress.
    Execute(HandoffRequest),
    /// Send this reply to home.
    Reply(HandoffReply),
    /// Ping home to check whether it is reachable.
    PingHome,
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
    /// Home has discarded or fenced this copy of the family, because the family runs elsewhere.
    DiscardedByHome,
    /// Home has not responded for the whole lease.
    LeaseExpired,
    /// Home is unreachable and the family has never run here, so it continues at its source.
    StartTimedOut,
    /// The home warden has exited.
    HomeWardenExited,
}

/// Whether a family is paused because home is unreachable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum PauseState {
    /// The family is not paused.
    #[default]
    NotPaused,
    /// The family should be paused as soon as it can be frozen.
    PauseDue,
    /// The family is paused.
    Paused,
}

/// The state machine of one guest warden.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct GuestMachine {
    handoff: GuestHandoff,
    pause_state: PauseState,
    extra_start_time: Duration,
}

impl GuestMachine {
    /// Creates the state for a large family. Neither warden handles probes while it captures or builds one, so the guest
    /// tolerates this much more silence before the family has started.
    #[must_use]
    pub fn with_extra_start_time(extra_start_time: Duration) -> GuestMachine {
        GuestMachine { extra_start_time, ..GuestMachine::default() }
    }

    /// Returns how far this guest has got in the migration protocol.
    #[must_use]
    pub fn handoff(&self) -> &GuestHandoff {
        &self.handoff
    }

    /// Returns whether a migration decides when the family runs: either it is not running here, or home has asked to
    /// stop it.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.handoff.running_epoch().is_none()
            || matches!(self.handoff.in_progress(), Some(HandoffRequest::Stop(_)))
    }

    /// Returns whether the family should be paused and has not stopped yet.
    #[must_use]
    pub fn is_pause_due(&self) -> bool {
        self.pause_state == PauseState::PauseDue && !self.is_migrating()
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: GuestEvent) -> Vec<GuestAction> {
        let in_progress = self.handoff.in_progress();
        match event {
            // Do not unpause a family that is about to be discarded.
            GuestEvent::Requested(request @ HandoffRequest::Discard(_)) => self.handoff.on_request(request),
            GuestEvent::Requested(request) => {
                let mut actions = self.on_link_health(LinkHealth::Alive);
                actions.extend(self.handoff.on_request(request));
                actions
            }
            // The result of a request that was cancelled.
            GuestEvent::RequestCompleted(request, _) | GuestEvent::RequestFailed(request)
                if in_progress != Some(request) =>
            {
                Vec::new()
            }
            GuestEvent::RequestCompleted(request, digest) => self.handoff.on_completed(request, digest),
            GuestEvent::RequestFailed(request) => self.handoff.on_failed(request),
            GuestEvent::EpochFenced(epoch) if self.handoff.running_epoch() == Some(epoch) => {
                self.handoff.terminate()
            }
            GuestEvent::EpochFenced(_) => Vec::new(),
            GuestEvent::HomeResponded => self.on_link_health(LinkHealth::Alive),
            GuestEvent::HomeSilent(silence, lease) => self.on_silence(silence, lease),
            GuestEvent::Paused => {
                if self.is_pause_due() {
                    self.pause_state = PauseState::Paused;
                }
                Vec::new()
            }
            GuestEvent::HomeWardenExited => vec![GuestAction::Exit(ExitReason::HomeWardenExited)],
        }
    }

    fn on_silence(&mut self, silence: Duration, lease: Duration) -> Vec<GuestAction> {
        if self.handoff.state() == State::Discarded {
            return Vec::new();
        }
        let contact = LinkHealth::from_silence(silence, lease);
        if contact == LinkHealth::Expired {
            return vec![GuestAction::Exit(ExitReason::LeaseExpired)];
        }
        if has_start_timed_out(self.handoff.has_run(), silence.saturating_sub(self.extra_start_time)) {
            return vec![GuestAction::Exit(ExitReason::StartTimedOut)];
        }
        let mut actions = self.on_link_health(contact);
        if contact != LinkHealth::Alive {
            actions.push(GuestAction::PingHome);
        }
        actions
    }

    /// Pauses the family when contact with home is lost, and unpauses it when home responds again.
    fn on_link_health(&mut self, contact: LinkHealth) -> Vec<GuestAction> {
        let (next, actions) = match (contact, self.pause_state) {
            (LinkHealth::Lost | LinkHealth::Expired, PauseState::NotPaused) => {
                (PauseState::PauseDue, vec![GuestAction::Pause])
            }
            (LinkHealth::Alive, PauseState::Paused) => (PauseState::NotPaused, vec![GuestAction::Unpause]),
            (LinkHealth::Alive, _) => (PauseState::NotPaused, Vec::new()),
            (_, state) => (state, Vec::new()),
        };
        self.pause_state = next;
        actions
    }
}

#[cfg(test)]
mod tests;
