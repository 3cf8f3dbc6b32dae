//! Handles `execve` while away: the deputy executes the new program and [loads its libraries](self::loading), and its
//! image is then sent to the family's guest.
//!
//! The process at home stays unchanged until the guest reports that the program runs, and the calls of the new body
//! wait for that report. Until then the program can therefore still start at home instead.
//!
//! A process that the family adopts takes the same path. Until the guest replies it is only frozen, so it continues at
//! home after any failure, even this warden's death.

mod loading;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use handoff::{Incarnation, StateDigest};
use ipc_home::deputy::files::is_traced_by_warden;
use machine::pid::LocalPid;
use machine::priority::PriorityBoost;
use machine::procfs::{self, StoppedProcess};
use machine::sys::wait::Event;
use machine::time_namespace::Clocks;
use migration::arrive::stub::wait_for_interrupt_stop;
use migration::back::signals;
use migration::leave::capture::capture_new_program;
use migration::leave::deputize::turn_into_deputy;
use migration::leave::freeze::{FrozenProcess, FrozenThread};
use migration::leave::loading::LoadedProgram;
use migration::leave::waits::Waits;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Stopped;
use migration::travel::image::ProcessImage;
use migration::travel::layout::{self, InspectedAt};
use migration::travel::program::ProgramImage;
use migration::vdso::Vdso;
use tokio::time::Instant;

use self::loading::LoadingPrograms;
use super::adoption::{AdoptionRequest, Adoptions, Stay};
use super::family::claims::MigrationLocks;
use super::family::{Family, thaw};
use super::guests::replies::{ReplyQueue, STEP_TIMEOUT};
use super::moves::departure::require_movable;
use super::moves::read_restrictions;
use super::{Guest, HandoffState, MoveError, MoveResult};
use crate::control::{AdoptionOutcome, FAMILY_SLOTS_MAX};
use crate::messages::{PROGRAMS_IN_FLIGHT_MAX, ToGuest, ToHome};
use crate::{describe, failpoints};

/// Processes of the family that have called `execve` and whose new program has not started yet.
#[derive(Default)]
pub(super) struct PendingExecs {
    loading: LoadingPrograms,
    awaiting_send: VecDeque<(LocalPid, NewProgram)>,
    /// The processes whose program has been sent to the guest, which has not replied yet.
    in_flight: Vec<(FrozenProcess, SentProgram)>,
    last_id: u64,
    /// The processes outside the family that wait to join it.
    adoption_requests: VecDeque<AdoptionRequest>,
}

/// A new program that waits to be sent.
pub(super) enum NewProgram {
    /// The process is still stopped in `execve`.
    Executed(Stopped),
    Loaded(LoadedProgram),
}

/// The state of a new program that home keeps until the guest replies.
struct SentProgram {
    id: u64,
    guest: Incarnation,
    image: ProcessImage,
    /// Space for injected code, if the process needs any.
    recovery_area: Option<RecoveryArea>,
    reserved_region: ReservedRegion,
    /// Size of the pages that were sent.
    bytes: usize,
    sent_at: Instant,
    /// The request and the lock of a process that is new to the family.
    adoption: Option<(AdoptionRequest, MigrationLocks)>,
}

impl SentProgram {
    /// Returns how long the guest may take to reply. The time grows with the size, because the link may be slow.
    fn timeout(&self) -> Duration {
        let unit = if self.adoption.is_some() { ADOPTION_TIMEOUT } else { STEP_TIMEOUT };
        unit * u32::try_from(1 + self.bytes / PROGRAM_BYTES_IN_FLIGHT_MAX).unwrap_or(1)
    }

    /// Returns the outcome that a message reports, if it is the reply about this program.
    fn outcome_in(&self, message: &ToHome) -> Option<MoveResult> {
        match message {
            ToHome::ProgramRuns { id } if *id == self.id => Some(Ok(())),
            ToHome::ProgramFailed { id, reason } if *id == self.id => {
                Some(Err(MoveError::GuestFailed(reason.clone())))
            }
            _ => None,
        }
    }
}

