//! Receives memory pages and writes them to their processes in the order in which they were sent.

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::btree_map::Entry;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::pages::PageRun;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use transport::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{Connection, Peer, WardenEndpoint};
use transport::frame::{FrameReceiver, FrameSender};

use super::error::{PageStreamError, ReceiveError};
use super::page_digests::PageDigests;
use super::place::{decompress_tail, fill_pages, write_pages};
use super::point_sink::PointSink;
use super::protected::Tracer;
use super::transfers::IncomingTransfers;
use super::{MappingSetupRequest, TransferError, TransferProgress, is_valid_batch};
use crate::describe;
use crate::memory::{BarrierAck, MemoryMessage};
use crate::point_store::Update;

/// Receives memory pages from other wardens and writes them to their processes. Holds all incoming transfers.
pub(super) struct MemoryReceiver {
    mapping_requests: mpsc::UnboundedSender<MappingSetupRequest>,
    pub(super) progress: Arc<TransferProgress>,
    pub(super) tracer: Tracer,
    state: RefCell<IncomingTransfers>,
    /// The receiver of the transfer that becomes a recovery point, if one is expected.
    point: RefCell<Option<Rc<PointSink>>>,
    /// At a guest, the pages that home has in its recovery point.
    pub(super) point_digests: Rc<RefCell<PageDigests>>,
    /// Notified when a connection arrives, and when a transfer completes or fails.
    state_changed: Notify,
    /// The latest incoming connection from each peer.
    connections: RefCell<HashMap<KeyHash, Connection>>,
}

impl MemoryReceiver {
    pub(super) fn new(
        mapping_requests: mpsc::UnboundedSender<MappingSetupRequest>,
        progress: Arc<TransferProgress>,
        tracer: Tracer,
    ) -> MemoryReceiver {
        MemoryReceiver {
            mapping_requests,
            progress,
            tracer,
            state: RefCell::default(),
            point: RefCell::default(),
            point_digests: Rc::default(),
            state_changed: Notify::new(),
            connections: RefCell::default(),
        }
    }

    pub(super) fn ignore_transfers_before(&self, transfer: u64) {
        *self.state.borrow_mut() = IncomingTransfers::starting_at(transfer);
        self.point.take();
    }

    pub(super) fn expect_point(&self, sink: PointSink) {
        self.point.replace(Some(Rc::new(sink)));
    }

    /// Returns the incoming connection from this peer, waiting briefly if it has not been accepted yet.
    pub(super) async fn incoming_connection(&self, key: KeyHash) -> Result<Connection, TransferError> {
        let dialled = async {
            loop {
                let waiting = self.state_changed.notified();
                let existing = self.connections.borrow().get(&key).cloned();
                if let Some(connection) = existing.filter(|connection| connection.close_reason().is_none()) {
                    return connection;
                }
                waiting.await;
            }
        };
        timeout(INCOMING_CONNECTION_TIMEOUT, dialled).await.map_err(|_| TransferError::NotDialledByHome)
    }

    /// Waits until a transfer is complete, and returns its digest.
    pub(super) async fn wait_complete(&self, transfer: u64) -> Result<digest::Transfer, TransferError> {
        loop {
            let waiting = self.state_changed.notified();
            if let Some(result) = self.state.borrow_mut().take_result(transfer) {
                return result;
            }
            waiting.await;
        }
    }

