//! Takes new recovery points of a family while it stays at its guest.
//!
//! When the [schedule](handoff::point_schedule) has one due, home asks the guest for the family's size. If the point is
//! worth its cost, the guest freezes the family and sends its image and changed pages. The family resumes once home has
//! accepted or refused them, so home's files are in the state that belongs to the image.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::decide::HomeEvent;
use handoff::point_schedule::{FamilySize, POINT_TIME_MAX, PointNeed, PointSchedule};
use handoff::{HandoffReply, HandoffRequest, Incarnation, StateDigest};
use ipc_home::deputy::Deputy;
use machine::pid::LocalPid;
use machine::priority::PriorityBoost;
use migration::cpu;
use migration::travel::image::FamilyImage;
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout_at};
use transport::Epoch;

use super::{Point, PointMemory, RecoveryError};
use crate::bulk::{PointSink, TransferError};
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::events::Event;
use crate::home::moves::Migration;
use crate::messages::{PointRequest, ToGuest, ToHome};
use crate::point_store::{Destination, PendingMemory, PointWriter, StoreError, StoredMemory};
use crate::{describe, failpoints};

/// The state that outlasts a single point.
pub(super) struct LaterPoints {
    schedule: PointSchedule,
    /// The coverage's count of changes when the schedule was last updated.
    change_count: u64,
    stage: Stage,
    /// When the latest point was taken or found to be impossible.
    attempted_at: Instant,
    /// The transfer and memory of the latest point from a guest. The next one inherits its pages even if it covers nothing.
    accepted: Option<(u64, Arc<StoredMemory>)>,
}

/// How far the next point has come.
enum Stage {
    Unscheduled,
    /// A timer expires at this time. Dropping the task cancels it.
    Waiting(Instant, #[expect(dead_code, reason = "it is only dropped")] JoinSet<()>),
    /// This guest has been asked for the family's size.
    Measuring(Incarnation),
    Due(FamilySize),
}

/// A point that is being taken.
pub(in crate::home) struct PointAttempt {
    /// When the family must resume without it. That step itself has no deadline.
    deadline: Option<Instant>,
    memory: Option<PendingMemory>,
}

impl PointAttempt {
    pub(in crate::home) fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

impl LaterPoints {
    pub(super) fn new() -> LaterPoints {
        let now = Instant::now();
        let schedule = PointSchedule::new(now);
        LaterPoints {
            schedule,
            change_count: 0,
            stage: Stage::Unscheduled,
            attempted_at: now,
            accepted: None,
        }
    }

    pub(super) fn on_coverage_ended(&mut self) {
        self.schedule.on_coverage_ended(Instant::now());
    }

    fn due_at(&self, need: PointNeed) -> Instant {
        failpoints::point_interval()
            .map_or_else(|| self.schedule.due_at(need), |interval| self.attempted_at + interval)
    }
}

impl HomeWarden {
    pub(in crate::home) fn is_point_due(&self) -> bool {
        self.recovery.later_points.as_ref().is_some_and(|points| matches!(points.stage, Stage::Due(_)))
    }

    fn point_need(&self) -> PointNeed {
        match &self.recovery.point {
            None => PointNeed::Uncovered,
            Some(_) if self.family.deputy.as_ref().is_some_and(|deputy| deputy.coverage.has_appends()) => {
                PointNeed::HasAppended
            }
            Some(point) => PointNeed::Refresh(point.taken_at),
        }
    }

    /// Returns whether a point could succeed now. Whatever prevents it ends with an event.
    fn is_ready_for_point(&self) -> bool {
        let is_ready = |deputy: &Deputy| !deputy.is_empty() && deputy.is_ready_for_point();
        self.current_move.is_none()
            && self.handoff_state.placement().is_settled()
            && self.current_guest().is_some_and(|guest| guest.link.is_in_contact())
            && !self.offloads.is_in_use()
            && !self.execs.has_waiting()
            && !self.execs.has_in_flight()
            && !self.auto_recall.has_failed()
            && !self.last_exit.has_begun
            && self.family.deputy.as_ref().is_some_and(is_ready)
    }