/// The outcome of sending a program to the guest.
pub(super) struct Settled {
    pub(super) pid: LocalPid,
    /// Whether the program runs at the guest, with a deputy at home.
    pub(super) outcome: MoveResult,
    /// Why the rest of the family must end, if the process had to be killed and its run fails fast.
    pub(super) run_failure: Option<String>,
    pub(super) adoption: Option<(AdoptionRequest, MigrationLocks)>,
}

impl PendingExecs {
    /// Adds a deputy that is stopped after a successful `execve`. Its dynamic linker runs first if it can.
    pub(super) fn add(&mut self, pid: LocalPid, task: Stopped, is_moving: bool, family: &mut Family) {
        // A migration would wait for the loading, and a program that leaves its family needs no help.
        let should_load = !is_moving && !family.detaches_after_exec(pid) && family.may_load_at_home(pid);
        let started = if should_load { self.loading.start(task) } else { Err(task) };
        self.awaiting_send.extend(started.err().map(|task| (pid, NewProgram::Executed(task))));
    }

    pub(super) fn is_loading(&self) -> bool {
        !self.loading.is_empty()
    }

    /// Handles a stop of a process that is loading its libraries.
    pub(super) fn on_stop(&mut self, pid: LocalPid, event: Event) {
        let loaded = self.loading.on_stop(pid, event);
        self.awaiting_send.extend(loaded.map(|program| (pid, NewProgram::Loaded(program))));
    }

    /// Forgets a process that has exited, and the guest's reply about its program if that has arrived.
    pub(super) fn remove(&mut self, pid: LocalPid, replies: &mut ReplyQueue) {
        self.loading.remove(pid);
        self.awaiting_send.retain(|(waiting, _)| *waiting != pid);
        for (_, sent) in self.in_flight.extract_if(.., |(frozen, _)| frozen.pid == pid) {
            drop(replies.take_matching(sent.guest, |reply| sent.outcome_in(reply)));
        }
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.awaiting_send.is_empty() || !self.adoption_requests.is_empty()
    }

    /// Returns whether a process is no deputy for the moment, because the guest is starting its new program.
    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the processes whose new program the guest is starting, and which already belong to the family.
    pub(super) fn members_in_flight(&self) -> impl Iterator<Item = LocalPid> {
        self.in_flight.iter().filter(|(_, sent)| sent.adoption.is_none()).map(|(frozen, _)| frozen.pid)
    }

    /// Returns whether this process has a new program that has not started yet.
    pub(super) fn contains(&self, pid: LocalPid) -> bool {
        self.in_flight.iter().any(|(frozen, _)| frozen.pid == pid)
            || self.loading.contains(pid)
            || self.awaiting_send.iter().any(|(waiting, _)| *waiting == pid)
    }

    /// Returns whether home may be waiting for this reply from a guest warden. A reply about a newly executed program
    /// must match one that is in flight.
    pub(super) fn may_expect_reply(&self, reply: &ToHome) -> bool {
        match reply {
            ToHome::ProgramRuns { id } | ToHome::ProgramFailed { id, .. } => {
                self.in_flight.iter().any(|(_, sent)| sent.id == *id)
            }
            _ => true,
        }
    }

    /// Returns whether a program waits to be sent, and the limits allow that now.
    pub(super) fn can_send_next(&self) -> bool {
        let bytes: usize = self.in_flight.iter().map(|(_, sent)| sent.bytes).sum();
        self.has_waiting()
            && self.in_flight.len() < PROGRAMS_IN_FLIGHT_MAX
            && bytes < PROGRAM_BYTES_IN_FLIGHT_MAX
    }

    pub(super) fn pop_waiting(&mut self) -> Option<(LocalPid, NewProgram)> {
        self.awaiting_send.pop_front()
    }

