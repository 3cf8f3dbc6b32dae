//! Freezes the family at a guest and sends it to its next location.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use handoff::{Digest, HandoffRequest};
use migration::leave::capture::{Injection, capture};
use migration::leave::sharers;
use migration::process::tracee::Waiter;
use migration::travel::image::{FamilyImage, Layout, ProcessImage};
use migration::travel::layout;
use migration::travel::pages::DirtyCriterion;
use transport::{Epoch, KeyHash};

use super::progress::with_progress_reports;
use super::requests::PendingStep;
use super::{Event, Family, GuestWarden, Stage};
use crate::bulk::{FinalPass, Receiver, Source, TransferStats};
use crate::common::{await_reply, describe};
use crate::freezing::{self, FREEZE_TIMEOUT, FreezeStep, ThreadsState};

impl GuestWarden {
    /// Queues a step that home requested, to be performed once the family is ready.
    pub(super) fn queue_step(&mut self, step: PendingStep) {
        self.pending_step = Some(step);
        self.pending_since = Instant::now();
    }

    /// Advances the pending step if the family is ready. Whatever blocks it ends with an event, after which this is
    /// called again.
    pub(super) fn advance_pending_step(&mut self) {
        let Some(step) = self.pending_step else { return };
        let done = match step {
            PendingStep::Stop { to_home, .. } => self.advance_stop(to_home),
            PendingStep::Take { transfer, .. } => self.advance_take(step.request(), transfer),
        };
        match (done, step) {
            (Ok(FreezeStep::Done), PendingStep::Stop { .. }) => {
                self.pending_step = None;
                self.step_completed(step.request(), None);
            }
            // The memory is being sent, and the reply follows when that completes.
            (Ok(FreezeStep::Done), PendingStep::Take { .. }) => self.pending_step = None,
            (Ok(_), _) => {}
            (Err(reason), PendingStep::Stop { .. }) => {
                self.resume();
                self.step_failed(step.request(), reason);
            }
            (Err(reason), PendingStep::Take { .. }) => {
                self.pending_step = None;
                self.step_failed(step.request(), reason);
            }
        }
    }

    fn advance_stop(&mut self, to_home: bool) -> Result<FreezeStep, String> {
        let Stage::Active(family) = &self.stage else { return Err(NO_FAMILY.to_owned()) };
        if family.guest.is_dropping_pages() {
            return Ok(FreezeStep::Wait);
        }
        let threads_state = ThreadsState {
            is_frozen: family.guest.is_frozen(),
            is_freezing: family.guest.is_freezing(),
            is_busy: family.guest.is_busy(),
            // During an `execve` the process has neither its old body nor its new one.
            is_between_programs: !family.stubs.is_empty() || !self.mapping_requests.is_empty(),
            transfers: family.guest.split_calls(),
        };
        let mut waited = self.pending_since.elapsed();
        if threads_state.is_freezing {
            let processes = family.guest.processes().len();
            waited = waited.saturating_sub(freezing::extra_time(processes, family.guest.threads()));
        }
        let next = freezing::next_stop_step(threads_state, to_home, waited);
        match next {
            FreezeStep::Wait => {}
            FreezeStep::Done => check_mappings(family)?,
            FreezeStep::TimedOut => return Err(format!("a thread did not stop within {FREEZE_TIMEOUT:?}")),
            FreezeStep::Freeze => {
                self.pending_since = Instant::now();
                self.freeze(to_home)?;
            }
        }
        Ok(next)
    }

