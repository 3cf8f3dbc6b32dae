//! Tracks each new program from its `execve` until it starts: loading, waiting to be sent, and in flight.

use std::collections::VecDeque;
use std::time::Duration;

use handoff::Incarnation;
use machine::pid::LocalPid;
use machine::sys::wait::Event;
use migration::leave::freeze::FrozenProcess;
use migration::leave::loading::LoadedProgram;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Stopped;
use migration::travel::image::ProcessImage;
use tokio::time::Instant;

use super::loading::LoadingPrograms;
use crate::home::adoption::AdoptionRequest;
use crate::home::error::MoveError;
use crate::home::family::claims::MigrationLocks;
use crate::home::guests::replies::{ReplyQueue, STEP_TIMEOUT};
use crate::home::ownership::HandoffState;
use crate::messages::{PROGRAMS_IN_FLIGHT_MAX, ToHome};

/// Processes of the family that have called `execve` and whose new program has not started yet.
#[derive(Default)]
pub(in crate::home) struct PendingExecs {
    pub(super) loading: LoadingPrograms,
    pub(super) awaiting_send: VecDeque<(LocalPid, NewProgram)>,
    /// The processes whose program has been sent to the guest, which has not replied yet.
    pub(super) in_flight: Vec<(FrozenProcess, SentProgram)>,
    pub(super) last_id: u64,
    /// The processes outside the family that wait to join it.
    pub(super) adoption_requests: VecDeque<AdoptionRequest>,
}

/// A new program that waits to be sent.
pub(super) enum NewProgram {
    /// The process is still stopped in `execve`.
    Executed(Stopped),
    Loaded(LoadedProgram),
}

/// The state of a new program that home keeps until the guest replies.
pub(super) struct SentProgram {
    pub(super) id: u64,
    pub(super) guest: Incarnation,
    pub(super) image: ProcessImage,
    /// Space for injected code, if the process needs any.
    pub(super) recovery_area: Option<RecoveryArea>,
    pub(super) reserved_region: ReservedRegion,
    /// Size of the pages that were sent.
    pub(super) bytes: usize,
    pub(super) sent_at: Instant,
    /// The request and the lock of a process that is new to the family.
    pub(super) adoption: Option<(AdoptionRequest, MigrationLocks)>,
}

impl SentProgram {
    /// Returns how long the guest may take to reply. The time grows with the size, because the link may be slow.
    pub(super) fn timeout(&self) -> Duration {
        let unit = if self.adoption.is_some() { ADOPTION_TIMEOUT } else { STEP_TIMEOUT };
        unit * u32::try_from(1 + self.bytes / PROGRAM_BYTES_IN_FLIGHT_MAX).unwrap_or(1)
    }

    /// Returns the outcome that a message reports, if it is the reply about this program.
    fn outcome_in(&self, message: &ToHome) -> Option<Result<(), MoveError>> {
        match message {
            ToHome::ProgramRuns { id } if *id == self.id => Some(Ok(())),
            ToHome::ProgramFailed { id, reason } if *id == self.id => {
                Some(Err(MoveError::GuestFailed(reason.clone())))
            }
            _ => None,
        }
    }
}

impl PendingExecs {
    /// Handles a stop of a process that is loading its libraries.
    pub(crate) fn on_stop(&mut self, pid: LocalPid, event: Event) {
        let loaded = self.loading.on_stop(pid, event);
        self.awaiting_send.extend(loaded.map(|program| (pid, NewProgram::Loaded(program))));
    }

    /// Forgets a process that has exited, and the guest's reply about its program if that has arrived.
    pub(crate) fn remove(&mut self, pid: LocalPid, replies: &mut ReplyQueue) {
        self.loading.remove(pid);
        self.awaiting_send.retain(|(waiting, _)| *waiting != pid);
        for (_, sent) in self.in_flight.extract_if(.., |(frozen, _)| frozen.pid == pid) {
            drop(replies.take_matching(sent.guest, |reply| sent.outcome_in(reply)));
        }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.awaiting_send.is_empty() || !self.adoption_requests.is_empty()
    }

    /// Returns whether a process is no deputy for the moment, because the guest is starting its new program.
    pub(crate) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns the processes whose new program the guest is starting, and which already belong to the family.
    pub(crate) fn members_in_flight(&self) -> impl Iterator<Item = LocalPid> {
        self.in_flight.iter().filter(|(_, sent)| sent.adoption.is_none()).map(|(frozen, _)| frozen.pid)
    }

    /// Returns whether this process has a new program that has not started yet.
    pub(crate) fn contains(&self, pid: LocalPid) -> bool {
        self.in_flight.iter().any(|(frozen, _)| frozen.pid == pid)
            || self.loading.contains(pid)
            || self.awaiting_send.iter().any(|(waiting, _)| *waiting == pid)
    }

    /// Returns whether home may be waiting for this reply from a guest warden. A reply about a newly executed program
    /// must match one that is in flight.
    pub(crate) fn may_expect_reply(&self, reply: &ToHome) -> bool {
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

    /// Adds a process that is stopped in `execve`. With `should_load`, its dynamic linker runs first if it can.
    pub(super) fn add(&mut self, pid: LocalPid, task: Stopped, should_load: bool) {
        let started = if should_load { self.loading.start(task) } else { Err(task) };
        self.awaiting_send.extend(started.err().map(|task| (pid, NewProgram::Executed(task))));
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
}

/// The event that ends a wait for the programs in flight.
pub(super) enum Progress {
    /// The program with this index in [`PendingExecs::in_flight`] runs at the guest, or never will.
    Settled(usize, Result<(), MoveError>),
    CanSendNext,
    /// The process of the oldest program has exited, so its deadline no longer applies.
    OldestExited,
}

/// How long a small process waits for its adoption. It could be running at home meanwhile.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(1);

/// No further program is sent while the pages of those in flight have this size.
const PROGRAM_BYTES_IN_FLIGHT_MAX: usize = 1 << 20;
