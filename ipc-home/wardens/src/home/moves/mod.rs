//! The state of one migration or recovery point, and the parts of its steps that need no event loop.
//!
//! Each step runs between [`Migration::begin_step`] and [`Migration::end_step`]. Which step comes next is kept in the
//! [placement](handoff::placement).

pub(super) mod departure;
pub(super) mod staging;
pub(super) mod transfers;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use handoff::decide::HomeEvent;
use handoff::placement::Reason;
use handoff::point_schedule::POINT_TIME_MAX;
use handoff::{HandoffReply, HandoffRequest, Location, StateDigest};
use machine::pid::LocalPid;
use machine::procfs;
use migration::cpu::linker;
use migration::process::limits::Limits;
use migration::travel::image::{BodyRestrictions, FamilyImage};
use migration::travel::{digest, layout};
use transport::{Epoch, KeyHash};

use self::departure::Departure;
use self::transfers::Transfers;
use super::guests::replies::STEP_TIMEOUT;
use super::recovery::{departs_with_point, start_departure_point};
use super::{Family, Guest, HandoffState, MoveError, MoveResult};
use crate::bulk::{FinalRoundSummary, PendingReply, Source, TransferError, TransferStats};
use crate::control::{MoveReport, Sharing};
use crate::files::TransientLock;
use crate::messages::{PointRequest, PrepareRequest, ToGuest, ToHome};
use crate::point_store::PendingMemory;
use crate::{describe, failpoints, freezing};

/// A request, and the location that executes it.
type Step = (Location, HandoffRequest);

/// Why the family is being handed off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveKind {
    ToGuest,
    /// An agent has requested the return.
    ToHome,
    /// The family needs something that works only at home.
    AutoRecall,
    /// The family only sends a recovery point, and stays where it is.
    Point,
}

/// The migration or recovery point in progress. The default value means that there is none.
#[derive(Default)]
pub(super) struct Migration {
    /// Unlike the placement's destination, this stays set during a rollback.
    kind: Option<MoveKind>,
    /// Transfer ID, included in every memory frame.
    transfer: u64,
    /// When the destination was asked to prepare.
    asked_unix_ms: u64,
    /// Address of the memory receiver.
    receiver_address: Option<SocketAddr>,
    /// Statistics of the memory sent so far.
    transfer_stats: TransferStats,
    /// The processes that are leaving home, if home is the source.
    pub(super) departure: Departure,
    /// When the family must resume without its point, and the user's turn to take one. The step that resumes it has no
    /// deadline, and gives up the turn so that a silent guest does not keep it.
    point_limit: Option<(Instant, TransientLock)>,
    /// The copy of the memory that becomes the recovery point.
    pub(super) point_memory: Option<PendingMemory>,
    /// The captured image of the family.
    image: FamilyImage,
    /// The digest of the image and the memory, according to the source.
    digest: Option<StateDigest>,
    /// Whether the source guest had no process left to capture. The handoff still completes, with an empty family.
    has_family_ended: bool,
    /// The migration step whose reply is awaited, if any.
    awaited_step: Option<Step>,
    /// Number of forwarded system calls with lasting side effects that home had executed when this migration was
    /// committed.
    side_effects_at_commit: u64,
    /// The error of the failed step.
    error: Option<MoveError>,
    /// When the freezing of the family started.
    frozen_at: Option<Instant>,
    /// When the family resumed running after it was frozen for this migration.
    resumed_at: Option<Instant>,
}

impl Migration {
    pub(super) fn new(kind: MoveKind, transfer: u64, sharing: Sharing) -> Migration {
        Migration { kind: Some(kind), transfer, departure: Departure::new(sharing), ..Migration::default() }
    }

    pub(super) fn for_point(transfer: u64, deadline: Instant, turn: TransientLock) -> Migration {
        let (kind, point_limit) = (Some(MoveKind::Point), Some((deadline, turn)));
        Migration { kind, transfer, point_limit, ..Migration::default() }
    }

    /// Returns whether a migration or a point is in progress.
    pub(super) fn is_active(&self) -> bool {
        self.kind.is_some()
    }

    pub(super) fn is_point(&self) -> bool {
        self.kind == Some(MoveKind::Point)
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.is_active() && !self.is_point()
    }

