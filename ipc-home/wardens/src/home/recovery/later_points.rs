//! Schedules new recovery points of a family while it stays at its guest.
//!
//! When the [schedule](handoff::point_schedule) has one due, home asks the guest for the family's size, and
//! [takes the point](super::point_steps) if it is worth its cost.

use std::time::Instant;

use handoff::Incarnation;
use handoff::point_schedule::{FamilySize, POINT_TIME_MAX, PointNeed, PointSchedule};
use ipc_home::deputy::Deputy;
use machine::procfs;
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::RecoveryError;
use super::kept_pages::KeptPages;
use crate::files::TransientLock;
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::events::Event;
use crate::messages::ToGuest;
use crate::point_store::StoreError;
use crate::{describe, failpoints};

/// The state that outlasts a single point.
pub(super) struct LaterPoints {
    schedule: PointSchedule,
    /// The coverage's count of changes when the schedule was last updated.
    change_count: u64,
    stage: Stage,
    /// When the latest point was taken or found to be impossible.
    attempted_at: Instant,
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

impl LaterPoints {
    pub(super) fn new() -> LaterPoints {
        let now = Instant::now();
        let schedule = PointSchedule::new(now);
        LaterPoints { schedule, change_count: 0, stage: Stage::Unscheduled, attempted_at: now }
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
        let obstacle = match has_shared_memory {
            true => Some(StoreError::UnsupportedMemory.into()),
            false => (!self.may_run_at_home()).then_some(RecoveryError::MayNotRunAtHome),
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

    /// Returns the right to take a point now, or postpones it. A user's points take turns, so that many families cannot
    /// fill home's link and disk with them. Small families have more turns, because the workers of a pool all need one
    /// at the same time.
    fn take_turn(&mut self, size: FamilySize) -> Option<TransientLock> {
        let uid = procfs::real_uid(self.family.representative_pid());
        let turn = uid.and_then(|uid| {
            let count = if size.bytes <= SMALL_FAMILY_BYTES { SMALL_FAMILY_TURNS } else { 1 };
            let take = |turn| {
                TransientLock::try_take(self.context.wardens_dir().join(format!("{uid}-{turn}.point-turn")))
            };
            (0..count).rev().find_map(|turn| take(turn).transpose()).transpose()
        });
        let points = self.recovery.later_points.as_mut()?;
        let now = Instant::now();
        match turn {
            Ok(Some(turn)) => return Some(turn),
            Ok(None) => points.schedule.wait_for_turn(now),
            Err(_) => points.schedule.postpone(now),
        }
        points.attempted_at = now;
        None
    }

    /// Takes the point that is due, handling other events in the meantime.
    pub(in crate::home) async fn take_point(&mut self) {
        let Some(points) = &mut self.recovery.later_points else { return };
        let Stage::Due(size) = std::mem::replace(&mut points.stage, Stage::Unscheduled) else { return };
        if self.is_ready_for_point()
            && let Some(turn) = self.take_turn(size)
        {
            let started = Instant::now();
            let outcome = self.run_point(started + POINT_TIME_MAX, turn).await;
            let (cost, has_succeeded) = (started.elapsed(), outcome.is_ok());
            if let Some(points) = &mut self.recovery.later_points {
                points.attempted_at = Instant::now();
                points.schedule.on_attempt(points.attempted_at, size, cost, has_succeeded);
            }
            match outcome {
                Ok(sent_bytes) => tracing::debug!(?cost, size.bytes, sent_bytes, "took a recovery point"),
                Err(MoveError::Store(StoreError::Damaged)) => self.recovery.pages.stop_inheriting(),
                Err(MoveError::Store(error)) => {
                    // The useless pages may be what takes the room.
                    if matches!(error, StoreError::NoSpace) && self.recovery.point.is_none() {
                        self.recovery.pages = KeptPages::default();
                    }
                    self.explain_missing_point(error.into());
                }
                Err(error) => {
                    tracing::debug!(?cost, reason = describe(error), "cannot take a recovery point")
                }
            }
        }
        self.update_recovery();
    }
}

const SMALL_FAMILY_BYTES: u64 = 32 << 20;
const SMALL_FAMILY_TURNS: u32 = 3;
