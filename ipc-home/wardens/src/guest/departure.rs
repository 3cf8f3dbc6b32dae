//! Freezes the family at a guest and sends it to its next location: the handoff steps `Copy`, `Stop` and `Take`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use handoff::{Digest, HandoffRequest};
use machine::pid::HomePid;
use migration::travel::image::{FamilyImage, Layout};
use migration::travel::layout;
use transport::{Epoch, KeyHash};

use super::error::StepError;
use super::family::{Family, Stage};
use super::progress::with_progress_reports;
use super::{Event, EventSender};
use crate::bulk::{FinalPass, TransferError, TransferStats, await_reply};
use crate::freezing::{self, FreezeStep, ThreadsState};
use crate::messages::ToHome;
use crate::parts;

/// A step that home requested and that the family may not be ready for yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingStep {
    /// Stop every thread.
    Stop { epoch: Epoch, to_home: bool },
    /// Send the remaining state to the destination.
    Take { epoch: Epoch, transfer: u64 },
}

pub(super) struct Departure {
    events: EventSender,
    pending_step: Option<PendingStep>,
    /// When the pending step was requested, or when its freeze began.
    pending_since: Instant,
    /// The epoch, transfer ID and image of the frozen family while its memory is being sent.
    captured: Option<(Epoch, u64, FamilyImage)>,
    /// The ID and statistics of the last pre-copy, for the reply `Copied`.
    pub(super) copied: (u64, TransferStats),
    /// The reply `Taken`, kept because home may ask for it again.
    pub(super) taken_frames: Vec<ToHome>,
}

impl Departure {
    pub(super) fn new(events: EventSender) -> Departure {
        let (copied, taken_frames) = Default::default();
        Departure {
            events,
            pending_step: None,
            pending_since: Instant::now(),
            captured: None,
            copied,
            taken_frames,
        }
    }

