//! Freezes the family at a guest and sends it to its next location: the handoff steps `Copy`, `Stop` and `Take`.

use std::net::SocketAddr;
use std::time::Instant;

use handoff::{HandoffRequest, StateDigest};
use machine::pid::HomePid;
use migration::travel::image::{FamilyImage, Layout};
use migration::travel::layout;
use transport::{Epoch, KeyHash};

use super::Event;
use super::error::StepError;
use super::family::{Family, FamilyStage};
use crate::bulk::{FinalRoundSummary, TransferError, TransferStats, await_reply};
use crate::freezing::{self, FreezeStep, PendingWork, Purpose, ThreadsState};
use crate::messages::ToHome;
use crate::parts;

/// A migration step that home has requested and that may have to wait until the family can be frozen or captured.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingStep {
    /// Stop every thread.
    Freeze { epoch: Epoch, to_home: bool },
    /// Capture the stopped family, and send its remaining state to the destination.
    Capture { epoch: Epoch, transfer: u64 },
}

/// The state of the family's migration away from this guest.
#[derive(Default)]
pub(super) struct Departure {
    /// The purpose of home's latest `Copy`.
    pub(super) purpose: Purpose,
    /// The migration step that waits until the family can be frozen or captured, and when the wait or the freeze began.
    pending_step: Option<(PendingStep, Instant)>,
    /// The epoch, transfer ID and image of the frozen family while its memory is being sent.
    captured_image: Option<(Epoch, u64, FamilyImage)>,
    /// The ID and statistics of the last pre-copy, for the reply `Copied`.
    pub(super) last_precopy: (u64, TransferStats),
    /// Whether this node has asked the family to leave.
    pub(super) is_evicted: bool,
    /// Whether home is fetching the shared memory of a family that has exited.
    pub(super) is_sending_shared_memory: bool,
    /// The frames of the reply `Taken`, which carries the captured family. They are kept because home may ask
    /// for the reply again.
    pub(super) capture_reply_frames: Vec<ToHome>,
}

impl Departure {
    pub(super) fn set_pending_step(&mut self, step: PendingStep) {
        self.pending_step = Some((step, Instant::now()));
    }

    pub(super) fn pending_step(&self) -> Option<PendingStep> {
        self.pending_step.map(|(step, _)| step)
    }

    /// Freezes or captures the family, as home has requested, if that is possible now. Returns the request and its
    /// result once the step has ended.
    pub(super) fn advance_pending_step(
        &mut self,
        stage: &mut FamilyStage,
        is_mid_exec: bool,
    ) -> Option<(HandoffRequest, Result<(), StepError>)> {
        let (step, since) = self.pending_step.as_mut()?;
        match *step {
            PendingStep::Freeze { epoch, to_home } => {
                let family = stage.active_family();
                let is_point = self.purpose == Purpose::RecoveryPoint;
                let stopped = family.and_then(|family| {
                    let guest = &family.supervisor;
                    if is_point && !guest.bodies.is_freezing() && guest.must_come_home() {
                        return Err(StepError::MustComeHome);
                    }
                    family.try_freeze(to_home, is_mid_exec, since)
                });
                match stopped {
                    Ok(false) => return None,
                    Ok(true) => self.pending_step = None,
                    Err(_) => self.cancel(stage),
                }
                Some((HandoffRequest::Stop(epoch), stopped.map(drop)))
            }
            PendingStep::Capture { epoch, transfer } => {
                let taken =
                    stage.active_family().and_then(|family| self.try_capture(family, epoch, transfer));
                if !matches!(taken, Ok(false)) {
                    self.pending_step = None;
                }
                // After a success the memory is being sent, and the step ends with that.
                taken.err().map(|error| (HandoffRequest::Take(epoch), Err(error)))
            }
        }
    }

    /// Captures the frozen family unless it must still wait for forwarded calls or an exiting process. Returns whether
    /// it did.
    fn try_capture(&mut self, family: &mut Family, epoch: Epoch, transfer: u64) -> Result<bool, StepError> {
        let (guest, to_home) = (&mut family.supervisor, self.purpose == Purpose::MigrationHome);
        if !guest.bodies.is_frozen() {
            return Err(StepError::NotFrozen);
        }
        let work = PendingWork {
            has_exiting_process: guest.bodies.has_exiting_process(),
            has_unresolved_call: to_home && !guest.bodies.resolve_interrupted_calls(),
            youngest_call: guest.bodies.youngest_call_in_flight(),
        };
        if !freezing::can_capture(self.purpose, work) {
            tracing::debug!(calls = ?guest.bodies.calls_in_flight(), "waiting for the home node to complete pending calls");
            return Ok(false);
        }
        self.capture(family, epoch, transfer).map(|()| true)
    }

