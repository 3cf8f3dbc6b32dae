//! The sending end of the extra connections of one pre-copy.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use machine::spin::idle_cores;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use transport::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{Peer, WardenEndpoint};

use super::scaling::{Action, Event, Sample, Scaling};
use super::{BatchContent, ExtraThreads, QUEUED_BATCHES_MAX, STALL_TIMEOUT, ThreadGuard};
use crate::bulk::TransferError;
use crate::bulk::frames::PageStream;
use crate::failpoints;
use crate::memory::MemoryMessage;

/// Measures a pre-copy, opens the extra connections that [`Scaling`] asks for, and distributes batches among them.
/// Dropping it closes them, and loses whatever the receiver has not acknowledged.
pub(in crate::bulk) struct ExtraSender {
    threads: ExtraThreads,
    transfer: u64,
    scaling: Scaling,
    /// The open connections, by index. One that is no longer in use stays open, because it may still hold batches.
    connections: Vec<Outgoing>,
    /// The connection that the receiver has been offered, and the signal that it has connected.
    offered: Option<(Outgoing, oneshot::Receiver<()>)>,
    last_used_index: usize,
    is_used_in_round: bool,
    round_bytes_left: u64,
    meter: Meter,
}

struct Outgoing {
    contents: mpsc::Sender<BatchContent>,
    _thread: ThreadGuard,
}

/// The bytes that have been sent since the last sample.
struct Meter {
    since: Instant,
    page_bytes: u64,
    wire_bytes: u64,
}

impl Meter {
    fn start() -> Meter {
        Meter { since: Instant::now(), page_bytes: 0, wire_bytes: 0 }
    }

    fn per_second(&self, bytes: u64) -> u64 {
        let rate = u128::from(bytes) * 1_000_000 / self.since.elapsed().as_micros().max(1);
        u64::try_from(rate).unwrap_or(u64::MAX)
    }
}

impl ExtraSender {
    pub(in crate::bulk) fn new(threads: ExtraThreads, transfer: u64) -> ExtraSender {
        ExtraSender {
            threads,
            transfer,
            scaling: Scaling::new(failpoints::forced_extra_connections()),
            connections: Vec::new(),
            offered: None,
            last_used_index: 0,
            is_used_in_round: false,
            round_bytes_left: 0,
            meter: Meter::start(),
        }
    }

    /// Begins a round of `bytes`. The receiver must have acknowledged the previous one.
    pub(in crate::bulk) fn begin_round(&mut self, bytes: u64) {
        (self.round_bytes_left, self.is_used_in_round, self.meter) = (bytes, false, Meter::start());
        self.scaling.step(Event::RoundStarted(bytes));
        self.connections.truncate(self.scaling.in_use());
        if !self.scaling.is_opening() {
            self.offered = None;
        }
    }

    /// Returns the bytes of pages per second that the main connection carried alone, if it had help in this round.
    pub(in crate::bulk) fn rate_without_help(&self) -> Option<u64> {
        self.scaling.single_rate().filter(|_| self.is_used_in_round)
    }

    /// Queues the content of a batch on an extra connection, and returns that connection's index for the batch's header.
    /// Returns `None` if the content must go on the main connection.
    pub(in crate::bulk) async fn send_content(&mut self, digest: u64, content: &Bytes) -> Option<u8> {
        if content.len() < CONTENT_BYTES_MIN {
            return None;
        }
        self.last_used_index = (self.last_used_index + 1).checked_rem(self.scaling.in_use())?;
        let index = u8::try_from(self.last_used_index).ok()?;
        let connection = self.connections.get(self.last_used_index)?;
        let queued = connection.contents.send_timeout((digest, content.clone()), STALL_TIMEOUT).await;
        if queued.is_err() {
            tracing::info!(index, "lost an extra connection; continuing on the main one");
            self.scaling.step(Event::Lost);
            self.connections.clear();
            self.offered = None;
            return None;
        }
        self.is_used_in_round = true;
        Some(index)
    }

