//! The stream that carries memory pages, and the receiver's acknowledgements.

use std::time::Duration;

use bytes::Bytes;
use machine::pid::HomePid;
use migration::travel::pages::PageRun;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::{FrameReceiver, FrameSender};

use super::{TransferError, is_valid_batch, timeout_unless_progressing};
use crate::memory::{BarrierAck, MemoryMessage};

/// A stream of page frames, interleaved with marks: barrier messages that the receiver acknowledges.
pub(super) struct PageStream {
    pub(super) connection: Connection,
    sender: FrameSender,
    acks: FrameReceiver,
    /// Whether the program is frozen. While it runs, it may change its pages, and a slow transfer causes no downtime.
    pub(super) is_program_frozen: bool,
    last_barrier: u64,
    /// The value that the connection's count of sent bytes will have when all frames so far have left.
    drained_at_bytes: u64,
}

impl PageStream {
    pub(super) async fn open(connection: Connection) -> Result<PageStream, TransferError> {
        let (sender, acks) = connection.open(StreamKind::Pages).await?;
        Ok(PageStream {
            connection,
            sender,
            acks,
            is_program_frozen: true,
            last_barrier: 0,
            drained_at_bytes: 0,
        })
    }

    /// Sends a barrier message that the receiver acknowledges once it has written all earlier pages.
    pub(super) async fn send_barrier(&mut self, transfer: u64) -> Result<(), TransferError> {
        self.last_barrier += 1;
        let number = self.last_barrier;
        let mark = match self.is_program_frozen {
            true => MemoryMessage::FinalBarrier { transfer, number },
            false => MemoryMessage::Barrier { transfer, number },
        };
        self.send(&mark, Bytes::new()).await
    }

    /// Waits until the receiver acknowledges the last barrier message, and returns the batches that arrived corrupted.
    pub(super) async fn wait_for_ack(&mut self) -> Result<Vec<(HomePid, Vec<PageRun>)>, TransferError> {
        loop {
            let bytes_sent = progress_counter(&self.connection, self.is_program_frozen);
            let ack = self.acks.recv::<BarrierAck>();
            let ack = timeout_unless_progressing(ACK_TIMEOUT, PROGRESS_BYTES_MIN, bytes_sent, ack).await;
            let ack = ack.ok_or(TransferError::AckTimeout(ACK_TIMEOUT))?;
            let (ack, _) = ack.ok().flatten().ok_or(TransferError::ReceiverDisconnected)?;
            if let Some(reason) = ack.failure {
                return Err(TransferError::ReportedByReceiver(reason));
            }
            if ack.barrier_seq == self.last_barrier {
                let is_valid = ack.corrupted_pages.iter().all(|(_, runs)| is_valid_batch(runs));
                return is_valid.then_some(ack.corrupted_pages).ok_or(TransferError::InvalidAck);
            }
        }
    }

    /// Returns whether earlier pages are still waiting to be sent, because the link or the receiver is slower than this
    /// thread.
    pub(super) fn is_backlogged(&self) -> bool {
        self.drained_at_bytes > self.connection.bytes_sent() + BACKLOG_BYTES_MIN
    }

    pub(super) async fn send(&mut self, frame: &MemoryMessage, tail: Bytes) -> Result<(), TransferError> {
        self.drained_at_bytes = self.drained_at_bytes.max(self.connection.bytes_sent()) + tail.len() as u64;
        let bytes_sent = progress_counter(&self.connection, self.is_program_frozen);
        let sent = self.sender.send_bytes(frame, tail);
        let sent = timeout_unless_progressing(FRAME_SEND_TIMEOUT, PROGRESS_BYTES_MIN, bytes_sent, sent).await;
        Ok(sent.ok_or(TransferError::SendTimeout(FRAME_SEND_TIMEOUT))??)
    }
}

/// Returns a progress counter of the bytes sent on a connection. It stays at 0 while the program is frozen, so that
/// timeouts are not extended then.
fn progress_counter(connection: &Connection, is_frozen: bool) -> impl Fn() -> u64 {
    move || if is_frozen { 0 } else { connection.bytes_sent() }
}

/// Minimum traffic within one timeout period that counts as progress. It is more than keep-alives alone produce.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;

/// Number of unsent bytes from which the stream counts as backlogged.
const BACKLOG_BYTES_MIN: u64 = 128 << 10;

/// Timeout for sending one frame.
const FRAME_SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the acknowledgement of pages that are still in flight at the end of a round.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);
