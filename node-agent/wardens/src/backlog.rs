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
use transport::endpoint::{CODE_DONE, Connection};

/// The backlog of all streams of one connection.
#[derive(Debug)]
pub(super) struct Backlog {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    less: Notify,
    connection: Option<Connection>,
}

impl Backlog {
    /// Creates an empty backlog with no total limit.
    pub(super) fn of(connection: &Connection) -> Arc<Backlog> {
        Backlog::new(Some(connection.clone()))
    }

    fn new(connection: Option<Connection>) -> Arc<Backlog> {
        Arc::new(Backlog {
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(usize::MAX),
            less: Notify::new(),
            connection,
        })
    }

    /// Sets the total limit to what a family with this many threads can legitimately use.
    pub(super) fn limit(&self, threads: usize) {
        let bytes = threads.saturating_mul(THREAD_BYTES_MAX).saturating_add(BYTES_MIN);
        self.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Creates the backlog counter for another stream.
    pub(super) fn stream(self: &Arc<Backlog>) -> Arc<Stream> {
        Arc::new(Stream { all: Arc::clone(self), bytes: AtomicUsize::new(0), less: Notify::new() })
    }

    /// Returns whether the backlog is small enough to accept more work that would add to it.
    pub(super) fn has_room(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < BYTES_MIN
    }

    /// Waits until the backlog is small enough to accept more work.
    pub(super) async fn room(&self) {
        until(&self.less, || self.has_room()).await;
    }
}

async fn until(less: &Notify, has_room: impl Fn() -> bool) {
    loop {
        let waiting = less.notified();
        if has_room() {
            return;
        }
        waiting.await;
    }
}

/// The backlog of one stream.
#[derive(Debug)]
pub(super) struct Stream {
    all: Arc<Backlog>,
    bytes: AtomicUsize,
    less: Notify,
}

impl Stream {
    /// Waits until more of this stream may be read.
    pub(super) async fn room(&self) {
        until(&self.less, || self.bytes.load(Ordering::Relaxed) < STREAM_BYTES_MAX).await;
    }

    /// Accounts for a frame that is sent on this stream.
    pub(super) fn keep(self: &Arc<Stream>, bytes: usize) -> Load {
        let mut load = Load { stream: Arc::clone(self), bytes: 0 };
        load.add(FRAME_BYTES.saturating_add(bytes));
        load
    }

    /// Accounts for a frame received on this stream. Closes the connection and returns `None` if the total limit is
    /// exceeded.
    pub(super) fn take(self: &Arc<Stream>, bytes: usize) -> Option<Load> {
        let load = self.keep(bytes);
        let (kept, most) =
            (self.all.bytes.load(Ordering::Relaxed), self.all.bytes_max.load(Ordering::Relaxed));
        if kept <= most {
            return Some(load);
        }
        if let Some(connection) = &self.all.connection {
            tracing::error!(kept, most, "closing the connection: the peer has more data in flight than its family's limit");
            connection.close(CODE_DONE, TOO_MUCH);
        }
        None
    }
}

/// A guard for bytes that count towards the backlog until it is dropped.
#[derive(Debug)]
pub(super) struct Load {
    stream: Arc<Stream>,
    bytes: usize,
}

impl Load {
    /// Adds more bytes to the charge, such as the expected reply.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.stream.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.stream.all.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Ties the charge to a frame's tail, so that it lasts until the last clone of the tail is dropped. An empty tail
    /// releases it immediately.
    pub(super) fn within(self, tail: Bytes) -> Bytes {
        if tail.is_empty() { tail } else { Bytes::from_owner(Counted { tail, _load: self }) }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let ends = |bytes: &AtomicUsize, limit: usize| {
            let before = bytes.fetch_sub(self.bytes, Ordering::Relaxed);
            before >= limit && before - self.bytes < limit
        };
        if ends(&self.stream.bytes, STREAM_BYTES_MAX) {
            self.stream.less.notify_waiters();
        }
        if ends(&self.stream.all.bytes, BYTES_MIN) {
            self.stream.all.less.notify_waiters();
        }
    }
}

struct Counted {
    tail: Bytes,
    _load: Load,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.tail
    }
}

/// Close reason sent to a peer that exceeds the total limit.
const TOO_MUCH: &str = "too much data in flight for this process family";

/// A stream is not read while its backlog is at least this large. A single call is always smaller, however much it
/// writes.
const STREAM_BYTES_MAX: usize = 1024 * 1024;

/// Allowance per thread, for its call, the reply and unacknowledged signals.
const THREAD_BYTES_MAX: usize = 2 * STREAM_BYTES_MAX;

/// Base allowance of a family regardless of its thread count, for process images and the final messages of exited
/// threads.
const BYTES_MIN: usize = 64 * 1024 * 1024;

/// Bookkeeping overhead charged per frame.
const FRAME_BYTES: usize = 256;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn has_room(stream: &Stream) -> bool {
        timeout(Duration::ZERO, stream.room()).await.is_ok()
    }

    #[tokio::test]
    async fn a_stream_is_read_again_once_there_is_less() {
        let all = Backlog::new(None);
        let (full, other) = (all.stream(), all.stream());
        let small = full.take(1).unwrap();
        let large = full.take(STREAM_BYTES_MAX).unwrap().within(Bytes::from_static(b"tail"));
        assert!(!has_room(&full).await && has_room(&other).await && all.has_room());
        drop(small);
        assert!(!has_room(&full).await);
        let again = large.clone();
        drop(large);
        assert!(!has_room(&full).await, "a clone of the tail must keep the charge alive");
        let waiting = tokio::spawn(async move { full.room().await });
        tokio::task::yield_now().await;
        drop(again);
        waiting.await.unwrap();
        assert_eq!(all.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_family_has_only_as_much_as_its_threads() {
        let all = Backlog::new(None);
        let stream = all.stream();
        all.limit(3);
        let most = BYTES_MIN + 3 * THREAD_BYTES_MAX;
        let kept = stream.take(most - 2 * FRAME_BYTES).unwrap();
        assert!(stream.take(0).is_some());
        assert!(stream.take(1).is_none() && !all.has_room());
        all.limit(4);
        assert!(stream.take(1).is_some());
        drop(kept);
        assert!(all.has_room());
    }
}
