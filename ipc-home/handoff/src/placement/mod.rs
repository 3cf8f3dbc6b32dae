//! Tracks where a family runs and drives its migrations. This is the deciding side of the handoff protocol.
//!
//! Home writes an epoch to disk before it sends that epoch to any location, so no number is ever used twice. One record
//! covers every epoch that one migration may need. The commit itself is a transition of this state machine, which is
//! the only source of truth at home.
//!
//! ```text
//!   MigrationRequested  EpochRecorded  Prepared      Copied        Stopped      Taken    Accepted: commit
//! Settled ─────▶ Recording ───▶ Preparing ───▶ Copying ───▶ Stopping ───▶ Taking ───▶ Accepting ───▶ Starting
//!    ▲              │ failure      │              │ failure    │             │           │              │  │
//!    ├◀─────────────┴──────────────┘              ├────────────┴─────────────┴───────────┴──────────────┘  │
//!    │              nothing to undo               ▼ new epoch for the source                               │
//!    ├◀───────────── Running, or a call ────── Resuming                                                    │
//!    └─────────────────────────────────────────────────────────────────────── Running, or a call ──────────┘
//! ```
//! Between the commit and the destination's report that the family is running, the migration can still be rolled back
//! to the source. Calls from both bodies wait until it is known which body is the valid one.
//!
//! | phase | the family | on failure |
//! |---|---|---|
//! | `RecordingEpoch`, `Preparing` | runs undisturbed | nothing to undo; the destination is discarded |
//! | `Copying` | runs | the source resumes in a new epoch, and the destination is discarded |
//! | `Stopping`, `Capturing`, `Restoring` | is frozen | the same |
//! | `Starting` | is about to run at the destination | the same, since no call of the new epoch was executed |
//! | `StartingWithoutSource`: the source is gone | the same | the start request is repeated until the family runs or is lost |
//!
//! # Why home decides, using epochs
//!
//! Without its home a family has no files or connections, so home must be available anyway. Involving the Raft servers
//! would only add machines that can fail. A lease cannot determine which body is valid, because clocks drift and
//! packets can be delayed indefinitely. The epoch can, because home checks it before each call.
//!
//! # The rules
//!
//! The model checker in `ipc-home/handoff/tests/handoff_model` disables each rule in turn and finds the resulting
//! failure.
//!
//! | | rule | without it |
//! |---|---|---|
//! | R1 | Only home grants epochs. Each is new, and is recorded before any location receives it. | After a crash of the home warden, a stale body becomes valid again. |
//! | R2 | Home rejects calls from a stale body. | A partitioned body keeps running alongside its successor. |
//! | R3 | Home caches the [last reply](crate::replies) to each thread and resends it on a retry. | A call whose reply was lost takes effect twice. |
//! | R4 | All threads are frozen before the remaining memory is sent, and home commits only once the destination has all of it. | The new body misses the old body's last writes, or runs with corrupt memory. |
//! | R5 | A family that resumes at its source does so in a new epoch. | A delayed `Stop` or `Discard` hits the valid body. |
//! | R6 | The source keeps the family until it runs at the destination, and resumes it only before its first call there. | The family is lost with the destination, or repeats work that it has done. |
//! | R7 | A message for one guest warden is never delivered to another. | A restarted node obeys messages meant for its previous incarnation. |
//! | R8 | A thread's pending call migrates with it and is retried under the same sequence number. | The call is made twice, or never. |
//! | R9 | A body is killed when its warden exits. | It keeps running with zeroed pages and failing calls. |
//! | R10 | A lost family is recovered only if it has had no effect since its recovery point. | The effect occurs twice. |
//! | R11 | A recovered family runs in a new epoch. | A guest that was only cut off has a second valid body. |
//! | R12 | An image becomes the recovery point only if it includes the result of every call that has had an effect. | A call whose reply was still in flight takes effect twice. |

mod events;
mod moving;
mod points;
mod recovering;

pub use events::{CallVerdict, Event, HomeAction, PlacementPhase, Reason};

use transport::Epoch;

