//! Schedules new recovery points of a family while it stays at its guest.
//!
//! When the [schedule](handoff::point_schedule) has one due, home asks the guest for the family's size, and
//! takes the point if it is worth its cost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::Incarnation;
use handoff::point_schedule::{FamilySize, PointNeed, PointSchedule};
use ipc_home::deputy::Deputy;
use machine::procfs;
use machine::time_namespace::Clocks;
use migration::travel::image::FamilyImage;
use tokio::task::JoinSet;

use super::kept_pages::KeptPages;
use super::{Point, Recovery, RecoveryError, may_run_at_home, new_point_file};
use crate::files::TransientLock;
use crate::home::{Event, EventSender, Family, Guest, MoveError, MoveResult};
use crate::messages::{PointRequest, ToGuest};
use crate::point_store::{Destination, StoreError, StoredMemory};
use crate::timer::send_at;
use crate::{describe, failpoints};

/// The state that outlasts a single point.
pub(super) struct LaterPoints {
    events: EventSender,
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
    pub(super) fn new(events: EventSender) -> LaterPoints {
        let now = Instant::now();
        let schedule = PointSchedule::new(now);
        LaterPoints { events, schedule, change_count: 0, stage: Stage::Unscheduled, attempted_at: now }
    }

    pub(super) fn on_coverage_ended(&mut self) {
        self.schedule.on_coverage_ended(Instant::now());
    }

    fn due_at(&self, need: PointNeed) -> Instant {
        failpoints::point_interval()
            .map_or_else(|| self.schedule.due_at(need), |interval| self.attempted_at + interval)
    }
}

impl Recovery {
    pub(crate) fn is_point_due(&self) -> bool {
        self.later_points.as_ref().is_some_and(|points| matches!(points.stage, Stage::Due(_)))
    }

    fn point_need(&self, deputy: Option<&Deputy>) -> PointNeed {
        match &self.point {
            None => PointNeed::Uncovered,
            Some(point) if point.has_stream_writes => PointNeed::Uncovered,
            Some(point) if deputy.is_some_and(|deputy| deputy.coverage.has_appends()) => {
                PointNeed::HasAppended(point.taken_at)
            }
            Some(point) => PointNeed::Refresh(point.taken_at),
        }
    }

    /// Sets the timer for the next point. Returns true if that time has come, and the family's size is needed.
    pub(crate) fn schedule_next_point(&mut self, deputy: &Deputy, guest: Option<&Guest>) -> bool {
        let (now, need) = (Instant::now(), self.point_need(Some(deputy)));
        let Some(points) = &mut self.later_points else { return false };
        let change_count = deputy.coverage.change_count();
        if std::mem::replace(&mut points.change_count, change_count) != change_count {
            points.schedule.on_change(now);
        }
        let due = points.due_at(need);
        match points.stage {
            // The timer is not moved for each effect, but set again when it expires.
            Stage::Waiting(expiry, _) if now < expiry && expiry <= due => {}
            Stage::Measuring(asked) if guest.is_some_and(|guest| guest.incarnation == asked) => {}
            Stage::Due(_) => {}
            _ if now < due => {
                let mut timer = JoinSet::new();
                timer.spawn_local(send_at(due, Event::PointTimer, points.events.clone()));
                points.stage = Stage::Waiting(due, timer);
            }
            _ => points.stage = Stage::Unscheduled,
        }
        matches!(points.stage, Stage::Unscheduled)
    }

    pub(crate) fn ask_for_size(&mut self, guest: &Guest) {
        guest.send(ToGuest::Measure);
        self.later_points.iter_mut().for_each(|points| points.stage = Stage::Measuring(guest.incarnation));
    }