    pub(super) fn is_to_home(&self) -> bool {
        matches!(self.kind, Some(MoveKind::ToHome | MoveKind::AutoRecall))
    }

    pub(super) fn transfer(&self) -> u64 {
        self.transfer
    }

    pub(super) fn image(&self) -> &FamilyImage {
        &self.image
    }

    /// Returns whether the current operation is cancelled, because the body is lost, the migration step was superseded, or a
    /// recovery point takes too long.
    pub(super) fn is_cancelled(&self, handoff: &HandoffState) -> bool {
        handoff.placement().is_lost() || self.is_overdue() || self.is_step_superseded(handoff)
    }

    fn is_overdue(&self) -> bool {
        self.point_deadline().is_some_and(|deadline| Instant::now() >= deadline)
    }

    fn is_step_superseded(&self, handoff: &HandoffState) -> bool {
        self.awaited_step.is_some_and(|(location, request)| !handoff.awaits_reply(location, request))
    }

    /// Returns the timeout for one step, which grows with the size of the family.
    pub(super) fn step_timeout(&self, family: &Family) -> Duration {
        let (processes, threads) = match &family.deputy {
            Some(deputy) => (deputy.pids().count(), deputy.threads.count()),
            None => (self.image.processes.len(), self.image.threads().count()),
        };
        STEP_TIMEOUT + freezing::extra_time(processes, threads)
    }

    /// Reserves epochs on disk, and passes the outcome to the placement.
    pub(super) fn reserve_epochs(&mut self, up_to: Epoch, handoff: &mut HandoffState) {
        let Err(error) = handoff.reserve_epochs(up_to) else {
            return handoff.decide(HomeEvent::EpochRecorded);
        };
        self.error = Some(error);
        handoff.decide(HomeEvent::EpochNotRecorded);
    }

    /// Begins a step at a location. Returns false if the placement no longer awaits it.
    pub(super) fn begin_step(
        &mut self,
        step @ (location, request): Step,
        handoff: &mut HandoffState,
        family: &Family,
    ) -> bool {
        let is_awaited = !matches!(request, HandoffRequest::Discard(_));
        if is_awaited && !handoff.awaits_reply(location, request) {
            return false;
        }
        tracing::debug!(?location, ?request, "starting a migration step");
        failpoints::trigger_if_set("home", &format!("to {}", request.name()));
        self.awaited_step = is_awaited.then_some(step);
        match request {
            HandoffRequest::Copy(_) | HandoffRequest::Take(_) => {}
            HandoffRequest::Stop(_) => self.frozen_at = Some(Instant::now()),
            HandoffRequest::Accept(_, digest) => self.digest = Some(digest),
            HandoffRequest::Start(epoch) => {
                if let Err(error) = handoff.record_commit(epoch) {
                    // The epoch is already reserved on disk, so the failure only misleads readers of the file.
                    tracing::warn!(
                        error = describe(error),
                        "cannot write the committed epoch to the epoch file"
                    );
                }
                self.side_effects_at_commit = family.effectful_calls();
                failpoints::trigger_if_set("home", "committed");
            }
            // A point's deadline and turn end before its `Resume`.
            _ => self.point_limit = None,
        }
        true
    }

    /// Passes the outcome of a step to the placement.
    pub(super) fn end_step(
        &mut self,
        (location, request): Step,
        done: MoveResult,
        handoff: &mut HandoffState,
    ) {
        let (is_superseded, is_overdue) = (self.is_step_superseded(handoff), self.is_overdue());
        self.awaited_step = None;
        match done.map_err(|error| if is_overdue { MoveError::NoAnswer(POINT_TIME_MAX) } else { error }) {
            Ok(()) => {
                let Some(reply) = request.success_reply(self.digest) else { return };
                if let HandoffReply::Running(_) = reply {
                    self.resumed_at.get_or_insert_with(Instant::now);
                }
                handoff.decide(HomeEvent::Replied(location, reply));
            }
            // The superseding event determines the outcome.
            Err(error) if is_superseded => {
                let reason = describe(&error);
                tracing::debug!(?location, ?request, reason, "the migration step was superseded");
            }
            Err(error) => {
                // Points often fail, and the log is not rotated.
                if !self.is_point() {
                    tracing::info!(?location, ?request, reason = describe(&error), "a migration step failed");
                }
                self.error = Some(error);
                handoff.decide(HomeEvent::RequestFailed(location, request));
            }
        }
    }