    async fn handle_frame(
        &self,
        frame: MemoryMessage,
        tail: &Bytes,
        acks: &mut FrameSender,
    ) -> Result<(), PageStreamError> {
        let Some(frame) = self.state.borrow_mut().reassemble(frame) else { return Ok(()) };
        let transfer = frame.transfer();
        if transfer < self.state.borrow().lowest_accepted_id {
            return Ok(());
        }
        if self.state.borrow().open_entry_count() > OPEN_TRANSFERS_MAX {
            return Err(PageStreamError::TooManyTransfers(OPEN_TRANSFERS_MAX));
        }
        if matches!(frame, MemoryMessage::Barrier { .. } | MemoryMessage::FinalBarrier { .. }) {
            self.state.borrow_mut().fillers.clear();
        }
        let is_point = self.point_sink(transfer).is_some();
        match frame {
            MemoryMessage::Layout { .. }
            | MemoryMessage::PageBatch { .. }
            | MemoryMessage::UnchangedPages { .. }
                if self.has_failed(transfer) => {}
            MemoryMessage::Layout { pid, plan, .. } => {
                self.update_digest(transfer, |running_digest| running_digest.add_mapping_update(pid, &plan))?;
                if is_point {
                    self.store(transfer, Update::Layout(pid, plan)).await;
                    return Ok(());
                }
                self.point_digests.borrow_mut().on_layout_received(transfer, pid, &plan);
                self.state.borrow_mut().fillers.remove(&pid);
                let (done, reply) = oneshot::channel();
                let requested = self.mapping_requests.send(MappingSetupRequest { pid, plan, done });
                requested.map_err(|_| PageStreamError::ShuttingDown)?;
                let dropped = "the warden dropped the request to set up the mappings";
                match reply.await.unwrap_or_else(|_| Err(dropped.into())) {
                    Ok(target) => self.state.borrow_mut().set_target(pid, target),
                    Err(source) => self.fail_transfer(transfer, ReceiveError::SetUpMappings { pid, source }),
                }
            }
            MemoryMessage::PageBatch { runs, .. } | MemoryMessage::UnchangedPages { runs, .. }
                if !is_valid_batch(&runs) =>
            {
                self.fail_transfer(transfer, ReceiveError::BatchTooLarge);
            }
            MemoryMessage::UnchangedPages { pid, runs, digest, .. } => {
                self.update_digest(transfer, |running_digest| running_digest.add_batch(digest));
                self.store(transfer, Update::UnchangedPages(pid, runs, digest)).await;
            }
            MemoryMessage::PageBatch { pid, runs, unpacked_bytes, digest, is_resend, .. } => {
                if !is_resend {
                    self.update_digest(transfer, |running_digest| running_digest.add_batch(digest));
                }
                let decompressed = decompress_tail(tail, unpacked_bytes).ok();
                let Some(data) = decompressed.filter(|data| digest::batch(pid, &runs, data) == digest) else {
                    self.record_corrupted_batch(transfer, pid, runs);
                    return Ok(());
                };
                self.progress.add_bytes(data.len());
                self.point_digests.borrow_mut().on_pages_received(transfer, pid, &runs, &data);
                if is_point {
                    self.store(transfer, Update::Pages(pid, runs, data)).await;
                } else if let Err(source) = self.write_batch(pid, runs, data).await {
                    self.fail_transfer(transfer, ReceiveError::WritePages { pid, source });
                }
            }
            MemoryMessage::Fragment { .. } => self.fail_transfer(transfer, ReceiveError::NestedMessagePart),
            MemoryMessage::Barrier { number, .. } => self.acknowledge(transfer, number, acks).await?,
            MemoryMessage::FinalBarrier { number, .. } => {
                if !self.state.borrow().corrupted_batches.contains_key(&transfer) {
                    if is_point {
                        self.store(transfer, Update::End).await;
                    }
                    self.state.borrow_mut().completed_ids.insert(transfer);
                    self.state_changed.notify_waiters();
                }
                self.acknowledge(transfer, number, acks).await?;
            }
        }
        Ok(())
    }

    fn point_sink(&self, transfer: u64) -> Option<Rc<PointSink>> {
        self.point.borrow().clone().filter(|sink| sink.transfer == transfer)
    }

    /// Adds an update to the recovery point that this transfer carries.
    async fn store(&self, transfer: u64, update: Update) {
        let stored = match self.point_sink(transfer) {
            Some(sink) => sink.push(update).await,
            None => Err(ReceiveError::NotPartOfPoint),
        };
        stored.unwrap_or_else(|error| self.fail_transfer(transfer, error));
    }

    fn update_digest<T>(&self, transfer: u64, add: impl FnOnce(&mut digest::Transfer) -> T) -> T {
        add(self.state.borrow_mut().digests.entry(transfer).or_default())
    }

    fn has_failed(&self, transfer: u64) -> bool {
        self.state.borrow().failures.contains_key(&transfer)
    }

    async fn write_batch(&self, pid: HomePid, runs: Vec<PageRun>, data: Bytes) -> io::Result<()> {
        let target = self.state.borrow().targets.get(&pid).cloned();
        let target =
            target.ok_or_else(|| io::Error::other("pages arrived before the process's memory layout"))?;
        // The pages of a process that has exited are dropped.
        let Some(target) = target else { return Ok(()) };
        if !target.accepts(&runs) {
            return Err(io::Error::other("received pages in the addresses that homing reserves"));
        }
        if let Some(filler) = self.state.borrow().fillers.get(&pid)
            && fill_pages(filler, &target, &runs, &data).is_ok()
        {
            return Ok(());
        }
        // The ordinary way cannot write missing pages while they are registered.
        self.state.borrow_mut().fillers.remove(&pid);
        if write_pages(pid, &target, &runs, &data).is_ok() {
            return Ok(());
        }
        self.tracer.run(move || write_pages(pid, &target, &runs, &data)).await
    }

    fn record_corrupted_batch(&self, transfer: u64, pid: HomePid, runs: Vec<PageRun>) {
        let mut state = self.state.borrow_mut();
        let corrupted = state.corrupted_batches.entry(transfer).or_default();
        corrupted.push((pid, runs));
        let is_too_much = corrupted.len() > CORRUPTED_BATCHES_MAX;
        drop(state);
        if is_too_much {
            self.fail_transfer(transfer, ReceiveError::TooManyCorruptBatches(CORRUPTED_BATCHES_MAX));
        }
    }

