//! Sends memory to one receiver: pre-copy rounds while the program runs, then the remainder once it is frozen.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use machine::pid::HomePid;
use migration::travel::compression::Compressor;
use migration::travel::digest;
use migration::travel::image::Layout;
use migration::travel::pages::{self, PageRun};
use migration::travel::precopy::Precopy;
use migration::travel::tracking::{PageChanges, ScanPhase};
use transport::endpoint::Connection;
use transport::wire::{ITEMS_MAX, MESSAGE_BYTES_MAX};

use super::frames::PageStream;
use super::inflow::MemoryReceiver;
use super::page_digests::{PageDigests, UnchangedPages};
use super::process::{PageSource, TrackedProcess};
use super::protected::Tracer;
use super::shared::SharedMemory;
use super::{FinalRoundSummary, PAGES_PER_BATCH, Source, TransferError, TransferProgress, TransferStats};
use crate::memory::{LayoutPlan, MemoryMessage};
use crate::point_store::{PointWriter, Update};
use crate::{failpoints, parts};

/// Sends memory to one receiver, and records which mappings and pages that receiver already has.
pub(super) struct MemorySender {
    pub(super) page_stream: PageStream,
    /// At home, takes a copy of all that is sent.
    pub(super) point_writer: PointWriter,
    /// At a guest that sends a recovery point, tells which pages home already has.
    pub(super) point_digests: Option<Rc<RefCell<PageDigests>>>,
    progress: Arc<TransferProgress>,
    tracer: Tracer,
    /// ID of the current transfer.
    transfer: u64,
    /// Running digest of the current transfer.
    running_digest: digest::Transfer,
    processes: HashMap<HomePid, TrackedProcess>,
    shared_objects: SharedMemory,
    compressor: Compressor,
    /// Statistics of the pages that were sent after the freeze and before the final round.
    sent_ahead: TransferStats,
}

/// Distinguishes pages that count towards the transfer's digest from those that already do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SendAttempt {
    First,
    /// The pages have arrived corrupted.
    Resend,
}

impl MemorySender {
    /// Opens a stream for sending pages on the connection. The sender shares the progress counters and the tracer of
    /// `inflow`, this warden's own receiver.
    pub(super) async fn open(
        connection: Connection,
        inflow: &MemoryReceiver,
    ) -> Result<MemorySender, TransferError> {
        Ok(MemorySender {
            page_stream: PageStream::open(connection).await?,
            point_writer: PointWriter::default(),
            point_digests: None,
            progress: Arc::clone(&inflow.progress),
            tracer: inflow.tracer.clone(),
            transfer: 0,
            running_digest: digest::Transfer::default(),
            processes: HashMap::new(),
            shared_objects: SharedMemory::default(),
            compressor: Compressor::default(),
            sent_ahead: TransferStats::default(),
        })
    }

    /// Stops tracking changes to the processes and their shared memory.
    pub(super) fn stop_dirty_tracking(&mut self) {
        self.processes.clear();
        self.shared_objects = SharedMemory::default();
    }

    fn page_source(&mut self, pid: HomePid) -> Option<&mut dyn PageSource> {
        match self.processes.get_mut(&pid) {
            Some(process) => Some(process),
            None => self.shared_objects.by_wire_id(pid).map(|memory| memory as &mut dyn PageSource),
        }
    }