    /// Sets the timer for the next point, or asks for the family's size if that time has come.
    pub(super) fn schedule_next_point(&mut self) {
        let (now, need, guest) = (Instant::now(), self.point_need(), self.current_incarnation());
        let (Some(points), Some(deputy)) = (&mut self.recovery.later_points, &self.family.deputy) else {
            return;
        };
        let change_count = deputy.coverage.change_count();
        if std::mem::replace(&mut points.change_count, change_count) != change_count {
            points.schedule.on_change(now);
        }
        let due = points.due_at(need);
        match points.stage {
            // The timer is not moved for each effect, but set again when it expires.
            Stage::Waiting(expiry, _) if now < expiry && expiry <= due => return,
            Stage::Measuring(asked) if Some(asked) == guest => return,
            Stage::Due(_) => return,
            _ if now < due => {
                let (mut timer, events) = (JoinSet::new(), self.inbox.sender.clone());
                timer.spawn_local(async move {
                    sleep_until(due.into()).await;
                    drop(events.send(Event::PointTimer));
                });
                points.stage = Stage::Waiting(due, timer);
                return;
            }
            _ => points.stage = Stage::Unscheduled,
        }
        if let Some(guest) = guest.filter(|_| self.is_ready_for_point())
            && self.guests.send(guest, ToGuest::Measure).is_ok()
            && let Some(points) = &mut self.recovery.later_points
        {
            points.stage = Stage::Measuring(guest);
        }
    }

    /// Decides whether to take the point that is due, given the guest's reply to `Measure`.
    pub(in crate::home) fn on_family_measured(&mut self, size: FamilySize, has_shared_memory: bool) {
        let (now, need) = (Instant::now(), self.point_need());
        let obstacle = match () {
            () if has_shared_memory => Some(StoreError::UnsupportedMemory.into()),
            () => (!self.may_run_at_home()).then_some(RecoveryError::MayNotRunAtHome),
        };
        let is_awaited = |points: &&mut LaterPoints| matches!(points.stage, Stage::Measuring(_));
        let Some(points) = self.recovery.later_points.as_mut().filter(is_awaited) else { return };
        points.stage = Stage::Unscheduled;
        if let Some(obstacle) = obstacle {
            points.attempted_at = now;
            points.schedule.postpone(now);
            self.explain_missing_point(obstacle);
        } else if points.due_at(need) <= now
            && (failpoints::point_interval().is_some() || points.schedule.admit(now, need, size))
        {
            points.stage = Stage::Due(size);
        }
    }

    fn explain_missing_point(&mut self, reason: RecoveryError) {
        if self.recovery.point.is_none() {
            self.recovery.uncovered_for = Some(reason);
        }
    }

    /// Takes the point that is due, handling other events in the meantime.
    pub(in crate::home) async fn take_point(&mut self) {
        let Some(points) = &mut self.recovery.later_points else { return };
        let Stage::Due(size) = std::mem::replace(&mut points.stage, Stage::Unscheduled) else { return };
        if self.is_ready_for_point() {
            let started = Instant::now();
            let outcome = self.run_point(started + POINT_TIME_MAX).await;
            let (cost, has_succeeded) = (started.elapsed(), outcome.is_ok());
            if let Some(points) = &mut self.recovery.later_points {
                points.attempted_at = Instant::now();
                points.schedule.on_attempt(points.attempted_at, size, cost, has_succeeded);
            }
            match outcome {
                Ok(sent_bytes) => tracing::debug!(?cost, size.bytes, sent_bytes, "took a recovery point"),
                Err(MoveError::Store(error)) => self.explain_missing_point(error.into()),
                Err(error) => {
                    tracing::debug!(?cost, reason = describe(error), "cannot take a recovery point")
                }
            }
        }
        self.update_recovery();
    }

    /// Returns the number of bytes that the guest has sent.
    async fn run_point(&mut self, deadline: Instant) -> Result<u64, MoveError> {
        let _priority_boost = PriorityBoost::start();
        let point = PointAttempt { deadline: Some(deadline), memory: None };
        self.current_move = Some(Migration::for_point(self.transfers.next_id(), point));
        let outcome = self.run_handoff(HomeEvent::PointRequested).await;
        self.transfers.stop_receiving();
        // An open connection's keep-alives would wake both wardens.
        self.transfers.pages_thread.iter().for_each(|bulk| bulk.stop_sending());
        let done = self.current_move.take().ok_or(MoveError::NoMigration)?;
        self.replay_deferred_calls();
        outcome.map(|()| done.transfer_stats.wire_bytes)
    }

    /// Executes one step of a point.
    pub(in crate::home) async fn step_of_point(
        &mut self,
        guest: Incarnation,
        request: HandoffRequest,
    ) -> Result<Option<HandoffReply>, MoveError> {
        self.guests.replies.drop_step_replies(guest);
        let done = match request {
            HandoffRequest::Copy(epoch) => {
                self.connect_for_point(guest, epoch).await.map(|()| Some(HandoffReply::Copied(epoch)))
            }
            HandoffRequest::Stop(_) => self.step_at_guest(guest, request).await,
            HandoffRequest::Take(epoch) => {
                self.receive_point(guest, epoch).await.map(|digest| Some(HandoffReply::Taken(epoch, digest)))
            }
            _ => {
                self.current_point()?.deadline = None;
                return self.step_at_guest(guest, request).await;
            }
        };
        let is_overdue = self.current_point()?.is_overdue();
        done.map_err(|error| if is_overdue { MoveError::NoAnswer(POINT_TIME_MAX) } else { error })
    }

