//! Drives one migration from request to outcome, by performing the actions of the [placement](handoff::placement)
//! state machine in order.

mod come_home;
pub(super) mod departure;
pub(super) mod leave;
pub(super) mod staging;
pub(super) mod steps;
pub(super) mod transfers;

use std::net::SocketAddr;
use std::time::Instant;

use handoff::decide::{HomeAction, HomeEvent};
use handoff::placement::Reason;
use handoff::{HandoffReply, HandoffRequest, Location};
use machine::priority::PriorityBoost;
use migration::travel::image::FamilyImage;
use transport::Epoch;

use self::departure::Departure;
use super::HomeWarden;
use super::error::MoveError;
use super::recovery::PointAttempt;
use crate::bulk::TransferStats;
use crate::control::{GuestWardenEndpoint, MoveReport, Sharing};
use crate::point_store::PendingMemory;
use crate::{describe, failpoints};

/// The data of a migration or recovery point in progress. Which step comes next is kept in the placement.
#[derive(Default)]
pub(super) struct Migration {
    /// Whether the destination is home. Unlike the placement's destination, this stays set during a rollback.
    pub(super) is_to_home: bool,
    /// Set if the family only sends a recovery point, and stays where it is.
    pub(super) point: Option<PointAttempt>,
    /// Transfer ID, included in every memory frame.
    pub(super) transfer: u64,
    /// Address of the memory receiver.
    pub(super) receiver_address: Option<SocketAddr>,
    /// Statistics of the memory sent so far.
    pub(super) transfer_stats: TransferStats,
    /// The processes that are leaving home, if home is the source.
    pub(super) departure: Departure,
    /// The copy of their memory that becomes the recovery point.
    point_memory: Option<PendingMemory>,
    /// The captured image of the family.
    pub(super) image: FamilyImage,
    /// Whether the source guest had no process left to capture. The handoff still completes, with an empty family.
    pub(super) has_family_ended: bool,
    /// The migration step whose reply is awaited, if any: the location that executes it, and the request.
    awaited_step: Option<(Location, HandoffRequest)>,
    /// Number of forwarded system calls with lasting side effects that home had executed when this migration was
    /// committed.
    side_effects_at_commit: u64,
    /// The error of the failed step.
    error: Option<MoveError>,
    /// When the freezing of the family started.
    frozen_at: Option<Instant>,
    /// When the family resumed running after it was frozen for this migration.
    pub(super) resumed_at: Option<Instant>,
}

impl HomeWarden {
    /// Migrates the family to a guest or home, handling other events in the meantime. `sharing` applies only to a
    /// process that leaves home.
    pub(super) async fn migrate_family(
        &mut self,
        to: Option<(&str, GuestWardenEndpoint)>,
        sharing: Sharing,
    ) -> Result<MoveReport, MoveError> {
        self.release_last_exit();
        self.adoptions.on_migration(self.auto_recall.is_in_progress);
        let _priority_boost = PriorityBoost::start();
        let (started, transfer) = (Instant::now(), self.transfers.next_id());
        self.current_move = Some(Migration {
            is_to_home: to.is_none(),
            transfer,
            departure: Departure::new(sharing),
            ..Migration::default()
        });
        let before = self.family_while_away();
        let moved = self.connect_and_migrate(to).await;
        // Any other guest warden that was not dismissed has died.
        self.guests.retain_only(self.current_incarnation());
        // The next migration dials again, and until then the connection's keep-alives would wake both wardens.
        if self.current_guest().is_some()
            && let Some(bulk) = &self.transfers.pages_thread
        {
            bulk.stop_sending();
        }
        let done = self.current_move.take();
        self.replay_deferred_calls();
        self.update_recovery();
        moved?;
        let Migration { frozen_at, resumed_at, transfer_stats: sent, has_family_ended, .. } =
            done.ok_or(MoveError::NoMigration)?;
        if has_family_ended && !self.auto_recall.is_in_progress {
            return Err(MoveError::FamilyEnded);
        }
        let pause = resumed_at.unwrap_or(started) - frozen_at.unwrap_or(started);
        let report = self.move_report(to.map(|(node, _)| node), started, pause, sent);
        Ok(match self.family_while_away().or(before) {
            Some((processes, is_alone)) => MoveReport { processes: Some(processes), is_alone, ..report },
            None => report,
        })
    }

