//! Protocol rules that are disabled on purpose; the search must detect each omission. The state machines are unchanged,
//! but the model around them behaves as if the rule did not exist. The rule numbers refer to [`ipc_home::residence`].

use ipc_home::residence::Verdict;
use migration::travel::handoff::{Ask, State};
use wardens::decide::GuestEvent;

use crate::world::Warden;

/// A deliberate violation of one handoff rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Weakening {
    /// R1: an epoch that was granted before a crash is granted again.
    EpochsAreReused,
    /// R2: home executes the calls of any body, even a stale one.
    NobodyIsFenced,
    /// R3: home executes a repeated call again.
    RepliesAreForgotten,
    /// R3: all threads share one reply cache.
    RepliesAreShared,
    /// R3: a reply goes to any thread that is waiting.
    RepliesGoAstray,
    /// R4: the source does not freeze the family before it sends the remaining state.
    SourceRunsOn,
    /// R4: the source freezes only the first thread.
    OneThreadRunsOn,
    /// R4: the target does not verify the digest of the received image.
    DamageIsAccepted,
    /// R5: a source that has resumed still obeys requests from an earlier epoch.
    LateWordsCount,
    /// R6: a migration is rolled back although the family has made calls at the target.
    TakenBackAfterCalls,
    /// R6: the source discards the family at the commit.
    SourceForgetsEarly,
    /// R7: a warden accepts messages addressed to another incarnation.
    AnyIncarnationHears,
    /// R8: a thread's pending call is not migrated.
    CallsStayBehind,
    /// R9: a body outlives its warden.
    NobodyEndsTheFamily,
    /// Post-copy: home frees the memory as soon as the body runs, before all of it is transferred.
    MemoryIsDroppedEarly,
    /// Post-copy: a body migrates again before all its memory has arrived.
    TakenWithHoles,
    /// Post-copy: home keeps serving memory after the family has resumed at home.
    MemoryIsLentWhileItChanges,
}

impl Weakening {
    pub(crate) fn misjudged(self, verdict: Verdict) -> Verdict {
        match (self, verdict) {
            (Weakening::NobodyIsFenced, Verdict::Fence) | (Weakening::TakenBackAfterCalls, Verdict::Keep) => {
                Verdict::Execute
            }
            _ => verdict,
        }
    }

    /// Returns the event as a warden with this weakening would interpret it.
    pub(crate) fn misheard(self, warden: &Warden, event: GuestEvent) -> GuestEvent {
        let State::Runs(present) = warden.guest.keeper().state() else { return event };
        match (self, event) {
            (Weakening::LateWordsCount, GuestEvent::Asked(Ask::Stop(_))) => {
                GuestEvent::Asked(Ask::Stop(present))
            }
            (Weakening::LateWordsCount, GuestEvent::Asked(Ask::Discard(_))) => {
                GuestEvent::Asked(Ask::Discard(present))
            }
            _ => event,
        }
    }
}