use self::points::PointStep;
use crate::{HandoffReply, HandoffRequest, Location, StateDigest};

/// State machine that tracks a family's location, its epoch and any migration in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Placement {
    location: Location,
    epoch: Epoch,
    /// The highest epoch that has been sent to any location.
    issued_epoch_max: Epoch,
    /// The highest epoch that has been reserved on disk. No higher one may be sent to a location.
    recorded_epoch_max: Epoch,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    Settled,
    Migrating(Move),
    TakingPoint(PointStep),
    /// The family is resuming at its source, after an aborted migration or a recovery point.
    Resuming {
        former: Epoch,
        outcome: HomeAction,
    },
    Lost,
    /// The family stays lost until this epoch is on disk.
    Recovering(Epoch),
}

/// A migration in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Move {
    to: Location,
    /// The epoch in which the family will run at the destination.
    new_epoch: Epoch,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    RecordingEpoch,
    Preparing,
    Copying,
    Stopping,
    Capturing,
    Restoring(StateDigest),
    /// The migration is committed. The source keeps its copy until the family has started at the destination.
    Starting {
        from: Option<Location>,
        former: Epoch,
    },
}

impl Placement {
    /// Creates the placement of a family that is at home. `recorded` is the last epoch recorded on disk, or 0 if there
    /// is none.
    #[must_use]
    pub fn at_home(recorded: Epoch) -> Placement {
        Placement {
            location: Location::Home,
            epoch: recorded,
            issued_epoch_max: recorded,
            recorded_epoch_max: recorded,
            state: State::Settled,
        }
    }

    /// Returns the family's committed location.
    #[must_use]
    pub fn location(&self) -> Location {
        self.location
    }

    /// Returns the epoch of the family's stay at its committed location.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns where the body is. During a migration this is the source, until the body runs at the destination.
    #[must_use]
    pub fn body_location(&self) -> Location {
        match self.state {
            State::Migrating(Move { step: Step::Starting { from: Some(from), .. }, .. }) => from,
            _ => self.location,
        }
    }

    /// Returns the destination of the migration in progress, if any.
    #[must_use]
    pub fn destination(&self) -> Option<Location> {
        match self.state {
            State::Migrating(Move { to, .. }) => Some(to),
            _ => None,
        }
    }

    /// Returns where the family is running, or `None` while it is frozen for a migration or a recovery point.
    #[must_use]
    pub fn running_location(&self) -> Option<Location> {
        let is_frozen = matches!(
            self.state,
            State::Migrating(Move { step: Step::Capturing | Step::Restoring(_) | Step::Starting { .. }, .. })
                | State::TakingPoint(PointStep::Capturing)
        );
        (!is_frozen).then_some(self.location)
    }

    /// Returns the location that receives call results and signals. While the family is frozen between two guests there
    /// is none, and the destination retries the calls. On a migration home the source keeps receiving them, so that
    /// pending calls complete first.
    #[must_use]
    pub fn call_reply_target(&self) -> Option<Location> {
        match self.state {
            State::Migrating(Move {
                to: Location::Home, step: Step::Capturing | Step::Restoring(_), ..
            })
            | State::TakingPoint(_) => Some(self.location),
            _ => self.running_location(),
        }
    }

    /// Returns the request that awaits a reply, and the location it was sent to.
    #[must_use]
    pub fn pending_request(&self) -> Option<(Location, HandoffRequest)> {
        match self.state {
            State::Migrating(moving) => self.step_request(moving),
            State::TakingPoint(step) => Some((self.location, self.point_request(step)?)),
            State::Resuming { former, .. } => {
                Some((self.location, HandoffRequest::Resume { former, epoch: self.epoch }))
            }
            State::Settled | State::Lost | State::Recovering(_) => None,
        }
    }