    /// Returns the number of processes of a family that is away, and whether it left alone.
    fn family_while_away(&self) -> Option<(u32, bool)> {
        let deputy = self.family.deputy.as_ref().filter(|_| self.handoff_state.is_away())?;
        Some((u32::try_from(deputy.pids().count()).unwrap_or(u32::MAX), self.family.is_alone()))
    }

    async fn connect_and_migrate(
        &mut self,
        to: Option<(&str, GuestWardenEndpoint)>,
    ) -> Result<(), MoveError> {
        self.fall_back_all().await?;
        let location = match to {
            // Every migration home passes this check, whatever requested it.
            None if !self.family.may_come_home() => return Err(MoveError::ConfinedCannotReturn),
            None => Location::Home,
            Some((node, accept)) => self.dial_guest(node, accept).await?,
        };
        self.run_handoff(HomeEvent::MigrationRequested(location)).await
    }

    /// Performs the steps that follow from a request for a migration or a recovery point.
    pub(super) async fn run_handoff(&mut self, request: HomeEvent) -> Result<(), MoveError> {
        self.handoff_state.decide(request);
        let mut outcome = None;
        loop {
            let Some(action) = self.handoff_state.pending_actions.pop_front() else {
                if let Some(outcome) = outcome.take() {
                    return outcome;
                }
                // The last message was not a valid reply to the pending request.
                let (location, request) =
                    self.handoff_state.placement().pending_request().ok_or(MoveError::NoMigration)?;
                self.handoff_state.decide(HomeEvent::RequestFailed(location, request));
                continue;
            };
            match action {
                HomeAction::RecordEpoch(epoch) => {
                    let event = match self.handoff_state.reserve_epochs(epoch) {
                        Ok(()) => HomeEvent::EpochRecorded,
                        Err(error) => {
                            self.current_move()?.error = Some(error);
                            HomeEvent::EpochNotRecorded
                        }
                    };
                    self.handoff_state.decide(event);
                }
                HomeAction::Send(location, request) => self.execute_step(location, request).await?,
                HomeAction::DismissGuest(guest, epoch) => {
                    failpoints::trigger_if_set("home", "to discard");
                    self.guests.dismiss(guest, epoch);
                    if !self.handoff_state.is_away() && self.family.deputy.is_none() {
                        self.clear_migration_state();
                    }
                }
                HomeAction::Migrated | HomeAction::Recovered => outcome = Some(self.finish_move()),
                HomeAction::PointFinished => {
                    outcome = Some(self.current_move()?.error.take().map_or(Ok(()), Err))
                }
                HomeAction::MigrationRefused(reason)
                | HomeAction::NotMigrated(reason)
                | HomeAction::FamilyLost(reason) => {
                    let earlier = outcome.and_then(Result::err);
                    outcome = Some(Err(self.current_move()?.take_error(reason, earlier)));
                }
            }
        }
    }