    /// Returns the error for a migration that has failed. `earlier` is the error that a previous call returned, if any.
    pub(super) fn take_error(&mut self, reason: Reason, earlier: Option<MoveError>) -> MoveError {
        match reason {
            Reason::AlreadyMigrating => MoveError::MigrationInProgress,
            Reason::AlreadyThere => MoveError::AlreadyThere,
            Reason::AlreadyLost => MoveError::FamilyLost,
            Reason::LocationGone(_) => MoveError::GuestGone,
            _ => self.error.take().or(earlier).unwrap_or(MoveError::StepFailed),
        }
    }

    /// Returns the error of the step that has failed, if any.
    pub(super) fn take_step_outcome(&mut self) -> MoveResult {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Makes the family count its effects from the commit of this migration, which has succeeded.
    pub(super) fn on_migrated(&self, family: &mut Family) {
        family.effectful_calls_at_move = self.side_effects_at_commit;
    }

    /// Builds the report of a completed migration to the node `at`.
    pub(super) fn into_report(self, at: &str, epoch: Epoch, started: Instant) -> MoveResult<MoveReport> {
        if self.has_family_ended && self.kind != Some(MoveKind::AutoRecall) {
            return Err(MoveError::FamilyEnded);
        }
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Ok(MoveReport {
            epoch,
            at: at.to_owned(),
            bytes_sent: self.transfer_stats.wire_bytes,
            bytes_resident: self.transfer_stats.raw_bytes,
            rounds: self.transfer_stats.rounds,
            dirty_rate: self.transfer_stats.dirty_rate,
            pause_us: micros(self.resumed_at.unwrap_or(started) - self.frozen_at.unwrap_or(started)),
            total_us: micros(started.elapsed()),
            ..MoveReport::default()
        })
    }

    // The steps at the destination.

    /// Returns the request that prepares a guest. `source` is the guest that the family leaves, if any.
    pub(super) fn prepare_request(
        &mut self,
        epoch: Epoch,
        source: Option<&Guest>,
        family: &mut Family,
    ) -> MoveResult<ToGuest> {
        if family.deputy.is_none() {
            self.departure.lock_and_reserve_region(family)?;
        }
        let is_point = departs_with_point(family);
        self.asked_unix_ms = machine::clock::unix_ms();
        Ok(ToGuest::Prepare(PrepareRequest {
            epoch,
            reserved_region: family.reserved_region.ok_or(MoveError::NoReservedRegion)?,
            transfer: self.transfer,
            pages_from: source.map(|guest| guest.key_hash),
            lease: family.context.settings.lease,
            is_point,
        }))
    }

    /// Checks that the guest suits the family, given its reply to that request.
    pub(super) fn on_prepared(
        &mut self,
        reply: ToHome,
        next: Option<&mut Guest>,
        family: &mut Family,
    ) -> MoveResult {
        let ToHome::Prepared { pages, unix_ms, cpu_number_limit, .. } = reply else { return Ok(()) };
        // The guest has read its clock between the request and the reply, so no delay counts as a difference.
        let ahead_ms = unix_ms.saturating_sub(machine::clock::unix_ms());
        let skew = Duration::from_millis(ahead_ms.max(self.asked_unix_ms.saturating_sub(unix_ms)));
        if skew > WALL_CLOCK_SKEW_MAX {
            return Err(MoveError::WallClockSkew(skew));
        }
        family.check_cpu_numbers(cpu_number_limit)?;
        let next = next.ok_or(MoveError::GuestGone)?;
        // Give other guests the address at which home reaches it, since it may be behind NAT.
        next.transfer_address = Some(next.reachable_address(pages));
        self.receiver_address = next.transfer_address;
        Ok(())
    }

    /// Sets the address to which a guest sends the memory that home receives.
    pub(super) fn receive_at(&mut self, address: SocketAddr) {
        self.receiver_address = Some(address);
    }

    /// Checks that the memory that has arrived at home belongs to the image.
    pub(super) fn verify_memory(&self, memory: digest::Transfer) -> MoveResult {
        let is_intact = Some(StateDigest(memory.finish_with(&self.image)?)) == self.digest;
        if is_intact { Ok(()) } else { Err(TransferError::DigestMismatch.into()) }
    }

    /// Returns the request that makes a guest build the bodies.
    pub(super) fn accept_request(&self, epoch: Epoch, digest: StateDigest, family: &Family) -> ToGuest {
        // A guest may have chosen the PIDs in the image, and must learn nothing about processes outside the family.
        let is_member = |pid: &_| family.deputy.as_ref().is_none_or(|deputy| deputy.is_alive(*pid));
        let pids =
            self.image.processes.iter().map(|process| Some(process.pid.to_local_at_home()).filter(is_member));
        let restrictions = pids.map(|pid| pid.map(read_restrictions).unwrap_or_default()).collect();
        ToGuest::Accept { epoch, digest, family: self.image.clone(), restrictions, transfer: self.transfer }
    }

    /// Returns until when home serves only the first page faults of a large family that has just started at its guest.
    ///
    /// A new body has no pages of its code, and home serves none while it turns the processes into deputies, which takes
    /// longer the more memory they have. To the handoff, this only delays the guest's report that the family runs.
    /// Other events must wait for that report: until then a request to come home, for example, would be ignored.
    pub(super) fn on_started_at_guest(&mut self, family: &Family) -> Option<Instant> {
        let is_needed = family.deputy.is_none() && self.transfer_stats.raw_bytes >= FIRST_FAULTS_BYTES_MIN;
        is_needed.then(|| *self.resumed_at.insert(Instant::now()) + FIRST_FAULTS_TIME)
    }

    /// Lets the processes run. A task that comes home without a reservation here is stopped instead.
    pub(super) fn start_at_home(&mut self, family: &mut Family) -> MoveResult {
        let (image, mark) = (std::mem::take(&mut self.image), family.context.away_mark());
        let to_stop = if mark.exists() { &image.processes[..] } else { &[] };
        let mut pids: Vec<u32> = to_stop.iter().map(|process| process.pid.to_local_at_home().get()).collect();
        // Parents stop first, so that none finds its children stopped.
        pids.sort_by_cached_key(|pid| (procfs::start_ticks(*pid).ok(), *pid));
        family.restore_processes(image)?;
        pids.into_iter().for_each(|pid| mark.stop_process(pid));
        Ok(())
    }

    // The steps at the source.

    /// Starts to connect the pages thread to the guest that the family leaves home for.
    pub(super) fn dial(
        &self,
        next: Option<&Guest>,
        transfers: &mut Transfers,
    ) -> MoveResult<PendingReply<()>> {
        let pages = self.receiver_address.ok_or(MoveError::NotPrepared)?;
        let next = next.ok_or(MoveError::NoDestination)?;
        Ok(transfers.ensure_thread()?.dial(next.reachable_address(pages), next.key_hash))
    }

    /// Starts to pre-copy memory while the processes run at home.
    pub(super) fn start_precopy(
        &mut self,
        sources: Vec<Source>,
        transfers: &mut Transfers,
        family: &Family,
    ) -> MoveResult<PendingReply<TransferStats>> {
        if let Some((writer, memory)) = start_departure_point(self.transfer, family) {
            transfers.ensure_thread()?.copy_to(writer);
            self.point_memory = Some(memory);
        }
        Ok(transfers.ensure_thread()?.send_precopy_rounds(self.transfer, sources))
    }

    /// Returns the request that makes a guest send memory to the warden with this key.
    pub(super) fn copy_request(
        &self,
        epoch: Epoch,
        key: KeyHash,
        rounds: bool,
        point: Option<PointRequest>,
    ) -> MoveResult<ToGuest> {
        let pages = self.receiver_address.ok_or(MoveError::NotPrepared)?;
        Ok(ToGuest::Copy { epoch, pages, key, transfer: self.transfer, rounds, point })
    }

    /// Abandons the memory sent so far.
    pub(super) fn restart_transfer(&mut self, transfers: &mut Transfers) {
        self.transfer = transfers.next_id();
    }

    /// Counts the memory of a pre-copy. Fails if the rest cannot be sent within an acceptable downtime, but only if the
    /// family `may_stay` where it is.
    pub(super) fn on_precopied(&mut self, sent: TransferStats, may_stay: bool) -> MoveResult {
        self.transfer_stats += sent;
        let downtime = Duration::from_millis(self.transfer_stats.remainder_ms);
        // A family that needs home migrates however long that takes.
        if !may_stay || downtime <= DOWNTIME_MAX || self.kind == Some(MoveKind::AutoRecall) {
            return Ok(());
        }
        Err(MoveError::DowntimeTooLong(downtime))
    }

    /// Captures the processes at home, and starts to send their remaining memory.
    pub(super) fn capture(
        &mut self,
        family: &mut Family,
        transfers: &mut Transfers,
    ) -> MoveResult<PendingReply<FinalRoundSummary>> {
        let captured = self.departure.capture(family, transfers, self.transfer);
        self.image = self.departure.image();
        family.rseq_bytes = self.image.threads().map(|thread| thread.rseq.size).max().unwrap_or(0);
        captured
    }

    pub(super) fn on_final_round_sent(&mut self, (sent, memory): FinalRoundSummary) -> MoveResult {
        self.transfer_stats += sent;
        self.digest = Some(StateDigest(memory.finish_with(&self.image)?));
        Ok(())
    }

    /// Records the image that a guest has captured. Unless it is a point, the deputies adopt its signal state.
    pub(super) fn on_taken(&mut self, reply: ToHome, stays_away: bool, family: &mut Family) -> MoveResult {
        let ToHome::Taken { digest, family: image, sent, .. } = reply else { return Err(MoveError::NoImage) };
        if !self.is_point() {
            if stays_away {
                image.processes.iter().try_for_each(|image| family.check_cpu_level(image))?;
            }
            if let Some(deputy) = &mut family.deputy {
                deputy.threads.acknowledge_signals(&image, &mut deputy.coverage);
                if stays_away {
                    deputy.sync_signal_state(&image);
                }
            }
        }
        self.transfer_stats += sent;
        self.has_family_ended = image.processes.is_empty();
        (self.image, self.digest) = (image, Some(digest));
        Ok(())
    }

    // Recovery points.

    pub(super) fn point_deadline(&self) -> Option<Instant> {
        self.point_limit.as_ref().map(|(deadline, _)| *deadline)
    }

    /// Cancels the point in progress, if there is one.
    pub(super) fn abandon_point(&mut self) {
        self.point_limit.iter_mut().for_each(|(deadline, _)| *deadline = Instant::now());
    }

    pub(super) fn take_image(&mut self) -> FamilyImage {
        std::mem::take(&mut self.image)
    }

    pub(super) fn into_sent_bytes(self) -> u64 {
        self.transfer_stats.wire_bytes
    }
}

/// Reads the restrictions that a guest must enforce for a process at home.
pub(super) fn read_restrictions(pid: LocalPid) -> BodyRestrictions {
    BodyRestrictions {
        limits: Limits::read(pid).ok(),
        read_only_ranges: layout::read_only_ranges(pid),
        xsave_size_address: linker::xsave_size_address(pid).ok().flatten(),
    }
}

/// Maximum estimated downtime for sending the remaining memory. The goal is far lower, but rates measured on a busy
/// machine are unreliable.
const DOWNTIME_MAX: Duration = Duration::from_secs(5);

/// The longest time that a family is kept frozen for home's clocks to catch up, so that its monotonic clocks do not
/// step backwards.
pub(super) const CLOCK_CATCH_UP_MAX: Duration = Duration::from_secs(120);

/// The most by which a guest's wall clock may differ from home's. A program reads the guest's, but its timers and the
/// times of its files follow home's.
const WALL_CLOCK_SKEW_MAX: Duration = Duration::from_secs(3);

/// Amount of sent memory from which turning the processes into deputies takes more than about 2 ms.
const FIRST_FAULTS_BYTES_MIN: u64 = 256 << 20;

/// How long home serves only page faults of a new body: a few round trips on a LAN.
const FIRST_FAULTS_TIME: Duration = Duration::from_millis(5);