    /// Connects to the destination and, with `rounds`, sends memory while the family runs. Raises [`Event::Copied`].
    pub(super) fn copy(
        &self,
        family: &Family,
        epoch: Epoch,
        (pages, key): (SocketAddr, KeyHash),
        transfer: u64,
        rounds: bool,
    ) {
        let dialled = family.bulk.dial(pages, key);
        let copied = rounds.then(|| {
            let (mut sources, processes) = (family.memory_sources(), family.guest.processes());
            // Two trackers on the same address space would clear each other's dirty bits.
            sources.retain(|source| {
                processes.get(&source.pid).is_some_and(|process| !process.shares_parent_memory)
            });
            family.bulk.copy(transfer, sources)
        });
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            let sent = async {
                await_reply(dialled).await?;
                match copied {
                    Some(copied) => await_reply(copied).await,
                    None => Ok(TransferStats::default()),
                }
            };
            drop(events.send(Event::Copied(HandoffRequest::Copy(epoch), transfer, sent.await)));
        });
    }

    pub(super) fn queue(&mut self, step: PendingStep) {
        self.pending_step = Some(step);
        self.pending_since = Instant::now();
    }

    pub(super) fn pending_step(&self) -> Option<PendingStep> {
        self.pending_step
    }

    /// Advances the pending step if the family is ready. Returns the request and its result if it has ended.
    pub(super) fn advance(
        &mut self,
        stage: &mut Stage,
        has_mapping_requests: bool,
    ) -> Option<(HandoffRequest, Result<(), StepError>)> {
        match self.pending_step? {
            PendingStep::Stop { epoch, to_home } => {
                let stopped =
                    stage.active().and_then(|family| self.try_stop(family, to_home, has_mapping_requests));
                match stopped {
                    Ok(false) => return None,
                    Ok(true) => self.pending_step = None,
                    Err(_) => self.cancel(stage),
                }
                Some((HandoffRequest::Stop(epoch), stopped.map(drop)))
            }
            PendingStep::Take { epoch, transfer } => {
                let taken = stage.active().and_then(|family| self.try_take(family, epoch, transfer));
                if !matches!(taken, Ok(false)) {
                    self.pending_step = None;
                }
                // After a success the memory is being sent, and the step ends with that.
                taken.err().map(|error| (HandoffRequest::Take(epoch), Err(error)))
            }
        }
    }

    /// Freezes the family as soon as it can be frozen. Returns whether every thread has stopped.
    fn try_stop(
        &mut self,
        family: &mut Family,
        to_home: bool,
        has_mapping_requests: bool,
    ) -> Result<bool, StepError> {
        let guest = &family.guest;
        if guest.is_dropping_pages() {
            return Ok(false);
        }
        let threads_state = ThreadsState {
            is_frozen: guest.is_frozen(),
            is_freezing: guest.is_freezing(),
            is_busy: guest.is_busy(),
            // During an `execve` the process has neither its old body nor its new one.
            is_between_programs: !family.stubs.is_empty() || has_mapping_requests,
            transfers: guest.split_calls(),
        };
        let mut waited = self.pending_since.elapsed();
        if threads_state.is_freezing {
            waited = waited.saturating_sub(freezing::extra_time(guest.processes().len(), guest.threads()));
        }
        match freezing::next_stop_step(threads_state, to_home, waited) {
            FreezeStep::Wait => Ok(false),
            FreezeStep::Done => family.check_mappings().map(|()| true),
            FreezeStep::TimedOut => Err(StepError::FreezeTimeout),
            FreezeStep::Freeze => {
                self.pending_since = Instant::now();
                family.guest.freeze(to_home)?;
                Ok(false)
            }
        }
    }

    /// Captures the family once its open calls allow that. Returns whether it did.
    fn try_take(&mut self, family: &mut Family, epoch: Epoch, transfer: u64) -> Result<bool, StepError> {
        let (guest, to_home) = (&mut family.guest, family.is_leaving_for_home);
        if !guest.is_frozen() {
            return Err(StepError::NotFrozen);
        }
        let next = freezing::next_take_step(
            guest.has_exiting_process(),
            to_home,
            to_home && guest.resolve_open_calls(),
        );
        if !matches!(next, FreezeStep::Done) {
            tracing::debug!(calls = ?guest.calls_in_flight(), "waiting for the home node to complete pending calls");
            return Ok(false);
        }
        self.capture(family, epoch, transfer).map(|()| true)
    }

    /// Captures the family and starts sending its remaining memory. It does not wait for the transfer, because the
    /// receiver may be gone and home may then ask the family to resume.
    fn capture(&mut self, family: &mut Family, epoch: Epoch, transfer: u64) -> Result<(), StepError> {
        if family.guest.processes().is_empty() && !family.init.shared().numbers().is_empty() {
            // Home fetches the shared memory that outlives the family separately.
            return Err(StepError::AllExited);
        }
        let mut memory = Vec::new();
        for source in family.memory_sources() {
            let (layout, _) = layout::read(source.host_pid, &source.side)?;
            memory.push((source, layout));
        }
        let layouts: Vec<(HomePid, Layout)> =
            memory.iter().map(|(source, layout)| (source.pid, layout.clone())).collect();
        let final_pass = family.bulk.send_final(transfer, memory);
        // The pages thread reads memory while this one reads registers.
        let mut image = FamilyImage::default();
        for (pid, layout) in layouts {
            image.processes.push(family.capture_body(pid, layout)?);
        }
        let (progress, events) = (Arc::clone(&family.progress), self.events.clone());
        self.captured = Some((epoch, transfer, image));
        tokio::task::spawn_local(async move {
            let sent = with_progress_reports(await_reply(final_pass), progress, &events).await;
            drop(events.send(Event::FinalPassSent(transfer, sent)));
        });
        Ok(())
    }

    /// Ends the step `Take` and returns it with its result, unless it was cancelled.
    pub(super) fn on_final_pass_sent(
        &mut self,
        transfer: u64,
        final_pass: Result<FinalPass, TransferError>,
    ) -> Option<(HandoffRequest, Result<Digest, StepError>)> {
        let (epoch, _, family) = self.captured.take_if(|(_, sending, _)| *sending == transfer)?;
        let result = final_pass.map_err(StepError::Transfer).and_then(|(sent, memory_digest)| {
            let digest = Digest(memory_digest.finish_with(&family)?);
            let reply = ToHome::Taken { epoch, digest, family, sent };
            self.taken_frames = parts::split(reply, ToHome::Part).map_err(StepError::TooLarge)?;
            Ok(digest)
        });
        Some((HandoffRequest::Take(epoch), result))
    }

    /// Cancels any outgoing migration and resumes the family here.
    pub(super) fn cancel(&mut self, stage: &mut Stage) {
        self.pending_step = None;
        self.captured = None;
        self.taken_frames = Vec::new();
        if let Ok(family) = stage.active() {
            family.bulk.stop();
            family.guest.thaw();
        }
    }
}