    fn current_point(&mut self) -> Result<&mut PointAttempt, MoveError> {
        self.current_move()?.point.as_mut().ok_or(MoveError::NoMigration)
    }

    async fn connect_for_point(&mut self, guest: Incarnation, epoch: Epoch) -> Result<(), MoveError> {
        let transfer = self.current_move()?.transfer;
        let accepted = self.recovery.later_points.as_ref().and_then(|points| points.accepted.clone());
        let point =
            Some(PointRequest { accepted_transfer: accepted.as_ref().map(|(transfer, _)| *transfer) });
        let destination = match accepted {
            Some((_, memory)) => Destination::Beside(memory),
            None => self.new_point_file(transfer)?,
        };
        let (writer, memory) = PointWriter::start(destination)?;
        self.current_point()?.memory = Some(memory);
        self.prepare_to_receive_memory().await?;
        let pids = self.family.pids().into_iter().map(LocalPid::to_home_pid_at_home).collect();
        self.transfers.ensure_thread()?.expect_point(PointSink::new(transfer, pids, writer));
        let (pages, key) = (self.current_move()?.receiver_address, self.context.key.hash());
        let pages = pages.ok_or(MoveError::NotPrepared)?;
        self.guests.send(guest, ToGuest::Copy { epoch, pages, key, transfer, rounds: false, point })?;
        self.wait_for_reply(guest, HandoffRequest::Copy(epoch)).await.map(drop)
    }

    /// Captures the frozen family, and makes that state its point if it fits the deputies.
    async fn receive_point(&mut self, guest: Incarnation, epoch: Epoch) -> Result<StateDigest, MoveError> {
        let transfer = self.current_move()?.transfer;
        self.guests.send(guest, ToGuest::Take { epoch, transfer })?;
        let reply = self.wait_for_reply(guest, HandoffRequest::Take(epoch)).await?;
        let ToHome::Taken { digest, family: mut image, sent, .. } = reply else {
            return Err(MoveError::NoImage);
        };
        self.current_move()?.transfer_stats += sent;
        cpu::check_registers(&image)?;
        let deadline = self.current_point()?.deadline.ok_or(MoveError::NoMigration)?;
        let memory = timeout_at(deadline.into(), self.wait_for_point_memory(&image, digest)).await;
        let memory = Arc::new(memory.map_err(|_| StoreError::Incomplete)??);
        let has_caught_up =
            |home: &mut HomeWarden| home.family.deputy.as_ref()?.has_caught_up_with(&image).then_some(());
        self.run_until_deadline((Instant::now() + CATCH_UP_TIME_MAX).into(), has_caught_up).await;

        // No event is handled from here on, so the checks stay true.
        let is_unchanged = !self.is_cancelled() && !self.execs.has_waiting() && !self.execs.has_in_flight();
        let deputy = self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        if !is_unchanged || !deputy.fit_point(&mut image) {
            return Err(MoveError::PointOutdated);
        }
        deputy.start_coverage(&image);
        let clocks = self.guests.get_mut(guest).and_then(|guest| guest.clocks_at_freeze.take());
        if let Some(points) = &mut self.recovery.later_points {
            points.accepted = Some((transfer, Arc::clone(&memory)));
        }
        self.recovery.point = Some(Point::new(image, clocks, PointMemory::Written(memory)));
        (self.recovery.uncovered_for, self.recovery.memory_claim) = (None, None);
        Ok(digest)
    }

    /// Waits until the memory that belongs to this image has arrived intact and has been written.
    async fn wait_for_point_memory(
        &mut self,
        image: &FamilyImage,
        digest: StateDigest,
    ) -> Result<StoredMemory, MoveError> {
        let transfer = self.current_move()?.transfer;
        let received = self.transfers.ensure_thread()?.wait_complete(transfer);
        if self.wait_for_transfer(received).await?.finish_with(image).map(StateDigest)? != digest {
            return Err(TransferError::DigestMismatch.into());
        }
        let written = self.current_point()?.memory.take().ok_or(MoveError::NotPrepared)?;
        self.run_unless_cancelled(async { Ok(written.await.map_err(|_| StoreError::Incomplete)??) }).await
    }
}

/// How long a frozen family waits for its last messages to reach the deputies.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(20);