    /// Counts a batch that was sent on any connection, and offers the receiver another connection if one is due.
    ///
    /// # Errors
    /// Fails only if the main connection does.
    pub(in crate::bulk) async fn on_batch_sent(
        &mut self,
        page_bytes: u64,
        wire_bytes: u64,
        stream: &mut PageStream,
    ) -> Result<(), TransferError> {
        self.round_bytes_left = self.round_bytes_left.saturating_sub(page_bytes);
        self.meter.page_bytes += page_bytes;
        self.meter.wire_bytes += wire_bytes;
        self.check_offer().await;
        if self.meter.wire_bytes < SAMPLE_BYTES && !self.scaling.is_forced() {
            return Ok(());
        }
        let meter = std::mem::replace(&mut self.meter, Meter::start());
        let sample = Sample {
            page_rate: meter.per_second(meter.page_bytes),
            wire_rate: meter.per_second(meter.wire_bytes),
            idle_cores: idle_cores(),
            round_bytes_left: self.round_bytes_left,
        };
        if self.scaling.step(Event::Measured(sample)) == Action::Open {
            match self.listen(stream.connection.peer()).await {
                Some(offer) => stream.send(&offer, Bytes::new()).await?,
                None => _ = self.scaling.step(Event::NotOpened),
            }
        }
        Ok(())
    }

    /// Starts the thread of another connection, and returns the message that offers it to the receiver.
    async fn listen(&mut self, peer: &Peer) -> Option<MemoryMessage> {
        let Peer::Warden(key) = *peer else { return None };
        let index = u8::try_from(self.connections.len()).ok()?;
        let (contents, queue) = mpsc::channel(QUEUED_BATCHES_MAX);
        let (report_port, port) = oneshot::channel();
        let (report_open, opened) = oneshot::channel();
        let thread = self
            .threads
            .spawn(move |endpoint| send_contents(endpoint, key, report_port, report_open, queue))?;
        let port = timeout(STALL_TIMEOUT, port).await.ok()?.ok()?;
        self.offered = Some((Outgoing { contents, _thread: thread }, opened));
        Some(MemoryMessage::OpenExtraConnection { transfer: self.transfer, index, port })
    }

    /// Puts the offered connection to use if the receiver has connected. Only a forced transfer waits for that.
    async fn check_offer(&mut self) {
        let Some((connection, mut opened)) = self.offered.take() else { return };
        let outcome = match opened.try_recv() {
            Err(TryRecvError::Empty) if self.scaling.is_forced() => opened.await.ok(),
            Err(TryRecvError::Empty) => {
                self.offered = Some((connection, opened));
                return;
            }
            outcome => outcome.ok(),
        };
        if outcome.is_some() {
            self.connections.push(connection);
            self.scaling.step(Event::Opened);
            self.meter = Meter::start();
        } else {
            self.scaling.step(Event::NotOpened);
        }
    }
}

/// Waits for the receiver to connect, and sends it what is queued. It runs on the connection's own thread.
async fn send_contents(
    endpoint: Rc<WardenEndpoint>,
    receiver_key: KeyHash,
    report_port: oneshot::Sender<u16>,
    report_open: oneshot::Sender<()>,
    mut queue: mpsc::Receiver<BatchContent>,
) -> Result<(), TransferError> {
    endpoint.allow_peer(receiver_key);
    // If the pages thread no longer listens to these reports, it has also stopped this thread.
    let _ = report_port.send(endpoint.local_addr().port());
    let accepted = timeout(OFFER_TIMEOUT, endpoint.accept()).await;
    let connection = accepted.ok().flatten().ok_or(TransferError::NotConnected)?;
    let (mut frames, _replies) = connection.open(StreamKind::Pages).await?;
    let _ = report_open.send(());
    while let Some((digest, content)) = queue.recv().await {
        frames.send_bytes(&digest, content).await?;
        // Let the connection encrypt the batch before the next one is queued.
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Bytes on the wire in one sample of the throughput. It is several times what a connection buffers.
const SAMPLE_BYTES: u64 = 32 << 20;

/// Smaller contents stay on the main connection. The buffers of all extra connections then hold only several hundred
/// batches, so losing them stays below the receiver's limit of corrupted batches.
const CONTENT_BYTES_MIN: usize = 64 << 10;

/// How long the receiver has to connect.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