    /// Executes one migration step at a location, unless the placement state machine no longer awaits it, and passes
    /// the step's outcome to that state machine.
    async fn execute_step(&mut self, location: Location, request: HandoffRequest) -> Result<(), MoveError> {
        let is_awaited = !matches!(request, HandoffRequest::Discard(_));
        if is_awaited && !self.handoff_state.awaits_reply(location, request) {
            return Ok(());
        }
        tracing::debug!(?location, ?request, "starting a migration step");
        failpoints::trigger_if_set("home", &format!("to {}", request.name()));
        self.current_move()?.awaited_step = is_awaited.then_some((location, request));
        match request {
            HandoffRequest::Stop(_) => self.current_move()?.frozen_at = Some(Instant::now()),
            HandoffRequest::Start(epoch) => self.record_commit(epoch)?,
            _ => {}
        }
        let done = match location {
            Location::Home => self.step_at_home(request).await,
            Location::Guest(incarnation) if self.is_taking_point() => {
                self.step_of_point(incarnation, request).await
            }
            Location::Guest(incarnation) => self.step_at_guest(incarnation, request).await,
        };
        self.current_move()?.awaited_step = None;
        match done {
            Ok(None) => {}
            Ok(Some(reply)) => {
                if let HandoffReply::Running(_) = reply {
                    self.current_move()?.resumed_at.get_or_insert_with(Instant::now);
                }
                self.handoff_state.decide(HomeEvent::Replied(location, reply));
            }
            // The request was superseded, and the superseding event determines the outcome.
            Err(error) if is_awaited && !self.handoff_state.awaits_reply(location, request) => {
                let reason = describe(&error);
                tracing::debug!(?location, ?request, reason, "the migration step was superseded");
            }
            Err(error) => {
                // Points often fail, and the log is not rotated.
                if !self.is_taking_point() {
                    tracing::info!(?location, ?request, reason = describe(&error), "a migration step failed");
                }
                self.current_move()?.error = Some(error);
                self.handoff_state.decide(HomeEvent::RequestFailed(location, request));
            }
        }
        Ok(())
    }

    /// Returns whether the current operation is cancelled, because the body is lost, the migration step was superseded, or a
    /// recovery point takes too long.
    pub(super) fn is_cancelled(&self) -> bool {
        let step = self.current_move.as_ref().and_then(|moving| moving.awaited_step);
        self.handoff_state.placement().is_lost()
            || self
                .current_move
                .as_ref()
                .and_then(|moving| moving.point.as_ref())
                .is_some_and(PointAttempt::is_overdue)
            || step.is_some_and(|(location, request)| !self.handoff_state.awaits_reply(location, request))
    }

    /// Records that the migration is committed, before `Start` is sent to the destination.
    fn record_commit(&mut self, epoch: Epoch) -> Result<(), MoveError> {
        if let Err(error) = self.handoff_state.record_commit(epoch) {
            // The epoch is already reserved on disk, so the failure only misleads readers of the file.
            tracing::warn!(error = describe(error), "cannot write the committed epoch to the epoch file");
        }
        let executed = self.family.deputy.as_ref().map_or(0, |deputy| deputy.counts.with_side_effects);
        self.current_move()?.side_effects_at_commit = executed;
        failpoints::trigger_if_set("home", "committed");
        Ok(())
    }

    /// Completes a migration once the family runs at the destination and the source has been released.
    fn finish_move(&mut self) -> Result<(), MoveError> {
        self.family.effectful_calls_at_move = self.current_move()?.side_effects_at_commit;
        if self.current_guest().is_some() {
            self.on_running_at_guest();
        } else {
            self.finish_homecoming();
        }
        Ok(())
    }

    pub(super) fn is_taking_point(&self) -> bool {
        self.current_move.as_ref().is_some_and(|moving| moving.point.is_some())
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.current_move.as_ref().is_some_and(|moving| moving.point.is_none())
    }

    /// Returns the migration in progress.
    pub(super) fn current_move(&mut self) -> Result<&mut Migration, MoveError> {
        self.current_move.as_mut().ok_or(MoveError::NoMigration)
    }
}

impl Migration {
    pub(super) fn for_point(transfer: u64, point: PointAttempt) -> Migration {
        Migration { transfer, point: Some(point), ..Migration::default() }
    }

    /// Returns the error for a migration that has failed. `earlier` is the error that a previous call returned, if any.
    fn take_error(&mut self, reason: Reason, earlier: Option<MoveError>) -> MoveError {
        match reason {
            Reason::AlreadyMigrating => MoveError::MigrationInProgress,
            Reason::AlreadyThere => MoveError::AlreadyThere,
            Reason::AlreadyLost => MoveError::FamilyLost,
            Reason::LocationGone(_) => MoveError::GuestGone,
            _ => self.error.take().or(earlier).unwrap_or(MoveError::StepFailed),
        }
    }
}
