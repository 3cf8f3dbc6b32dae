//! Keeps a *recovery point* of a family that is away, from which it [continues at home](restore) if its guest is lost
//! while it is [covered](ipc_home::deputy::Coverage). The first point is the state in which it left, and
//! [later ones](later_points) replace it.

mod holders;
mod kept_pages;
mod later_points;
mod point_steps;
mod restore;

use std::time::{Duration, Instant};

use ipc_home::deputy::Uncovered;
use machine::procfs;
use migration::travel::image::FamilyImage;

use self::kept_pages::KeptPages;
use self::later_points::LaterPoints;
pub(super) use self::point_steps::PointAttempt;
use super::HomeWarden;
use super::error::MoveError;
use crate::clocks::Clocks;
use crate::control::RecoveryStatus;
use crate::describe;
use crate::point_store::{Destination, DiskQuota, PendingMemory, PointWriter, StoreError};
use crate::size_claim::SizeClaim;

/// The state of recovery since the family left home.
#[derive(Default)]
pub(super) struct Recovery {
    point: Option<Point>,
    /// The memory of `point`, or of the last one.
    pages: KeptPages,
    /// Why the family has no point, if it should have one.
    uncovered_for: Option<RecoveryError>,
    /// This is `None` if recovery is off.
    later_points: Option<LaterPoints>,
    /// Home's memory for the point, from the decision to recover.
    memory_claim: Option<SizeClaim>,
    /// When the disk, and the files that the family has used, were last checked.
    checked_at: Option<Instant>,
    /// Why a lost family has not been recovered.
    pub(super) failure: Option<String>,
}

struct Point {
    image: FamilyImage,
    taken_at: Instant,
    taken_unix_ms: u64,
    /// The latest time that the family can have seen at its guest.
    clocks: Option<Clocks>,
}

#[derive(Debug, thiserror::Error)]
enum RecoveryError {
    #[error(transparent)]
    Uncovered(#[from] Uncovered),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Restore(#[from] MoveError),
    #[error("it is confined, or its memory is reserved only at its guest")]
    MayNotRunAtHome,
    #[error("the home node has too little memory for it")]
    NoMemory,
    #[error("the home node's clocks are behind its own")]
    ClocksBehind,
}

impl Point {
    fn new(image: FamilyImage, clocks: Option<Clocks>) -> Point {
        Point { image, taken_at: Instant::now(), taken_unix_ms: machine::clock::unix_ms(), clocks }
    }
}

impl Recovery {
    pub(super) fn has_point(&self) -> bool {
        self.point.is_some()
    }

    /// Returns how long a covered family waits in all for a guest that has been silent for `silence`: as long as the work
    /// that a recovery would repeat. A short outage therefore never discards hours of work.
    pub(super) fn patience(&self, silence: Duration) -> Option<Duration> {
        Some(self.point.as_ref()?.taken_at.elapsed().saturating_sub(silence).max(PATIENCE_MIN))
    }

    /// Returns what users see of the family's coverage, or `None` if recovery is off.
    pub(super) fn status(&self) -> Option<RecoveryStatus> {
        let uncovered = || Some(RecoveryStatus::Uncovered(describe(self.uncovered_for.as_ref()?).into()));
        self.point.as_ref().map(|point| RecoveryStatus::CoveredSince(point.taken_unix_ms)).or_else(uncovered)
    }
}

impl HomeWarden {
    /// Returns whether the memory that home is about to send becomes a recovery point.
    pub(super) fn departs_with_point(&self) -> bool {
        self.family.deputy.is_none() && self.family.recovery_dir().is_some() && self.may_run_at_home()
    }

    /// Starts to store the memory of a departure, unless recovery is off or the family could not run at home.
    pub(super) fn start_departure_point(&self, transfer: u64) -> Option<(PointWriter, PendingMemory)> {
        if !self.departs_with_point() {
            return None;
        }
        self.new_point_file(transfer)
            .and_then(|destination| Ok(PointWriter::start(destination)?))
            .inspect_err(|error| tracing::info!(%error, "the family leaves without a recovery point"))
            .ok()
    }

