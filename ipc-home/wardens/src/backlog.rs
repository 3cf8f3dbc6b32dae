//! Limits the memory that a peer can make this side hold: received frames not yet processed, and replies not yet
//! delivered.
//!
//! A stream with a large backlog is not read until it shrinks, which pushes back on the sender. That does not work for
//! the total over all streams, because unread streams would use up the flow-control window of the others. But each
//! thread has only one call in flight, so a family's total is bounded per thread, and a peer that exceeds the bound is
//! disconnected.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::Notify;
use transport::endpoint::{CLOSE_NORMAL, Connection};

/// Counts the bytes of received but unprocessed frames, and of unsent frames, on all streams of one connection.
#[derive(Debug)]
pub(super) struct Backlog {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    space_freed: Notify,
    connection: Option<Connection>,
}

impl Backlog {
    /// Creates an empty backlog with no total limit.
    pub(super) fn for_connection(connection: &Connection) -> Arc<Backlog> {
        Backlog::new(Some(connection.clone()))
    }

    pub(super) fn new(connection: Option<Connection>) -> Arc<Backlog> {
        Arc::new(Backlog {
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(usize::MAX),
            space_freed: Notify::new(),
            connection,
        })
    }

    /// Sets the limit on the connection's backlog to what a family with this many threads can legitimately use.
    pub(super) fn set_limit_for_threads(&self, threads: usize) {
        let bytes = threads.saturating_mul(BACKLOG_PER_THREAD).saturating_add(FAMILY_BASE_BACKLOG);
        self.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Creates the backlog counter for another stream.
    pub(super) fn add_stream(self: &Arc<Backlog>) -> Arc<StreamBacklog> {
        Arc::new(StreamBacklog {
            conn: Arc::clone(self),
            bytes: AtomicUsize::new(0),
            space_freed: Notify::new(),
        })
    }

    /// Returns whether the backlog is small enough to accept more work that would add to it.
    pub(super) fn has_space(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < FAMILY_BASE_BACKLOG
    }

    /// Waits until the backlog is small enough to accept more work.
    pub(super) async fn wait_for_space(&self) {
        wait_until(&self.space_freed, || self.has_space()).await;
    }
}

async fn wait_until(space_freed: &Notify, has_space: impl Fn() -> bool) {
    loop {
        let waiting = space_freed.notified();
        if has_space() {
            return;
        }
        waiting.await;
    }
}

/// Counts the bytes of received but unprocessed frames, and of unsent frames, on one stream.
#[derive(Debug)]
pub(super) struct StreamBacklog {
    conn: Arc<Backlog>,
    bytes: AtomicUsize,
    space_freed: Notify,
}

impl StreamBacklog {
    /// Waits until more of this stream may be read.
    pub(super) async fn wait_for_space(&self) {
        wait_until(&self.space_freed, || self.bytes.load(Ordering::Relaxed) < STREAM_BACKLOG_MAX).await;
    }

    /// Accounts for a frame that is sent on this stream.
    pub(super) fn charge_outgoing(self: &Arc<StreamBacklog>, bytes: usize) -> BacklogReservation {
        let mut charge = BacklogReservation { stream: Arc::clone(self), bytes: 0 };
        charge.add(FRAME_OVERHEAD_BYTES.saturating_add(bytes));
        charge
    }