    fn advance_take(&mut self, request: HandoffRequest, transfer: u64) -> Result<FreezeStep, String> {
        let Stage::Active(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        if !family.guest.is_frozen() {
            return Err("cannot capture the family because it is not frozen".to_owned());
        }
        let to_home = family.receiver == Receiver::Deputy;
        let next = freezing::next_take_step(
            family.guest.has_exiting_process(),
            to_home,
            to_home && family.guest.resolve_open_calls(),
        );
        match next {
            FreezeStep::Done => self.send_final(request, transfer)?,
            _ => {
                tracing::debug!(calls = ?family.guest.calls_in_flight(), "waiting for the home node to complete pending calls")
            }
        }
        Ok(next)
    }

    /// Sends memory while the family runs.
    pub(super) fn copy(
        &mut self,
        epoch: Epoch,
        (pages, key): (SocketAddr, KeyHash),
        transfer: u64,
        rounds: bool,
    ) -> Result<(), String> {
        let Stage::Active(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        family.receiver = if key == self.home_key { Receiver::Deputy } else { Receiver::Stub };
        let dialled = family.bulk.dial(pages, key);
        let copied = match rounds {
            true => {
                let mut sources = sources(family)?;
                // Two trackers on the same address space would clear each other's dirty bits.
                sources.retain(|source| {
                    family
                        .guest
                        .processes()
                        .get(&source.pid)
                        .is_some_and(|process| !process.shares_parent_memory)
                });
                Some(family.bulk.copy(transfer, sources))
            }
            false => None,
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            let sent = async {
                await_reply(dialled).await?;
                match copied {
                    Some(copied) => await_reply(copied).await,
                    None => Ok(TransferStats::default()),
                }
            };
            drop(events.send(Event::Copied(
                HandoffRequest::Copy(epoch),
                transfer,
                sent.await.map_err(describe),
            )));
        });
        Ok(())
    }

    pub(super) fn on_precopy_done(
        &mut self,
        request: HandoffRequest,
        transfer: u64,
        sent: Result<TransferStats, String>,
    ) {
        match sent {
            Ok(sent) => self.complete_copy(request, transfer, sent),
            Err(reason) => self.step_failed(request, reason),
        }
    }

    /// Tells every thread to stop; the stops arrive as separate events. After an error the caller must resume the
    /// family.
    pub(super) fn freeze(&mut self, to_home: bool) -> Result<(), String> {
        let Stage::Active(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        family.guest.freeze(to_home).map_err(describe)
    }

    /// Cancels any outgoing migration and resumes the family here.
    pub(super) fn resume(&mut self) {
        self.pending_step = None;
        self.sending = None;
        self.clear_captured();
        if let Stage::Active(family) = &mut self.stage {
            family.bulk.stop();
            family.guest.thaw();
        }
    }

    /// Captures the family and starts sending its remaining memory. It does not wait for the transfer, because the
    /// receiver may be gone and home may then ask the family to resume.
    fn send_final(&mut self, request: HandoffRequest, transfer: u64) -> Result<(), String> {
        let waiter = Rc::clone(&self.waiter);
        let Stage::Active(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        if family.guest.processes().is_empty() && !family.init.shared().numbers().is_empty() {
            // Home fetches the shared memory that outlives the family separately.
            return Err("all processes of the family have exited".to_owned());
        }
        let mut memory = Vec::new();
        for source in sources(family)? {
            let (layout, _) = layout::read(source.host_pid, &source.side).map_err(describe)?;
            memory.push((source, layout));
        }
        let layouts: Vec<(u32, Layout)> =
            memory.iter().map(|(source, layout)| (source.pid, layout.clone())).collect();
        let final_pass = family.bulk.send_final(transfer, memory);
        // The pages thread reads memory while this one reads registers.
        let mut image = FamilyImage::default();
        for (pid, layout) in layouts {
            image.processes.push(capture_body(family, pid, layout, &waiter)?);
        }
        let (progress, events) = (Arc::clone(&family.progress), self.events.clone());
        self.sending = Some((request, transfer, image));
        tokio::task::spawn_local(async move {
            let sent =
                with_progress_reports(await_reply(final_pass), progress, &events).await.map_err(describe);
            drop(events.send(Event::Sent(transfer, sent)));
        });
        Ok(())
    }

    /// Handles the completion or failure of the final memory transfer.
    pub(super) fn on_final_sent(&mut self, transfer: u64, sent: Result<FinalPass, String>) {
        let taken = self.sending.take_if(|(_, sending, _)| *sending == transfer);
        let Some((request, _, family)) = taken else { return };
        let result = sent.and_then(|(sent, memory_digest)| {
            Ok((sent, memory_digest.finish_with(&family).map_err(describe)?))
        });
        match result {
            Ok((sent, digest)) => self.complete_take(request, (family, sent), Digest(digest)),
            Err(reason) => self.step_failed(request, reason),
        }
    }
}

/// Describes every process of the family for the pages thread.
fn sources(family: &Family) -> Result<Vec<Source>, String> {
    let mut sources = Vec::new();
    for (pid, process) in family.guest.processes() {
        sources.push(Source {
            pid: *pid,
            host_pid: process.outer_pid,
            side: process.side(family.reserved_region),
            changed: DirtyCriterion::Written,
            reports: Some(Arc::clone(&process.uffd_events)),
            written: process.write_history.clone(),
            excluded_pages: Vec::new(),
            reader_uid: None,
        });
    }
    Ok(sources)
}

/// Fails if the frozen family has created a mapping that cannot be migrated.
fn check_mappings(family: &Family) -> Result<(), String> {
    for (pid, process) in family.guest.processes() {
        let read = layout::read(process.outer_pid, &process.side(family.reserved_region));
        if read.is_err() && sharers::is_exiting(process.outer_pid) {
            continue;
        }
        let (_, obstacles) = read.map_err(describe)?;
        if let Some(obstacle) = obstacles.first() {
            return Err(format!("process {pid}: {obstacle}"));
        }
    }
    Ok(())
}

fn capture_body(
    family: &mut Family,
    pid: u32,
    layout: Layout,
    waiter: &Waiter,
) -> Result<ProcessImage, String> {
    let reserved_region = family.reserved_region;
    let mut frozen = family.guest.take_threads(pid).ok_or("cannot capture a process that has no threads")?;
    let access = Injection::Trap { code: reserved_region.code(), scratch: reserved_region.scratch() };
    let image = capture(&mut frozen, layout, access, waiter);
    family.guest.return_threads(frozen);
    let mut image = image.map_err(describe)?;
    family.guest.complete_image(pid, &mut image);
    Ok(image)
}

const NO_FAMILY: &str = "no process family is running on this guest";
