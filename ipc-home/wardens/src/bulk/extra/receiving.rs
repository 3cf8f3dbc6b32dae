//! The receiving end of the extra connections of one page stream.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use machine::spin::idle_cores;
use migration::travel::pages::PAGE;
use tokio::sync::mpsc;
use tokio::time::timeout;
use transport::KeyHash;
use transport::endpoint::{Connection, Peer, WardenEndpoint};

use super::{
    BatchContent, EXTRA_CONNECTIONS_MAX, ExtraThreads, IDLE_CORES_MIN, QUEUED_BATCHES_MAX, STALL_TIMEOUT,
    ThreadGuard,
};
use crate::bulk::{PAGES_PER_BATCH, TransferError};
use crate::failpoints;
use crate::memory::MemoryMessage;

/// Opens the extra connections that the sender of a page stream offers, and collects the contents of batches from them.
pub(in crate::bulk) struct ExtraReceiver {
    threads: ExtraThreads,
    main_connection: Connection,
    connections: [Option<Incoming>; EXTRA_CONNECTIONS_MAX],
    /// How long to wait for the next content. See [`remaining_wait`].
    wait_max: Duration,
}

struct Incoming {
    contents: mpsc::Receiver<BatchContent>,
    has_delivered: bool,
    _thread: ThreadGuard,
}

impl ExtraReceiver {
    pub(in crate::bulk) fn new(threads: ExtraThreads, main_connection: Connection) -> ExtraReceiver {
        ExtraReceiver { threads, main_connection, connections: Default::default(), wait_max: STALL_TIMEOUT }
    }

    /// Returns the tail that belongs to a message of the page stream, or `None` if an extra connection has lost it. It
    /// must see every message, even of an ignored transfer, to stay in step with the sender.
    pub(in crate::bulk) async fn tail_of(
        &mut self,
        message: &MemoryMessage,
        own_tail: Bytes,
    ) -> Option<Bytes> {
        match *message {
            MemoryMessage::PageBatch { extra_connection: Some(index), digest, .. } => {
                self.next_content(index.into(), digest).await
            }
            MemoryMessage::OpenExtraConnection { index, port, .. } => {
                self.open(index.into(), port);
                Some(own_tail)
            }
            _ => Some(own_tail),
        }
    }

    fn open(&mut self, index: usize, port: u16) {
        let Some(slot) = self.connections.get_mut(index) else { return };
        *slot = None;
        let Peer::Warden(key) = *self.main_connection.peer() else { return };
        if failpoints::forced_extra_connections().is_none() && idle_cores() < IDLE_CORES_MIN {
            return;
        }
        let mut addr = self.main_connection.remote_address();
        addr.set_port(port);
        let (queue, contents) = mpsc::channel(QUEUED_BATCHES_MAX);
        let thread = self.threads.spawn(move |endpoint| receive_contents(endpoint, addr, key, queue));
        *slot = thread.map(|thread| Incoming { contents, has_delivered: false, _thread: thread });
    }

    async fn next_content(&mut self, index: usize, digest: u64) -> Option<Bytes> {
        let connection = self.connections.get_mut(index)?.as_mut()?;
        let started = Instant::now();
        let received = timeout(self.wait_max, connection.contents.recv()).await.ok().flatten();
        let Some((_, content)) = received.filter(|(sent_for, _)| *sent_for == digest) else {
            tracing::info!(index, "lost an extra connection; its pages are requested again");
            // The others have probably failed too, and waiting for each in turn would time out the sender.
            self.connections = Default::default();
            self.wait_max = STALL_TIMEOUT;
            return None;
        };
        self.wait_max = remaining_wait(self.wait_max, started.elapsed(), content.len());
        if !std::mem::replace(&mut connection.has_delivered, true) {
            tracing::info!(index, "receiving memory over an extra connection");
        }
        Some(content)
    }
}

/// Returns how long to wait for the next content, after waiting for one of `bytes`. Waits add up, and only delivered bytes
/// make up for them. With a timeout for each batch, a trickling connection would hold up the main stream until the
/// sender fails the migration.
fn remaining_wait(wait_max: Duration, waited: Duration, bytes: usize) -> Duration {
    let earned = Duration::from_micros(bytes as u64 * 1_000_000 / DELIVERY_RATE_MIN);
    (wait_max.saturating_sub(waited) + earned).min(STALL_TIMEOUT)
}

/// Connects to the sender and queues what it sends. It runs on the connection's own thread.
async fn receive_contents(
    endpoint: Rc<WardenEndpoint>,
    addr: SocketAddr,
    key: KeyHash,
    queue: mpsc::Sender<BatchContent>,
) -> Result<(), TransferError> {
    let connection = endpoint.connect(addr, key).await?;
    let (_, _replies, mut frames) = connection.accept().await.ok_or(TransferError::ConnectionClosed)?;
    while let Some(content) = frames.recv::<u64>().await? {
        // A frame may be much larger than a batch, and the queue limits only their number.
        let is_too_large = content.1.len() as u64 > u64::from(PAGES_PER_BATCH) * PAGE;
        if is_too_large || queue.send(content).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Bytes per second below which the extra connections together count as lost. At this rate their buffers drain well
/// within the timeouts of the main connection.
const DELIVERY_RATE_MIN: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1000 full batches are received if each takes this long.
    fn batches_received(wait_ms: u64) -> usize {
        let (waited, mut wait_max) = (Duration::from_millis(wait_ms), STALL_TIMEOUT);
        for received in 0..1000 {
            if waited > wait_max {
                return received;
            }
            wait_max = remaining_wait(wait_max, waited, 256 << 10);
        }
        1000
    }

    #[test]
    fn a_trickling_connection_is_given_up_as_soon_as_a_silent_one() {
        assert_eq!([10, 500, 1900].map(batches_received), [1000, 4, 1]);
    }

    #[test]
    fn fast_deliveries_do_not_extend_the_stall_timeout() {
        assert_eq!(remaining_wait(STALL_TIMEOUT, Duration::ZERO, 256 << 10), STALL_TIMEOUT);
    }
}