    /// Decides whether to take the point that is due, given the guest's reply to `Measure`.
    pub(crate) fn on_measured(&mut self, size: FamilySize, has_large_shared_memory: bool, family: &Family) {
        let (now, need) = (Instant::now(), self.point_need(family.deputy.as_ref()));
        let obstacle = match has_large_shared_memory {
            true => Some(StoreError::UnsupportedMemory.into()),
            false => (!may_run_at_home(family)).then_some(RecoveryError::MayNotRunAtHome),
        };
        let is_awaited = |points: &&mut LaterPoints| matches!(points.stage, Stage::Measuring(_));
        let Some(points) = self.later_points.as_mut().filter(is_awaited) else { return };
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
        if self.point.is_none() {
            self.uncovered_for = Some(reason);
        }
    }

    /// Returns the family's size if a point is due, which it then no longer is.
    pub(crate) fn take_due_point(&mut self) -> Option<FamilySize> {
        let stage = std::mem::replace(&mut self.later_points.as_mut()?.stage, Stage::Unscheduled);
        if let Stage::Due(size) = stage { Some(size) } else { None }
    }

    /// Returns the right to take a point now, or postpones it. A user's points take turns, so that many families cannot
    /// fill home's link and disk with them. Small families have more turns, because the workers of a pool all need one
    /// at the same time.
    pub(crate) fn take_turn(&mut self, size: FamilySize, family: &Family) -> Option<TransientLock> {
        let (uid, dir) = (procfs::real_uid(family.representative_pid()), family.context.wardens_dir());
        let turn = uid.and_then(|uid| {
            let count = if size.bytes <= SMALL_FAMILY_BYTES { SMALL_FAMILY_TURNS } else { 1 };
            let take = |turn| TransientLock::try_take(dir.join(format!("{uid}-{turn}.point-turn")));
            (0..count).rev().find_map(|turn| take(turn).transpose()).transpose()
        });
        let points = self.later_points.as_mut()?;
        let now = Instant::now();
        match turn {
            Ok(Some(turn)) => return Some(turn),
            Ok(None) => points.schedule.wait_for_turn(now),
            Err(_) => points.schedule.postpone(now),
        }
        points.attempted_at = now;
        None
    }

    /// Returns what to ask of the guest for a point, and where to store the pages that it sends.
    pub(crate) fn plan_point(
        &self,
        transfer: u64,
        family: &Family,
    ) -> Result<(PointRequest, Destination), StoreError> {
        let destination = match self.pages.written() {
            Ok(memory) => Destination::Beside(Arc::clone(memory)),
            Err(_) => new_point_file(transfer, family)?,
        };
        Ok((PointRequest { accepted_transfer: self.pages.inheritable_transfer() }, destination))
    }

    pub(crate) fn replace_point(
        &mut self,
        image: FamilyImage,
        clocks: Option<Clocks>,
        transfer: u64,
        memory: StoredMemory,
    ) {
        self.point = Some(Point::new(image, clocks));
        self.pages = KeptPages::of_later_point(transfer, memory);
        (self.uncovered_for, self.memory_claim) = (None, None);
    }

    /// Records an attempt to take a point. Its outcome is the number of bytes that the guest has sent.
    pub(crate) fn on_attempt(&mut self, size: FamilySize, cost: Duration, outcome: MoveResult<u64>) {
        if let Some(points) = &mut self.later_points {
            points.attempted_at = Instant::now();
            points.schedule.on_attempt(points.attempted_at, size, cost, outcome.is_ok());
        }
        match outcome {
            Ok(sent_bytes) => tracing::debug!(?cost, size.bytes, sent_bytes, "took a recovery point"),
            Err(MoveError::Store(StoreError::Damaged)) => self.pages.stop_inheriting(),
            Err(MoveError::Store(error)) => {
                // The useless pages may be what takes the room.
                if matches!(error, StoreError::NoSpace) && self.point.is_none() {
                    self.pages = KeptPages::default();
                }
                self.explain_missing_point(error.into());
            }
            Err(error) => tracing::debug!(?cost, reason = describe(error), "cannot take a recovery point"),
        }
    }
}

const SMALL_FAMILY_BYTES: u64 = 32 << 20;
const SMALL_FAMILY_TURNS: u32 = 3;