    fn new_point_file(&self, transfer: u64) -> Result<Destination, StoreError> {
        let settings = &self.context.settings;
        let dir = self.family.recovery_dir().ok_or(StoreError::NoSpace)?;
        let uid = procfs::real_uid(self.family.representative_pid())?;
        Ok(Destination::NewFile(DiskQuota::new(dir, uid, &settings.control_socket, transfer)?))
    }

    /// Starts recovery for a family whose processes have just become deputies.
    pub(super) fn start_recovery(
        &mut self,
        image: FamilyImage,
        transfer: u64,
        memory: Option<PendingMemory>,
    ) {
        // The program may have been confined during pre-copy.
        let may_run_at_home = self.may_run_at_home();
        let Some(deputy) = &mut self.family.deputy else { return };
        deputy.start_coverage(&image);
        self.recovery = Recovery { later_points: Some(LaterPoints::new()), ..Recovery::default() };
        match memory.filter(|_| may_run_at_home) {
            Some(memory) => {
                self.recovery.point = Some(Point::new(image, None));
                self.recovery.pages = KeptPages::of_departure(transfer, memory);
            }
            None if may_run_at_home => self.drop_point(Uncovered::NoPoint.into()),
            None => self.drop_point(RecoveryError::MayNotRunAtHome),
        }
        self.update_recovery();
    }

    fn may_run_at_home(&self) -> bool {
        self.family.may_come_home() && !self.context.away_mark().exists()
    }

    /// Frees the point once it is useless, and schedules the next. This must follow every event, so that no direct
    /// channel is missed.
    pub(super) fn update_recovery(&mut self) {
        let Some(deputy) = self.family.deputy.as_mut().filter(|_| self.recovery.later_points.is_some())
        else {
            return;
        };
        if self.offloads.is_in_use() && deputy.coverage.check().is_ok() {
            deputy.coverage.end("a direct channel");
        }
        let is_check_due = self.recovery.checked_at.is_none_or(|at| at.elapsed() >= FILE_CHECK_INTERVAL);
        let stored = self.recovery.pages.poll().map_err(RecoveryError::from);
        if self.recovery.point.is_some() {
            if is_check_due {
                deputy.check_covered_files();
                if holders::has_active_parent(deputy) {
                    deputy.coverage.end_for(Uncovered::SharedFile);
                }
            }
            if let Err(error) = stored.and(deputy.coverage.check().map_err(RecoveryError::from)) {
                self.drop_point(error);
            }
        }
        if is_check_due {
            self.recovery.checked_at = Some(Instant::now());
            self.free_disk_if_short();
        }
        self.schedule_next_point();
    }

    /// Gives up the family's stored pages before the disk is full, unless they are about to be needed.
    fn free_disk_if_short(&mut self) {
        let is_needed = self.handoff_state.placement().is_lost() || self.guest_silence().is_some();
        if !is_needed && self.recovery.pages.written().is_ok_and(|memory| memory.is_disk_short()) {
            self.recovery.pages = KeptPages::default();
            self.drop_point(StoreError::NoSpace.into());
        }
    }

    fn drop_point(&mut self, reason: RecoveryError) {
        tracing::debug!(reason = describe(&reason), "the family is not covered");
        if let Some(deputy) = &mut self.family.deputy {
            deputy.coverage.end_for(Uncovered::NoPoint);
        }
        if let Some(later_points) = &mut self.recovery.later_points {
            later_points.on_coverage_ended();
        }
        self.recovery.pages.on_coverage_ended();
        (self.recovery.point, self.recovery.memory_claim) = (None, None);
        self.recovery.uncovered_for = Some(reason);
    }
}

/// The shortest interval between two checks of the files that a covered family has used. Only the check at a recovery is
/// needed for safety; the others lead to a new point sooner.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest silence after which a covered family's guest is given up.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