    /// Sends pre-copy rounds while the processes run, for as long as the remaining dirty memory shrinks.
    pub(super) async fn send_rounds(
        &mut self,
        transfer: u64,
        sources: Vec<Source>,
    ) -> Result<TransferStats, TransferError> {
        self.start_transfer(transfer);
        self.page_stream.is_program_frozen = false;
        let sides: Vec<_> = sources.iter().map(|source| (source.pid, source.site.clone())).collect();
        for source in sources {
            let pid = source.pid;
            // Skip a process that has just exited.
            if let Ok(process) = TrackedProcess::new(source) {
                self.processes.insert(pid, process);
            }
        }
        let (mut precopy, mut sent) = (Precopy::default(), TransferStats::default());
        loop {
            let mut scanned = Vec::new();
            for (pid, side) in &sides {
                let Some(process) = self.processes.get_mut(pid) else { continue };
                // The process may exit during the scan. The final pass, with the family frozen, determines which
                // processes remain.
                let Ok((layout, changes)) = process.scan_changes(side) else { continue };
                // Shared memory that the process has since unmapped cannot be opened, and the receiver could not map
                // it, so skip this layout.
                if self.shared_objects.discover_objects(process.local_pid, side, &layout).is_ok() {
                    scanned.push((*pid, layout, changes));
                }
            }
            let mut dirty = self.scan_shared_memory().await?;
            for (pid, layout, mut changes) in scanned {
                changes.huge_page_holes.truncate(empty_page_runs_max(&layout));
                self.send_layout_if_changed(pid, layout, std::mem::take(&mut changes.huge_page_holes))
                    .await?;
                dirty.push((pid, changes));
            }
            let bytes = dirty.iter().map(|(_, changes)| changes.bytes()).sum();
            if !precopy.on_scan(bytes) {
                break;
            }
            self.progress.next_round();
            self.progress.announce_bytes(bytes);
            let started = Instant::now();
            for (pid, changes) in &dirty {
                sent += self.send_pages(*pid, &changes.send, SendAttempt::First).await?;
            }
            sent += self.flush().await?;
            precopy.on_delivery(bytes, started.elapsed());
        }
        // Make sure that everything announced has been applied before the family is frozen.
        sent += self.flush().await?;
        (sent.rounds, sent.dirty_rate) = (precopy.rounds(), precopy.dirty_rate());
        sent.remainder_ms = u64::try_from(precopy.remaining_time().as_millis()).unwrap_or(u64::MAX);
        Ok(sent)
    }

    /// Sends what is known to remain of the pre-copied memory of frozen processes, while their layouts are being read.
    pub(super) async fn send_ahead(&mut self, transfer: u64) -> Result<(), TransferError> {
        self.start_transfer(transfer);
        let scan = |(pid, process): (&HomePid, &mut TrackedProcess)| (*pid, process.tracking.scan_ahead());
        for (pid, runs) in self.processes.iter_mut().map(scan).collect::<Vec<_>>() {
            let sent = self.send_pages(pid, &runs, SendAttempt::First).await?;
            self.sent_ahead += sent;
        }
        Ok(())
    }

    /// Sends the remaining memory of frozen processes.
    pub(super) async fn send_final_round(
        &mut self,
        transfer: u64,
        sources: Vec<(Source, Layout)>,
    ) -> Result<FinalRoundSummary, TransferError> {
        self.start_transfer(transfer);
        self.page_stream.is_program_frozen = true;
        let mut sent = std::mem::take(&mut self.sent_ahead);
        for (source, layout) in &sources {
            let opened = self.shared_objects.discover_objects(source.local_pid, &source.site, layout);
            opened.map_err(|error| TransferError::OpenSharedMemory { pid: source.pid, source: error })?;
        }
        for (memory, changes) in self.scan_shared_memory().await? {
            sent += self.send_pages(memory, &changes.send, SendAttempt::First).await?;
        }
        for (source, mut layout) in sources {
            let pid = source.pid;
            // The process may have a new body by now, after an `execve`.
            if self.processes.get(&pid).is_none_or(|tracked| tracked.local_pid != source.local_pid) {
                self.processes.insert(pid, TrackedProcess::new(source)?);
            }
            let Some(process) = self.processes.get_mut(&pid) else { continue };
            let scanned = process.tracking.scan(&layout, ScanPhase::Frozen);
            let mut changes = scanned.map_err(|source| TransferError::ScanPages { pid, source })?;
            // Each hole costs the receiver a system call, while a zero page costs only a little space, so send excess
            // holes as pages.
            changes.send.extend(changes.discarded.split_off(changes.discarded.len().min(DISCARDED_RUNS_MAX)));
            let mut empty_pages = std::mem::take(&mut changes.discarded);
            changes.guards.truncate(GUARD_PAGE_RANGES_MAX);
            layout.guards = std::mem::take(&mut changes.guards);
            empty_pages.extend(changes.huge_page_holes.iter().take(empty_page_runs_max(&layout)));
            self.send_layout_if_changed(pid, layout, empty_pages).await?;
            self.progress.announce_bytes(changes.bytes());
            sent += self.send_pages(pid, &changes.send, SendAttempt::First).await?;
        }
        self.page_stream.send_barrier(self.transfer).await?;
        std::mem::take(&mut self.point_writer).push(|| Update::End).await;
        Ok((sent, self.running_digest))
    }