    /// Sends a program to the guest, or lets it run at home if the agent wants that. An error also leaves it there.
    pub(super) async fn send_new_program(
        &mut self,
        (pid, program): (LocalPid, NewProgram),
        moving: bool,
        family: &mut Family,
        guest: Option<&Guest>,
    ) -> MoveResult {
        // The guest starts the process while home captures the program, unless that probably stays at home or the guest
        // is busy anyway. No event may be handled until the program has been sent or its body has been given up.
        let is_useful = !family.detaches_new_processes && !moving && self.in_flight.is_empty();
        if let Some(guest) = guest.filter(|_| is_useful) {
            guest.send(ToGuest::ExpectProgram { pid: pid.to_home_pid_at_home() });
            // The connection sends only when this task yields.
            tokio::task::yield_now().await;
        }
        tracing::debug!(%pid, moving, "a process of the family executed a new program");
        let ignores_trap = family.deputy.as_ref().is_some_and(|deputy| deputy.processes.ignores_sigtrap(pid));
        if let Some(deputy) = &mut family.deputy {
            deputy.remove_process(pid);
        }
        family.update_sharer_record();
        let (mut thread, is_capturable, restored_pages) = match program {
            NewProgram::Executed(task) => {
                (wait_for_interrupt_stop(&family.waiter, task.resume_to_stop()?)?, true, Vec::new())
            }
            NewProgram::Loaded(LoadedProgram { task, is_capturable, restored_pages }) => {
                (FrozenThread { task, signal: None }, is_capturable, restored_pages)
            }
        };
        if ignores_trap {
            thread.task = signals::ignore_sigtrap(thread.task, &family.waiter)?;
        }
        let frozen = FrozenProcess { pid, threads: vec![thread], blocked_calls: Waits::default() };
        let Some(reserved_region) = family.reserved_region else {
            frozen.thaw();
            return Err(MoveError::AlreadyHome);
        };
        if !is_capturable {
            release_from_family(frozen);
            return Err(MoveError::ProgramNotCapturable);
        }
        if family.detaches_after_exec(pid) {
            release_from_family(frozen);
            tracing::debug!(%pid, "the newly executed program leaves its family and stays at home");
            guest.inspect(|guest| guest.kill_body(pid));
            return Ok(());
        }
        let captured = capture_program(&frozen, reserved_region, ignores_trap, restored_pages, family);
        match captured.and_then(|(program, area)| self.send(program, area, None, family, guest)) {
            Ok(sent) => {
                self.in_flight.push((frozen, sent));
                Ok(())
            }
            Err(reason) => {
                release_from_family(frozen);
                Err(reason)
            }
        }
    }

    /// Sends a captured program to the guest. `adopted_at` is when a process that is new to the family was frozen.
    fn send(
        &mut self,
        program: ProgramImage,
        recovery_area: Option<RecoveryArea>,
        adopted_at: Option<Clocks>,
        family: &Family,
        guest: Option<&Guest>,
    ) -> MoveResult<SentProgram> {
        let (pid, image) = (program.process.pid.to_local_at_home(), program.process.clone());
        let (digest, bytes) = (StateDigest(program.digest()?), program.content.len());
        let reserved_region = family.reserved_region.ok_or(MoveError::NoReservedRegion)?;
        let (mut program, contents) = (Box::new(program), family.page_source().describe_mappings(pid));
        let guest = guest.ok_or(MoveError::NotAtGuest)?;
        self.last_id += 1;
        let id = self.last_id;
        if let Some(frozen_at) = adopted_at {
            let restrictions = Box::new(read_restrictions(pid));
            // Frame tails are not copied on their way, unlike the fields of a message.
            let content = Bytes::from(std::mem::take(&mut program.content));
            for (index, part) in content.chunks(PAGES_FRAME_BYTES).enumerate() {
                let header = ToGuest::AdoptedPages { is_first: index == 0 };
                guest.control_outbox.send(header, content.slice_ref(part));
            }
            guest.send_large(ToGuest::Adopt { id, program, digest, contents, restrictions, frozen_at })?;
        } else {
            failpoints::trigger_by_name(format_args!("home.send program"));
            guest.send_large(ToGuest::NewProgram { id, program, digest, contents })?;
        }
        let (guest, sent_at) = (guest.incarnation, Instant::now());
        Ok(SentProgram { id, guest, image, recovery_area, reserved_region, bytes, sent_at, adoption: None })
    }