    /// Captures the family and starts sending its remaining memory. It does not wait for the transfer, because the
    /// receiver may be gone and home may then ask the family to resume.
    fn capture(&mut self, family: &mut Family, epoch: Epoch, transfer: u64) -> Result<(), StepError> {
        if family.supervisor.bodies.processes.is_empty() && !family.init.shared().object_ids().is_empty() {
            // Home fetches the shared memory that outlives the family separately.
            return Err(StepError::AllExited);
        }
        family.transfer_thread.begin_final_round(transfer);
        let mut memory = Vec::new();
        for mut source in family.memory_sources() {
            if self.purpose == Purpose::RecoveryPoint {
                // Protecting the pages would cost the program a fault for each.
                source.uffd_events = None;
            }
            let (layout, obstacles) = layout::read(source.local_pid, &source.site)?;
            if let Some(obstacle) = obstacles.into_iter().next() {
                return Err(StepError::UnmovableMapping { pid: source.pid, obstacle });
            }
            memory.push((source, layout));
        }
        let layouts: Vec<(HomePid, Layout)> =
            memory.iter().map(|(source, layout)| (source.pid, layout.clone())).collect();
        let final_pass = family.transfer_thread.send_final_round(transfer, memory);
        // The pages thread reads memory while this one reads registers.
        let mut image = FamilyImage::default();
        for (pid, layout) in layouts {
            image.processes.push(family.capture_body(pid, layout)?);
        }
        self.captured_image = Some((epoch, transfer, image));
        family.watch_transfer(await_reply(final_pass), move |sent| Event::FinalRoundSent(transfer, sent));
        Ok(())
    }

    /// Finishes the capture step once the frozen family's remaining memory has been sent. Returns home's `Take` request
    /// and its result, or `None` if it was cancelled.
    pub(super) fn on_final_round_sent(
        &mut self,
        transfer: u64,
        final_pass: Result<FinalRoundSummary, TransferError>,
    ) -> Option<(HandoffRequest, Result<StateDigest, StepError>)> {
        let (epoch, _, family) = self.captured_image.take_if(|(_, sending, _)| *sending == transfer)?;
        let result = final_pass.map_err(StepError::Transfer).and_then(|(sent, memory_digest)| {
            let digest = StateDigest(memory_digest.finish_with(&family)?);
            let reply = ToHome::Taken { epoch, digest, family, sent };
            self.capture_reply_frames =
                parts::split_into_frames(reply, ToHome::Part).map_err(StepError::ImageTooLarge)?;
            Ok(digest)
        });
        Some((HandoffRequest::Take(epoch), result))
    }

    /// Cancels any outgoing migration and resumes the family here.
    pub(super) fn cancel(&mut self, stage: &mut FamilyStage) {
        self.pending_step = None;
        self.captured_image = None;
        self.capture_reply_frames = Vec::new();
        if let Ok(family) = stage.active_family() {
            family.transfer_thread.stop_sending();
            match self.purpose {
                Purpose::RecoveryPoint => family.supervisor.thaw_after_point(),
                Purpose::MigrationHome | Purpose::MigrationToGuest => family.supervisor.thaw(),
            }
        }
    }
}

impl Family {
    /// Connects to the destination and, with `rounds`, sends memory while the family runs. Raises
    /// [`Event::PrecopyFinished`].
    pub(super) fn start_precopy(
        &self,
        epoch: Epoch,
        (pages, key): (SocketAddr, KeyHash),
        transfer: u64,
        rounds: bool,
    ) {
        self.transfer_progress.reset();
        let dialled = self.transfer_thread.dial(pages, key);
        let copied = rounds.then(|| {
            let (mut sources, processes) = (self.memory_sources(), &self.supervisor.bodies.processes);
            // Two trackers on the same address space would clear each other's dirty bits.
            sources.retain(|source| {
                processes.get(&source.pid).is_some_and(|process| !process.shares_parent_memory)
            });
            self.transfer_thread.send_precopy_rounds(transfer, sources)
        });
        let sent = async move {
            await_reply(dialled).await?;
            match copied {
                Some(copied) => await_reply(copied).await,
                None => Ok(TransferStats::default()),
            }
        };
        self.watch_transfer(sent, move |sent| {
            Event::PrecopyFinished(HandoffRequest::Copy(epoch), transfer, sent)
        });
    }

    /// Freezes the family as soon as it can be frozen. Returns whether every thread has stopped. `since` is when the
    /// wait began, and is reset when the warden starts to stop the threads.
    fn try_freeze(
        &mut self,
        to_home: bool,
        is_mid_exec: bool,
        since: &mut Instant,
    ) -> Result<bool, StepError> {
        let guest = &self.supervisor;
        if guest.pager.is_dropping_pages() {
            return Ok(false);
        }
        let threads_state = ThreadsState {
            is_frozen: guest.bodies.is_frozen() && guest.bodies.uplink.is_all_confirmed(),
            is_freezing: guest.bodies.is_freezing(),
            is_in_unmovable_call: guest.bodies.must_delay_freeze(),
            // During an `execve` the process has neither its old body nor its new one.
            is_mid_exec,
        };
        let mut waited = since.elapsed();
        if threads_state.is_freezing {
            waited = waited.saturating_sub(freezing::extra_time(
                guest.bodies.processes.len(),
                guest.bodies.total_threads(),
            ));
        }
        match freezing::next_freeze_step(threads_state, waited) {
            FreezeStep::Wait => Ok(false),
            FreezeStep::Done => Ok(true),
            FreezeStep::TimedOut => {
                tracing::warn!(thread_states = ?guest.bodies.thread_states(), "the freeze has timed out");
                Err(StepError::FreezeTimeout)
            }
            FreezeStep::Freeze => {
                *since = Instant::now();
                self.supervisor.bodies.freeze(to_home)?;
                Ok(false)
            }
        }
    }
}