    /// Resets the state when a new transfer starts, because nothing carries over from the previous one.
    fn start_transfer(&mut self, transfer: u64) {
        if self.transfer != transfer {
            self.transfer = transfer;
            self.running_digest = digest::Transfer::default();
            self.sent_ahead = TransferStats::default();
            self.stop_dirty_tracking();
        }
    }

    /// Scans shared memory for changes and announces its layout, which the receiver needs before it can map it.
    async fn scan_shared_memory(&mut self) -> Result<Vec<(HomePid, PageChanges)>, TransferError> {
        let mut dirty = Vec::new();
        for number in self.shared_objects.wire_ids() {
            let Some(memory) = self.shared_objects.by_wire_id(number) else { continue };
            let scanned = memory.scan_changes(self.page_stream.is_program_frozen);
            let (plan, changes) = scanned.map_err(TransferError::ReadSharedMemory)?;
            if let Some(plan) = plan {
                self.send_layout(number, plan).await?;
            }
            dirty.push((number, changes));
        }
        Ok(dirty)
    }

    /// Sends a process's mappings, unless the receiver already has the same ones.
    async fn send_layout_if_changed(
        &mut self,
        pid: HomePid,
        layout: Layout,
        empty_pages: Vec<PageRun>,
    ) -> Result<(), TransferError> {
        let is_frozen = self.page_stream.is_program_frozen;
        let Some(process) = self.processes.get_mut(&pid) else { return Ok(()) };
        if !is_frozen && empty_pages.is_empty() && process.layout.as_ref() == Some(&layout) {
            return Ok(());
        }
        let is_new_program = process.layout.is_none();
        process.layout = Some(layout.clone());
        self.send_layout(pid, LayoutPlan { layout, is_new_program, empty_pages, is_frozen }).await
    }

    async fn send_layout(&mut self, pid: HomePid, plan: LayoutPlan) -> Result<(), TransferError> {
        self.running_digest.add_mapping_update(pid, &plan)?;
        self.point_writer.push(|| Update::Layout(pid, plan.clone())).await;
        let (transfer, count) = (self.transfer, plan.layout.vmas.len());
        let too_many = || TransferError::TooManyMappings { pid, count };
        if count > ITEMS_MAX {
            return Err(too_many());
        }
        let message = MemoryMessage::Layout { transfer, pid, plan };
        let frames = parts::split_into_frames(message, |part| MemoryMessage::Fragment { transfer, part });
        for frame in frames.map_err(|_| too_many())? {
            self.page_stream.send(&frame, Bytes::new()).await?;
        }
        Ok(())
    }

