//! Protocol rules that are disabled on purpose; the search must detect each omission. The state machines are unchanged,
//! but the model around them behaves as if the rule did not exist. The rule numbers refer to [`handoff::placement`].

use handoff::decide::GuestEvent;
use handoff::placement::CallVerdict;
use handoff::{HandoffRequest, State};

use crate::world::Warden;

/// A deliberate violation of one handoff rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Weakening {
    /// R1: an epoch that was granted before a crash is granted again.
    EpochsAreReused,
    /// R2: home executes the calls of any body, even a stale one.
    NoFencing,
    /// R3: home executes a repeated call again.
    RepliesAreForgotten,
    /// R3: all threads share one reply cache.
    RepliesAreShared,
    /// R3: a reply goes to any thread that is waiting.
    RepliesAreMisrouted,
    /// R4: the source does not freeze the family before it sends the remaining state.
    SourceKeepsRunning,
    /// R4: the source freezes only the first thread.
    OneThreadKeepsRunning,
    /// R4: the target does not verify the digest of the received image.
    CorruptionIsAccepted,
    /// R5: a source that has resumed still obeys requests from an earlier epoch.
    StaleRequestsAreObeyed,
    /// R6: a migration is rolled back although the family has made calls at the target.
    RollbackAfterCalls,
    /// R6: the source discards the family at the commit.
    SourceDiscardsEarly,
    /// R7: a warden accepts messages addressed to another incarnation.
    IncarnationIsIgnored,
    /// R8: a thread's pending call is not migrated.
    PendingCallsAreLost,
    /// R9: a body outlives its warden.
    BodyOutlivesWarden,
    /// R10: a family is recovered although home has executed a call since its recovery point.
    RecoveryIgnoresEffects,
    /// R11: a recovered family runs in the epoch of its lost body.
    RecoveryKeepsEpoch,
    /// R12: an image becomes the recovery point although it lacks the result of a call that home has executed.
    PointOmitsCall,
    /// Post-copy: home frees the memory as soon as the body runs, before all of it is transferred.
    MemoryIsDroppedEarly,
    /// Post-copy: a body migrates again before all its memory has arrived.
    CapturedWithMissingPages,
    /// Post-copy: home keeps serving memory after the family has resumed at home.
    MemoryIsServedAfterResume,
}

impl Weakening {
    pub(crate) fn weaken_verdict(self, verdict: CallVerdict) -> CallVerdict {
        match (self, verdict) {
            (Weakening::NoFencing, CallVerdict::RejectStale)
            | (Weakening::RollbackAfterCalls, CallVerdict::Defer) => CallVerdict::Execute,
            _ => verdict,
        }
    }

    /// Returns the event as a warden with this weakening would interpret it.
    pub(crate) fn weaken_event(self, warden: &Warden, event: GuestEvent) -> GuestEvent {
        let State::Running(current_epoch) = warden.guest.handoff().state() else { return event };
        match (self, event) {
            (Weakening::StaleRequestsAreObeyed, GuestEvent::Requested(HandoffRequest::Stop(_))) => {
                GuestEvent::Requested(HandoffRequest::Stop(current_epoch))
            }
            (Weakening::StaleRequestsAreObeyed, GuestEvent::Requested(HandoffRequest::Discard(_))) => {
                GuestEvent::Requested(HandoffRequest::Discard(current_epoch))
            }
            _ => event,
        }
    }
}