    /// Returns whether the family is in place, with no migration in progress.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.state == State::Settled
    }

    /// Returns whether the family's state is being sent for a recovery point.
    #[must_use]
    pub fn is_taking_point(&self) -> bool {
        matches!(self.state, State::TakingPoint(_))
    }

    /// Returns the phase of the current migration.
    #[must_use]
    pub fn phase(&self) -> PlacementPhase {
        let step = match self.state {
            State::Settled => return PlacementPhase::Settled,
            State::Resuming { .. } => return PlacementPhase::Resuming,
            State::TakingPoint(step) => return step.phase(),
            State::Lost => return PlacementPhase::Lost,
            State::Recovering(_) => return PlacementPhase::Recovering,
            State::Migrating(Move { step, .. }) => step,
        };
        match step {
            Step::RecordingEpoch => PlacementPhase::RecordingEpoch,
            Step::Preparing => PlacementPhase::Preparing,
            Step::Copying => PlacementPhase::Copying,
            Step::Stopping => PlacementPhase::Stopping,
            Step::Capturing => PlacementPhase::Capturing,
            Step::Restoring(_) => PlacementPhase::Restoring,
            Step::Starting { from: Some(_), .. } => PlacementPhase::Starting,
            Step::Starting { from: None, .. } => PlacementPhase::StartingWithoutSource,
        }
    }

    /// Returns whether the family has been lost, and not recovered.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self.state, State::Lost | State::Recovering(_))
    }

    /// Returns the highest epoch that has been sent to any location.
    #[must_use]
    pub fn issued_epoch_max(&self) -> Epoch {
        self.issued_epoch_max
    }

    /// Handles one event and returns the actions to perform, in order.
    pub fn step(&mut self, event: Event) -> Vec<HomeAction> {
        match (event, self.state) {
            (event, State::Lost | State::Recovering(_)) => self.on_event_after_loss(event),
            (Event::MigrationRequested(to), State::Settled) => self.start_move(to),
            (Event::MigrationRequested(_), _) => vec![HomeAction::NotMigrated(Reason::AlreadyMigrating)],
            (Event::PointRequested, State::Settled) => self.start_point(),
            (Event::LocationGone(location), _) => self.on_location_gone(location),
            (_, State::Settled) => Vec::new(),
            (event, State::Migrating(moving)) => self.on_move_event(event, moving),
            (event, State::TakingPoint(step)) => self.on_point_event(event, step),
            (Event::Replied(location, HandoffReply::Running(epoch)), State::Resuming { outcome, .. })
                if location == self.location && epoch == self.epoch =>
            {
                self.finish_move(outcome)
            }
            (Event::StepTimedOut, State::Resuming { former, .. }) => {
                vec![HomeAction::Send(self.location, HandoffRequest::Resume { former, epoch: self.epoch })]
            }
            (_, State::Resuming { .. }) => Vec::new(),
        }
    }

    /// Decides how to handle an incoming call. The first call of the epoch in which the family resumes counts as a
    /// `Running` reply; the returned actions must be performed before the call is executed.
    ///
    /// A location is one incarnation of one warden, so any call from the current location comes from the valid body.
    /// That includes calls from an earlier epoch, made before an aborted migration. No location can know a later epoch
    /// than home.
    pub fn on_call(&mut self, location: Location, epoch: Epoch) -> (CallVerdict, Vec<HomeAction>) {
        if let State::Migrating(Move { to, step, .. }) = self.state {
            let is_undecided = matches!(step, Step::Starting { from, .. } if from == Some(location));
            if is_undecided || location == to {
                return (CallVerdict::Defer, Vec::new());
            }
        }
        if location != self.location || epoch > self.epoch || self.is_lost() {
            return (CallVerdict::RejectStale, Vec::new());
        }
        let actions = match self.state {
            State::Resuming { outcome, .. } if epoch == self.epoch => self.finish_move(outcome),
            _ => Vec::new(),
        };
        (CallVerdict::Execute, actions)
    }

    /// Ends the migration or recovery point in progress with this outcome.
    fn finish_move(&mut self, outcome: HomeAction) -> Vec<HomeAction> {
        self.state = State::Settled;
        vec![outcome]
    }

    fn mark_lost(&mut self, reason: Reason) -> Vec<HomeAction> {
        self.state = State::Lost;
        vec![HomeAction::FamilyLost(reason)]
    }
}

#[cfg(test)]
mod tests;