    /// Accounts for a frame received on this stream. Closes the connection and returns `None` if the total limit is
    /// exceeded.
    pub(super) fn charge_incoming(self: &Arc<StreamBacklog>, bytes: usize) -> Option<BacklogReservation> {
        let charge = self.charge_outgoing(bytes);
        let held = self.conn.bytes.load(Ordering::Relaxed);
        let bytes_max = self.conn.bytes_max.load(Ordering::Relaxed);
        if held <= bytes_max {
            return Some(charge);
        }
        if let Some(connection) = &self.conn.connection {
            tracing::error!(
                held,
                bytes_max,
                "closing the connection: the peer has more data in flight than its family's limit"
            );
            connection.close(CLOSE_NORMAL, OVERFLOW_CLOSE_REASON);
        }
        None
    }
}

/// A guard for bytes that count towards the backlog until it is dropped.
#[derive(Debug)]
pub(super) struct BacklogReservation {
    stream: Arc<StreamBacklog>,
    bytes: usize,
}

impl BacklogReservation {
    /// Counts more bytes towards the backlog, such as those of the expected reply.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.stream.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.stream.conn.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Keeps these bytes counted in the backlog until the last clone of `tail`, a frame's raw payload, is dropped. A
    /// small frame without a tail releases them immediately, which saves an allocation for most calls.
    pub(super) fn attach_to(self, tail: Bytes) -> Bytes {
        let is_small = tail.is_empty() && self.bytes <= 2 * FRAME_OVERHEAD_BYTES;
        if is_small { tail } else { Bytes::from_owner(ChargedPayload { tail, _charge: self }) }
    }
}

impl Drop for BacklogReservation {
    fn drop(&mut self) {
        let drops_below = |bytes: &AtomicUsize, limit: usize| {
            let before = bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            before >= limit && before - self.bytes < limit
        };
        if drops_below(&self.stream.bytes, STREAM_BACKLOG_MAX) {
            self.stream.space_freed.notify_waiters();
        }
        if drops_below(&self.stream.conn.bytes, FAMILY_BASE_BACKLOG) {
            self.stream.conn.space_freed.notify_waiters();
        }
    }
}

struct ChargedPayload {
    tail: Bytes,
    _charge: BacklogReservation,
}

impl AsRef<[u8]> for ChargedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.tail
    }
}

/// Close reason sent to a peer that exceeds the total limit.
const OVERFLOW_CLOSE_REASON: &str = "too much data in flight for this process family";

/// A stream is not read while its backlog is at least this large. A single call is always smaller, however much it
/// writes.
const STREAM_BACKLOG_MAX: usize = 1024 * 1024;

/// Backlog bytes allowed per thread, for its call, the reply and unacknowledged signals.
const BACKLOG_PER_THREAD: usize = 2 * STREAM_BACKLOG_MAX;

/// Backlog bytes allowed for a family regardless of its thread count, for process images and the final messages of
/// exited threads.
const FAMILY_BASE_BACKLOG: usize = 64 * 1024 * 1024;

/// Bookkeeping overhead charged per frame.
const FRAME_OVERHEAD_BYTES: usize = 256;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn has_space(stream: &StreamBacklog) -> bool {
        timeout(Duration::ZERO, stream.wait_for_space()).await.is_ok()
    }

    #[tokio::test]
    async fn reading_resumes_when_the_backlog_shrinks() {
        let total = Backlog::new(None);
        let (full, other) = (total.add_stream(), total.add_stream());
        let small = full.charge_incoming(1).unwrap();
        let large = full.charge_incoming(STREAM_BACKLOG_MAX).unwrap().attach_to(Bytes::from_static(b"tail"));
        assert!(!has_space(&full).await && has_space(&other).await && total.has_space());
        drop(small);
        assert!(!has_space(&full).await);
        let again = large.clone();
        drop(large);
        assert!(!has_space(&full).await, "a clone of the tail must keep the charge alive");
        let waiting = tokio::spawn(async move { full.wait_for_space().await });
        tokio::task::yield_now().await;
        drop(again);
        waiting.await.unwrap();
        assert_eq!(total.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn total_limit_scales_with_the_thread_count() {
        let total = Backlog::new(None);
        let stream = total.add_stream();
        total.set_limit_for_threads(3);
        let bytes_max = FAMILY_BASE_BACKLOG + 3 * BACKLOG_PER_THREAD;
        let held = stream.charge_incoming(bytes_max - 2 * FRAME_OVERHEAD_BYTES).unwrap();
        assert!(stream.charge_incoming(0).is_some());
        assert!(stream.charge_incoming(1).is_none() && !total.has_space());
        total.set_limit_for_threads(4);
        assert!(stream.charge_incoming(1).is_some());
        drop(held);
        assert!(total.has_space());
    }
}