    /// Returns the ID of the oldest program in flight, when it was sent, and its timeout.
    pub(super) fn oldest_in_flight(&self) -> Option<(u64, Instant, Duration)> {
        self.in_flight.first().map(|(_, sent)| (sent.id, sent.sent_at, sent.timeout()))
    }

    pub(super) fn poll(
        &self,
        oldest_id: u64,
        handoff: &HandoffState,
        replies: &mut ReplyQueue,
    ) -> Option<Progress> {
        if self.in_flight.first().is_none_or(|(_, sent)| sent.id != oldest_id) {
            return Some(Progress::OldestExited);
        }
        let is_lost = handoff.placement().is_lost();
        for (index, (_, sent)) in self.in_flight.iter().enumerate() {
            if let Some(outcome) = replies.take_matching(sent.guest, |reply| sent.outcome_in(reply)) {
                return Some(Progress::Settled(index, outcome));
            }
            if is_lost || !handoff.is_active_guest(sent.guest) {
                return Some(Progress::Settled(index, Err(MoveError::GuestGone)));
            }
        }
        None
    }

    /// Turns the process of a program in flight into a deputy if the program runs at the guest. Otherwise it continues at
    /// home.
    pub(super) fn settle(
        &mut self,
        index: usize,
        reply: MoveResult,
        adoptions: &mut Adoptions,
        family: &mut Family,
    ) -> Settled {
        let (frozen, SentProgram { image, recovery_area, reserved_region, adoption, .. }) =
            self.in_flight.remove(index);
        let pid = frozen.pid;
        if reply.is_err() {
            let resume = if adoption.is_some() { thaw } else { release_from_family };
            resume(frozen);
            return Settled { pid, outcome: reply, run_failure: None, adoption };
        }
        if adoption.is_some() {
            // A deputy dies with this warden, so its job must know that first.
            adoptions.end_vacancy();
            family.ensure_job_mark(pid);
        }
        let shadows =
            turn_into_deputy(frozen, &image, recovery_area.as_ref(), reserved_region, &family.waiter);
        let outcome = shadows.map_err(MoveError::from).and_then(|shadows| match &mut family.deputy {
            Some(deputy) => deputy.adopt_process(&image, shadows).map_err(MoveError::from),
            None => Ok(()),
        });
        // The body already runs at the guest, so the process here must not continue.
        let run_failure = outcome.as_ref().err().and_then(|error| family.kill_failed_deputies(&[pid], error));
        Settled { pid, outcome, run_failure, adoption }
    }

    pub(super) fn adoption_refusal(
        &self,
        request: &AdoptionRequest,
        stay: Stay,
        adoptions: &Adoptions,
        family: &mut Family,
    ) -> Option<AdoptionOutcome> {
        if !adoptions.is_warm(stay, family) || request.epoch != stay.epoch {
            return Some(AdoptionOutcome::FamilyClosed);
        }
        let occupied = family.pids().len() + self.in_flight.len() + self.adoption_requests.len();
        // The ID may have been reused for one of the family's threads, which a refusal must not detach.
        let is_member = is_traced_by_warden(request.pid) || self.contains(request.pid);
        (occupied >= FAMILY_SLOTS_MAX.into() || is_member || !stay.is_in_contact)
            .then_some(AdoptionOutcome::Inconclusive)
    }

    pub(super) fn queue_adoption(&mut self, request: AdoptionRequest) {
        self.adoption_requests.push_back(request);
    }

    /// Sends the process of the oldest request to the guest where the family runs, or refuses it.
    pub(super) fn adopt_next(
        &mut self,
        stay: Stay,
        adoptions: &mut Adoptions,
        family: &mut Family,
        guest: Option<&Guest>,
    ) {
        let Some(request) = self.adoption_requests.pop_front() else { return };
        if let Some(outcome) = self.adoption_refusal(&request, stay, adoptions, family) {
            return request.end(outcome);
        }
        let (pid, mut locks) = (request.pid, MigrationLocks::default());
        if locks.lock(&[pid]).is_err() || !adoptions.gate.admit(pid.get()) {
            return request.end(AdoptionOutcome::Inconclusive);
        }
        adoptions.meter.prepare();
        match self.freeze_and_send(&request, family, guest) {
            Ok((frozen, sent)) => {
                self.in_flight.push((frozen, SentProgram { adoption: Some((request, locks)), ..sent }))
            }
            Err(reason) => {
                tracing::debug!(%pid, reason = describe(reason), "the process is not adopted");
                family.release_if_traced(pid);
                request.end(AdoptionOutcome::Refused);
            }
        }
        self.update_joining_leases(family);
    }