    /// Reads, compresses and sends these pages of a process or shared memory object, in batches.
    async fn send_pages(
        &mut self,
        pid: HomePid,
        changed: &[PageRun],
        attempt: SendAttempt,
    ) -> Result<TransferStats, TransferError> {
        let (transfer, is_resend) = (self.transfer, attempt == SendAttempt::Resend);
        let is_frozen = self.page_stream.is_program_frozen;
        let mut sent = TransferStats::default();
        for mut runs in pages::batches(changed, PAGES_PER_BATCH) {
            let Some(page_source) = self.page_source(pid) else { return Ok(sent) };
            let mut read = page_source.read(&runs);
            if read.is_err()
                && let Some(process) = self.processes.get(&pid)
            {
                read = process.read_protected(&self.tracer, &runs).await;
            }
            let Some(page_source) = self.page_source(pid) else { return Ok(sent) };
            let mut data = match read {
                Ok(data) => data,
                // The program has unmapped some of these pages. The next scan will detect that.
                Err(_) if !is_frozen => continue,
                Err(source) => return Err(TransferError::ReadPages { pid, source }),
            };
            if !is_frozen && !page_source.is_accessible() {
                continue;
            }
            page_source.mark_sent(&runs, &data);
            self.point_writer.push(|| Update::Pages(pid, runs.clone(), data.clone().into())).await;
            if !is_resend {
                self.omit_unchanged(pid, &mut runs, &mut data).await?;
            }
            if runs.is_empty() {
                // The request to resume must be able to end a point that takes too long.
                tokio::task::yield_now().await;
                continue;
            }
            sent.raw_bytes += data.len() as u64;
            self.progress.add_bytes(data.len());
            let digest = digest::batch(pid, &runs, &data);
            if !is_resend {
                self.running_digest.add_batch(digest);
            }
            failpoints::corrupt_batch(&mut data);
            let (tail, unpacked_bytes) = self.compressor.compress(data, self.page_stream.is_backlogged());
            sent.wire_bytes += tail.len() as u64;
            let batch = MemoryMessage::PageBatch { transfer, pid, runs, unpacked_bytes, digest, is_resend };
            self.page_stream.send(&batch, tail.into()).await?;
            // Let the connection encrypt the batch while it is still in the CPU cache.
            tokio::task::yield_now().await;
        }
        Ok(sent)
    }

    /// Removes the pages that home already has from a batch of a recovery point, and sends their addresses instead.
    async fn omit_unchanged(
        &mut self,
        pid: HomePid,
        runs: &mut Vec<PageRun>,
        data: &mut Vec<u8>,
    ) -> Result<(), TransferError> {
        let Some(digests) = &self.point_digests else { return Ok(()) };
        let UnchangedPages { runs, digest } = digests.borrow_mut().remove_unchanged(pid, runs, data);
        if runs.is_empty() {
            return Ok(());
        }
        self.running_digest.add_batch(digest);
        let message = MemoryMessage::UnchangedPages { transfer: self.transfer, pid, runs, digest };
        self.page_stream.send(&message, Bytes::new()).await
    }

    /// Waits until the receiver has written everything sent so far.
    async fn flush(&mut self) -> Result<TransferStats, TransferError> {
        self.page_stream.send_barrier(self.transfer).await?;
        self.resend_corrupted().await
    }

    /// Resends the batches that the receiver reports as corrupted, until none remain. The receiver decides when to
    /// give up.
    pub(super) async fn resend_corrupted(&mut self) -> Result<TransferStats, TransferError> {
        let mut sent = TransferStats::default();
        loop {
            let corrupted = self.page_stream.wait_for_ack().await?;
            if corrupted.is_empty() {
                return Ok(sent);
            }
            for (pid, runs) in corrupted {
                if let Some(page_source) = self.page_source(pid) {
                    page_source.mark_corrupted(&runs);
                }
                sent += self.send_pages(pid, &runs, SendAttempt::Resend).await?;
            }
            self.page_stream.send_barrier(self.transfer).await?;
        }
    }
}

/// Returns how many ranges of empty pages fit into one message beside a layout. Sparse blocks of memory whose empty
/// pages are not announced may become huge pages at the destination.
fn empty_page_runs_max(layout: &Layout) -> usize {
    // After `mlockall` new mappings at home are locked, too, and locked pages cannot be dropped.
    if layout.vmas.iter().any(|vma| vma.advice.locked) {
        return 0;
    }
    // Upper bounds on the decoded size of one mapping and of one run.
    let (vma_bytes, run_bytes) = (51, 12);
    let used_bytes = (layout.vmas.len() + layout.special_vmas.len()) * vma_bytes
        + (layout.guards.len() + DISCARDED_RUNS_MAX) * run_bytes;
    ((MESSAGE_BYTES_MAX - 4096).saturating_sub(used_bytes) / run_bytes).min(ITEMS_MAX - DISCARDED_RUNS_MAX)
}

/// Maximum number of empty address ranges that the receiver must discard, since each costs it a system call.
const DISCARDED_RUNS_MAX: usize = 128;

/// Maximum number of guard page runs to announce. Each costs the receiver a system call, and a program has a few per
/// thread. Any beyond the limit become zero pages at the destination.
const GUARD_PAGE_RANGES_MAX: usize = 8192;