    /// Acknowledges the sender's barrier message, reporting any corrupted batches or the transfer's failure.
    async fn acknowledge(
        &self,
        transfer: u64,
        number: u64,
        acks: &mut FrameSender,
    ) -> Result<(), PageStreamError> {
        let corrupted = self.state.borrow_mut().corrupted_batches.remove(&transfer).unwrap_or_default();
        let times = self.count_corruption_reports(transfer, corrupted.len());
        if times >= CORRUPTION_REPORTS_MAX {
            self.fail_transfer(transfer, ReceiveError::RepeatedlyCorrupted(times));
        }
        let failure = self.state.borrow().failures.get(&transfer).map(|error| describe(error).into());
        let corrupted = if failure.is_some() { Vec::new() } else { corrupted };
        Ok(acks.send(&BarrierAck { barrier_seq: number, failure, corrupted_pages: corrupted }, &[]).await?)
    }

    /// Counts the consecutive acknowledgements of a transfer that report corrupted batches of pages. A batch that stays
    /// in consecutive reports was corrupted every time it was sent.
    fn count_corruption_reports(&self, transfer: u64, batches: usize) -> u32 {
        let mut state = self.state.borrow_mut();
        if batches == 0 {
            state.corrupt_ack_streaks.remove(&transfer);
            return 0;
        }
        tracing::warn!(transfer, batches, "memory pages arrived corrupted");
        let times = state.corrupt_ack_streaks.entry(transfer).or_default();
        *times += 1;
        *times
    }

    /// Records the first error of an incoming transfer, drops its state, and wakes those that wait for it.
    pub(super) fn fail_transfer(&self, transfer: u64, error: ReceiveError) {
        if let Entry::Vacant(first) = self.state.borrow_mut().failures.entry(transfer) {
            // The sender gets the reason. It either fails the move with it, or sends everything again after the freeze.
            tracing::info!(transfer, reason = %describe(&error), "receiving the memory transfer failed");
            first.insert(Arc::new(error));
        }
        let mut state = self.state.borrow_mut();
        state.remove_finished(transfer);
        if state.failures.len() > FAILED_TRANSFERS_MAX {
            state.failures.pop_first();
        }
        drop(state);
        self.state_changed.notify_waiters();
    }
}

/// Accepts and serves all incoming connections, which peers open to send or fetch memory.
pub(super) async fn accept_connections(endpoint: Rc<WardenEndpoint>, inflow: Rc<MemoryReceiver>) {
    while let Some(connection) = endpoint.accept().await {
        if let Peer::Warden(key) = *connection.peer() {
            inflow.connections.borrow_mut().insert(key, connection.clone());
            inflow.state_changed.notify_waiters();
        }
        tokio::task::spawn_local(receive_streams(connection, Rc::clone(&inflow)));
    }
}

/// Receives memory over one connection, regardless of which side opened it.
pub(super) async fn receive_streams(connection: Connection, inflow: Rc<MemoryReceiver>) {
    // Limit the concurrent streams, since each may buffer a frame of pages. The others wait at the sender.
    let permits = Arc::new(Semaphore::new(PAGE_STREAMS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await
        && let Some((channel, acks, frames)) = connection.accept().await
    {
        if channel == StreamKind::Pages {
            let inflow = Rc::clone(&inflow);
            tokio::task::spawn_local(async move {
                receive_frames(inflow, frames, acks).await;
                drop(permit);
            });
        }
    }
}

async fn receive_frames(inflow: Rc<MemoryReceiver>, mut frames: FrameReceiver, mut acks: FrameSender) {
    while let Ok(Some((frame, tail))) = frames.recv::<MemoryMessage>().await {
        if let Err(reason) = inflow.handle_frame(frame, &tail, &mut acks).await {
            return tracing::debug!(%reason, "memory page stream ended");
        }
    }
}

/// Maximum number of concurrent page streams per connection. A sender uses one, plus another after a restart.
const PAGE_STREAMS_MAX: usize = 8;

/// How long to wait for a connection that home has already started to open.
const INCOMING_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A transfer fails once a batch has arrived corrupted this many times. Something is broken then, and the program
/// should stay where it is.
const CORRUPTION_REPORTS_MAX: u32 = 3;

/// Maximum number of corrupted batches between two acknowledgements. One that lists them all stays far below the
/// frame size limit.
const CORRUPTED_BATCHES_MAX: usize = 4096;

/// Maximum number of failed transfers to remember, since more of their frames may still arrive.
const FAILED_TRANSFERS_MAX: usize = 256;

/// Maximum number of open transfers. A sender normally has one, and occasionally another for an `execve`.
const OPEN_TRANSFERS_MAX: usize = 1024;

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_superseded_transfers_do_not_count_as_open() {
        let inflow = MemoryReceiver::new(mpsc::unbounded_channel().0, Arc::default(), Tracer::channel().0);
        let open = || inflow.state.borrow().open_entry_count();
        (0..10).for_each(|transfer| inflow.record_corrupted_batch(transfer, HomePid::new(7), Vec::new()));
        (5..20).for_each(|transfer| inflow.fail_transfer(transfer, ReceiveError::BatchTooLarge));
        assert_eq!(open(), 5);
        inflow.ignore_transfers_before(20);
        assert_eq!(open(), 0);
    }
}