    fn freeze_and_send(
        &mut self,
        request: &AdoptionRequest,
        family: &mut Family,
        guest: Option<&Guest>,
    ) -> MoveResult<(FrozenProcess, SentProgram)> {
        let _priority_boost = PriorityBoost::start();
        family.check_adoptee(request.pid, request.start_ticks)?;
        let (mut frozen, area) = family.freeze_process(request.pid, None)?;
        let checked = family.check_adoptee(request.pid, request.start_ticks);
        let sent = checked.and_then(|()| {
            let frozen_at = failpoints::skew_clocks(family.context.family_clocks()?);
            let program = family.capture_adoptee(&mut frozen, &area)?;
            self.send(program, Some(area), Some(frozen_at), family, guest)
        });
        match sent {
            Ok(sent) => Ok((frozen, sent)),
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        }
    }

    /// Releases the file leases that neither a member nor a joining process needs.
    pub(super) fn update_joining_leases(&self, family: &mut Family) {
        if let Some(deputy) = &mut family.deputy {
            let joining = self.in_flight.iter().filter(|(_, sent)| sent.adoption.is_some());
            deputy.joining_pids = joining.map(|(frozen, _)| frozen.pid).collect();
        }
        family.release_file_leases();
    }
}

/// Checks that a newly executed program may leave home, and captures it. `has_injected_code` says whether a call has been
/// injected into it. The `excluded` pages are not sent.
fn capture_program(
    frozen: &FrozenProcess,
    reserved_region: ReservedRegion,
    has_injected_code: bool,
    mut excluded: Vec<u64>,
    family: &Family,
) -> MoveResult<(ProgramImage, Option<RecoveryArea>)> {
    let pid = frozen.pid;
    let state = StoppedProcess::read(pid).ok_or(MoveError::ProcessExited)?;
    family.check_new_program_can_leave(pid, &state)?;
    let mappings = procfs::maps_with_flags(pid)?;
    let layout = require_movable(layout::from_mappings(pid, mappings, &InspectedAt::Home)?)?;
    if layout.vmas.iter().any(|vma| reserved_region.overlaps(vma.start..vma.end)) {
        return Err(MoveError::ProgramInReservedRegion);
    }
    let has_call_site = Vdso::from_mappings(&layout.special_vmas).syscall_address().is_some();
    let recovery_area = (has_injected_code || !has_call_site).then(|| RecoveryArea::find(pid)).transpose()?;
    let image = capture_new_program(frozen, &state, layout)?;
    excluded.extend(recovery_area.iter().flat_map(RecoveryArea::dirtied_pages));
    Ok((ProgramImage::read(pid, image, excluded)?, recovery_area))
}

/// Detaches from a frozen process whose newly executed program stays at home, so that it runs natively outside the
/// family.
fn release_from_family(frozen: FrozenProcess) {
    for thread in &frozen.threads {
        let _ = thread.task.set_options(machine::sys::ptrace::BASE_PTRACE_OPTIONS);
    }
    frozen.thaw();
}

/// The event that ends a wait for the programs in flight.
pub(super) enum Progress {
    /// The program in flight with this index runs at the guest, or never will.
    Settled(usize, MoveResult),
    CanSendNext,
    /// The process of the oldest program has exited, so its deadline no longer applies.
    OldestExited,
}

/// How long a small process waits for its adoption. It could be running at home meanwhile.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(1);

/// No further program is sent while the pages of those in flight have this size.
const PROGRAM_BYTES_IN_FLIGHT_MAX: usize = 1 << 20;

const PAGES_FRAME_BYTES: usize = 256 << 10;
