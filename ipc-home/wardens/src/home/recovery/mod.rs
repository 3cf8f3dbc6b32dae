//! Keeps a *recovery point* of a family that is away, from which it [continues at home](restore) if its guest is lost
//! while it is [covered](ipc_home::deputy::Coverage). The first point is the state in which it left, and
//! [later ones](later_points) replace it.

mod holders;
mod kept_pages;
mod later_points;
mod rehearsal;
mod restore;

use std::time::{Duration, Instant};

use ipc_home::deputy::{Deputy, Divergence, Uncovered};
use machine::procfs;
use machine::time_namespace::Clocks;
use migration::travel::image::FamilyImage;

use self::kept_pages::KeptPages;
use self::later_points::LaterPoints;
pub(super) use self::rehearsal::finish_rehearsal;
pub(super) use self::restore::finish_replay;
use super::{EventSender, Family, Guest, Migration, MoveError};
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
}

struct Point {
    image: FamilyImage,
    taken_at: Instant,
    taken_unix_ms: u64,
    /// The latest time that the family can have seen at its guest.
    clocks: Option<Clocks>,
    /// Whether the family has appended to files since.
    needs_replay: bool,
    /// Whether it has written to a stream since. A replay of that often fails, so the next point is as urgent as after an effect.
    has_stream_writes: bool,
    /// The earliest time for the next rehearsal.
    next_rehearsal_at: Instant,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum RecoveryError {
    #[error(transparent)]
    Uncovered(#[from] Uncovered),
    #[error(transparent)]
    Replay(#[from] Divergence),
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
    #[error("it is being recovered at home, where it repeats its appends to files")]
    Replaying,
    #[error("its deputies could not be taken back to their present state")]
    Irreversible,
    #[error("its guest answers again, or its deputies are needed")]
    Superseded,
}

impl Point {
    fn new(image: FamilyImage, clocks: Option<Clocks>) -> Point {
        Point {
            image,
            taken_at: Instant::now(),
            taken_unix_ms: machine::clock::unix_ms(),
            clocks,
            needs_replay: false,
            has_stream_writes: false,
            next_rehearsal_at: Instant::now(),
        }
    }

    fn patience(&self, silence: Duration) -> Duration {
        self.taken_at.elapsed().saturating_sub(silence).max(PATIENCE_MIN)
    }
}

impl Recovery {
    pub(super) fn is_enabled(&self) -> bool {
        self.later_points.is_some()
    }

    pub(super) fn has_point(&self) -> bool {
        self.point.is_some()
    }

    /// Returns how long a covered family waits in all for a guest that has been silent for `silence`: as long as the work
    /// that a recovery would repeat. A short outage therefore never discards hours of work.
    pub(super) fn patience(&self, silence: Duration) -> Option<Duration> {
        // A replay can fail, so only a rehearsal that has caught up is a reason to give up a guest that may still answer.
        Some(self.point.as_ref().filter(|point| !point.needs_replay)?.patience(silence))
    }

    /// Returns what users see of the family's coverage, or `None` if recovery is off.
    pub(super) fn status(&self) -> Option<RecoveryStatus> {
        let uncovered = || Some(RecoveryStatus::Uncovered(describe(self.uncovered_for.as_ref()?).into()));
        self.point.as_ref().map(|point| RecoveryStatus::CoveredSince(point.taken_unix_ms)).or_else(uncovered)
    }

    /// Starts recovery for a family whose processes have just become deputies.
    pub(super) fn start(&mut self, departure: &mut Migration, family: &mut Family, events: &EventSender) {
        // The program may have been confined during pre-copy.
        let may_run_at_home = may_run_at_home(family);
        let Some(deputy) = &mut family.deputy else { return };
        deputy.coverage.start(departure.image());
        *self = Recovery { later_points: Some(LaterPoints::new(events.clone())), ..Recovery::default() };
        match departure.point_memory.take().filter(|_| may_run_at_home) {
            Some(memory) => {
                self.point = Some(Point::new(departure.image().clone(), None));
                self.pages = KeptPages::of_departure(departure.transfer(), memory);
            }
            None if may_run_at_home => self.drop_point(Uncovered::NoPoint.into(), deputy),
            None => self.drop_point(RecoveryError::MayNotRunAtHome, deputy),
        }
    }

    /// Frees the point once it is useless, or before the disk is full.
    pub(super) fn update(
        &mut self,
        deputy: &mut Deputy,
        has_channels: bool,
        guest: Option<&Guest>,
        is_lost: bool,
    ) {
        if has_channels && deputy.coverage.check().is_ok() {
            deputy.coverage.end("a direct channel");
        }
        let is_check_due = self.checked_at.is_none_or(|at| at.elapsed() >= FILE_CHECK_INTERVAL);
        let stored = self.pages.poll().map_err(RecoveryError::from);
        if let Some(point) = &mut self.point {
            // Only an effect or a recall lets further processes use the memory, so one check is enough until the recovery.
            if !point.needs_replay && deputy.coverage.has_appends() {
                point.needs_replay = true;
                deputy.check_memory_for_replay();
            }
            if !point.has_stream_writes && deputy.coverage.has_stream_writes() {
                point.has_stream_writes = true;
                self.later_points.iter_mut().for_each(LaterPoints::on_coverage_ended);
            }
            if is_check_due {
                deputy.coverage.check_files();
                if holders::has_active_parent(deputy) {
                    deputy.coverage.end_for(Uncovered::SharedFile);
                }
            }
            if let Err(error) = stored.and(deputy.coverage.check().map_err(RecoveryError::from)) {
                self.drop_point(error, deputy);
            }
        }
        if is_check_due {
            self.checked_at = Some(Instant::now());
            let is_needed_soon = is_lost || guest.is_some_and(|guest| !guest.link.is_in_contact());
            if !is_needed_soon && self.pages.written().is_ok_and(|memory| memory.is_disk_short()) {
                self.pages = KeptPages::default();
                self.drop_point(StoreError::NoSpace.into(), deputy);
            }
        }
    }

    fn drop_point(&mut self, reason: RecoveryError, deputy: &mut Deputy) {
        tracing::debug!(reason = describe(&reason), "the family is not covered");
        deputy.coverage.end_for(Uncovered::NoPoint);
        self.later_points.iter_mut().for_each(LaterPoints::on_coverage_ended);
        self.pages.on_coverage_ended();
        (self.point, self.memory_claim, self.uncovered_for) = (None, None, Some(reason));
    }
}

/// Returns whether the memory that home is about to send becomes a recovery point.
pub(super) fn departs_with_point(family: &Family) -> bool {
    family.deputy.is_none() && family.recovery_dir().is_some() && may_run_at_home(family)
}

/// Starts to store the memory of a departure, unless recovery is off or the family could not run at home.
pub(super) fn start_departure_point(transfer: u64, family: &Family) -> Option<(PointWriter, PendingMemory)> {
    if !departs_with_point(family) {
        return None;
    }
    new_point_file(transfer, family)
        .and_then(|destination| Ok(PointWriter::start(destination)?))
        .inspect_err(|error| tracing::info!(%error, "the family leaves without a recovery point"))
        .ok()
}

fn new_point_file(transfer: u64, family: &Family) -> Result<Destination, StoreError> {
    let dir = family.recovery_dir().ok_or(StoreError::NoSpace)?;
    let uid = procfs::real_uid(family.representative_pid())?;
    Ok(Destination::NewFile(DiskQuota::new(dir, uid, &family.context.settings.control_socket, transfer)?))
}

fn may_run_at_home(family: &Family) -> bool {
    family.may_come_home() && !family.context.away_mark().exists()
}

/// The shortest interval between two checks of the files that a covered family has used. Only the check at a recovery is
/// needed for safety; the others lead to a new point sooner.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest silence after which a covered family's guest is given up.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
