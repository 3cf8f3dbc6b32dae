//! Inputs and outputs of the placement state machine.

use transport::Epoch;

use crate::{HandoffReply, HandoffRequest, Incarnation, Location};

/// An input to the placement state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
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
    /// The current step of the migration timed out or was cancelled.
    StepTimedOut,
    /// The warden of this location has exited, and its bodies died with it.
    LocationGone(Location),
    /// Home has restored a lost family from its recovery point, since which it has had no effect. It does not run yet.
    PointRestored,
}

/// An action for the home warden to perform. Actions are performed in the order returned. Only
/// [`HomeMachine`](crate::decide::HomeMachine) dismisses guests and refuses migrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HomeAction {
    /// Record on disk that all epochs up to this one may be in use, then report [`Event::EpochRecorded`].
    RecordEpoch(Epoch),
    /// Send a request to a location. Every request except [`HandoffRequest::Discard`] gets a reply. The latest request is
    /// repeated until it gets its reply or is superseded.
    Send(Location, HandoffRequest),
    /// Deactivate this guest warden, and have it discard any bodies of this epoch or an earlier one.
    DismissGuest(Incarnation, Epoch),
    /// Reject the latest migration request. A migration that is already in progress is not affected.
    MigrationRefused(Reason),
    /// The migration succeeded.
    Migrated,
    /// The migration failed, and the family continues at its source.
    NotMigrated(Reason),
    /// The family is lost. Unless it is recovered, its job terminates with this [`Reason`].
    FamilyLost(Reason),
    /// The attempt to take a recovery point has ended, and the family continues where it was.
    PointFinished,
    /// Let the family run at home from its recovery point.
    Recovered,
}

/// The reason why a migration failed or a family was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// Another migration is in progress.
    AlreadyMigrating,
    /// The family is already at the destination.
    AlreadyThere,
    /// The migration's new epoch could not be written to disk.
    EpochNotRecorded,
    /// This location failed to carry out this request.
    Failed(Location, HandoffRequest),
    /// This request timed out.
    TimedOut(HandoffRequest),
    /// The warden of this location has exited.
    LocationGone(Location),
    /// The family had already been lost.
    AlreadyLost,
}

/// Home's decision about a system call that a body has forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CallVerdict {
    /// The call comes from the valid body and is executed.
    Execute,
    /// Hold the call, and decide again once the family runs at the destination or resumes at the source.
    Defer,
    /// The call comes from a stale body and is rejected.
    RejectStale,
}

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PlacementPhase {
    /// No migration is in progress.
    Settled,
    /// The migration's new epoch is being written to disk.
    RecordingEpoch,
    /// The destination is preparing to receive the family.
    Preparing,
    /// Memory is sent while the family runs.
    Copying,
    /// The family's threads are being stopped.
    Stopping,
    /// The remaining memory and the registers are being sent.
    Capturing,
    /// The destination is assembling the bodies.
    Restoring,
    /// The migration is committed, and the destination is starting the family.
    Starting,
    /// Like `Starting`, but the source is gone, so rollback is impossible.
    StartingWithoutSource,
    /// The migration was aborted, and the family is resuming at its source.
    Resuming,
    /// The family has been lost.
    Lost,
    /// The epoch in which a lost family will continue at home is being written to disk.
    Recovering,
}
