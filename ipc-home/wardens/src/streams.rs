//! Frame I/O on one stream, such that the event loop never blocks on a peer.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::frame::{FrameError, FrameReceiver, FrameSender};

use super::backlog::{BacklogReservation, StreamBacklog};
use crate::describe;

/// Sends frames of one type in order, without blocking. Dropping it finishes the stream after the queued frames.
///
/// A frame goes straight to the stream if nothing is queued and flow control allows it. A task exists only while the
/// stream is being opened or is blocked.
#[derive(Debug)]
pub(super) struct Outbox<T> {
    queue: Rc<RefCell<SendQueue<T>>>,
    backlog: Arc<StreamBacklog>,
}

#[derive(Debug)]
struct SendQueue<T> {
    frames: VecDeque<Frame<T>>,
    /// The sending half of the QUIC stream, unless it is still opening, is held by [`write_queued`], or has failed.
    idle_sender: Option<FrameSender>,
    has_failed: bool,
}

impl<T: Serialize + 'static> Outbox<T> {
    pub(super) fn new(sender: FrameSender, backlog: Arc<StreamBacklog>) -> Outbox<T> {
        Outbox::with_sender(Some(sender), backlog)
    }

    /// Returns an outbox that queues frames until `open` yields the stream.
    pub(super) fn with_pending_stream(
        backlog: Arc<StreamBacklog>,
        open: impl Future<Output = Option<FrameSender>> + 'static,
    ) -> Outbox<T> {
        let outbox = Outbox::with_sender(None, backlog);
        let queue = Rc::clone(&outbox.queue);
        tokio::task::spawn_local(async move {
            if let Some(sender) = open.await {
                write_queued(sender, queue).await;
            }
        });
        outbox
    }

    fn with_sender(idle_sender: Option<FrameSender>, backlog: Arc<StreamBacklog>) -> Outbox<T> {
        let queue = SendQueue { frames: VecDeque::new(), idle_sender, has_failed: false };
        Outbox { queue: Rc::new(RefCell::new(queue)), backlog }
    }

    /// Sends or queues a frame. Queued frames pause reading from the same stream, so a peer that does not read replies
    /// gets no more.
    pub(super) fn send(&self, message: T, tail: Bytes) {
        self.send_large(message, 0, tail);
    }

    /// Like [`Outbox::send`], for a message that itself takes `message_bytes`.
    pub(super) fn send_large(&self, message: T, message_bytes: usize, tail: Bytes) {
        let mut queue = self.queue.borrow_mut();
        // A lost peer is detected when the connection closes.
        if queue.has_failed {
            return;
        }
        let charge = self.backlog.charge_outgoing(message_bytes + tail.len());
        queue.frames.push_back((message, tail, charge));
        let Some(sender) = queue.idle_sender.take() else { return };
        drop(queue);
        let mut writing = Box::pin(write_queued(sender, Rc::clone(&self.queue)));
        // No wake-up is lost: a new task is polled at least once, and registers its own waker then.
        if writing.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            tokio::task::spawn_local(writing);
        }
    }
}

/// Writes queued frames until none is left, and then stores `sender` in the queue for later sends. Dropping `sender`
/// finishes the stream.
async fn write_queued<T: Serialize>(mut sender: FrameSender, queue: Rc<RefCell<SendQueue<T>>>) {
    let next_frame = || queue.borrow_mut().frames.pop_front();
    while let Some((message, tail, _charge)) = next_frame() {
        match sender.send_bytes(&message, tail).await {
            Ok(()) => {}
            // No part of the message was sent, so the stream stays usable. The side that expects the message times out.
            Err(error @ FrameError::HeaderEncoding(_)) => {
                tracing::error!(error = describe(error), "cannot encode a message for the other warden")
            }
            Err(error) => {
                queue.replace(SendQueue { frames: VecDeque::new(), idle_sender: None, has_failed: true });
                return tracing::debug!(%error, "stopped writing to the other warden");
            }
        }
    }
    queue.borrow_mut().idle_sender = Some(sender);
}

/// A received or queued frame. It counts toward the backlog until its `BacklogReservation` is dropped.
pub(super) type Frame<T> = (T, Bytes, BacklogReservation);

/// Starts a task that passes each frame to `handle`, and finally `None` when the stream ends or the peer exceeds its
/// backlog limit.
pub(super) fn spawn_reader<T: DeserializeOwned + 'static>(
    mut receiver: FrameReceiver,
    backlog: Arc<StreamBacklog>,
    mut handle: impl FnMut(Option<Frame<T>>) + 'static,
) {
    tokio::task::spawn_local(async move {
        let log = |error: &FrameError| tracing::debug!(%error, "stopped reading from the other warden");
        while let Ok(Some(frame)) = next_frame(&mut receiver, &backlog).await.inspect_err(log) {
            handle(Some(frame));
        }
        handle(None);
    });
}

async fn next_frame<T: DeserializeOwned>(
    receiver: &mut FrameReceiver,
    backlog: &Arc<StreamBacklog>,
) -> Result<Option<Frame<T>>, FrameError> {
    backlog.wait_for_space().await;
    let Some(bytes) = receiver.peek_frame_len().await? else { return Ok(None) };
    let Some(charge) = backlog.charge_incoming(bytes) else { return Ok(None) };
    let frame = receiver.recv::<T>().await?;
    Ok(frame.map(|(message, tail)| (message, tail, charge)))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use tokio::task::LocalSet;
    use tokio::time::{sleep, timeout};
    use transport::channel::StreamKind;
    use transport::endpoint::{Connection, Executor, Options, WardenEndpoint};
    use transport::identity::WardenKey;

    use super::*;
    use crate::backlog::Backlog;

    /// Returns both endpoints, the dialing peer's end of a connection, and the local end.
    async fn connected_pair() -> ([WardenEndpoint; 2], Connection, Connection) {
        let warden = || {
            let (key, options) =
                (WardenKey::generate().unwrap(), Options { executor: Executor::Local, ..Options::default() });
            WardenEndpoint::bind(&key, Ipv4Addr::LOCALHOST.into(), 0..=0, options).unwrap()
        };
        let (peer, own) = (warden(), warden());
        own.allow_peer(peer.key_hash());
        let (peer_conn, local_conn) =
            tokio::join!(peer.connect(own.local_addr(), own.key_hash()), own.accept());
        let (peer_conn, local_conn) = (peer_conn.unwrap(), local_conn.unwrap());
        ([peer, own], peer_conn, local_conn)
    }

    type FrameBuffer = Rc<RefCell<Vec<Frame<u32>>>>;

    /// Reads every stream of a connection and buffers the frames, as a warden does before it knows whether the sender's
    /// epoch is current.
    fn buffer_all_frames(connection: Connection, backlog: Arc<Backlog>) -> FrameBuffer {
        let buffered = FrameBuffer::default();
        let all = Rc::clone(&buffered);
        tokio::task::spawn_local(async move {
            while let Some((_, _sender, receiver)) = connection.accept().await {
                let buffered = Rc::clone(&all);
                spawn_reader(receiver, backlog.add_stream(), move |frame| {
                    buffered.borrow_mut().extend(frame)
                });
            }
        });
        buffered
    }

    async fn flood(
        connection: Connection,
        (mut sender, _receiver): (FrameSender, FrameReceiver),
        frames: u32,
    ) {
        for number in 0..frames {
            if sender.send_bytes(&number, Bytes::from_static(&[7; FRAME_BYTES])).await.is_err() {
                return;
            }
        }
        sender.finish();
        connection.closed().await;
    }

    #[tokio::test]
    async fn backpressure_blocks_the_peer_and_loses_no_frame() {
        let scenario = async {
            let (_endpoints, peer_conn, local_conn) = connected_pair().await;
            let buffered = buffer_all_frames(local_conn.clone(), Backlog::for_connection(&local_conn));
            let stream = peer_conn.open(StreamKind::Calls).await.unwrap();
            tokio::task::spawn_local(flood(peer_conn, stream, FRAMES));
            let mut next = 0;
            while next < FRAMES {
                let waiting = buffered.borrow().len();
                sleep(Duration::from_millis(20)).await;
                if waiting == 0 || buffered.borrow().len() > waiting {
                    continue;
                }
                // Nothing more arrives: the peer is blocked until this side consumes the frames.
                let frames = std::mem::take(&mut *buffered.borrow_mut());
                assert!(frames.len() * FRAME_BYTES < 3 << 20, "{} frames are buffered", frames.len());
                for (number, ..) in frames {
                    assert_eq!(number, next);
                    next += 1;
                }
            }
            assert!(local_conn.close_reason().is_none());
        };
        timeout(TEST_TIMEOUT, LocalSet::new().run_until(scenario)).await.unwrap();
    }

    #[tokio::test]
    async fn a_peer_over_the_family_backlog_limit_is_disconnected() {
        let scenario = async {
            let (_endpoints, peer_conn, local_conn) = connected_pair().await;
            let backlog = Backlog::for_connection(&local_conn);
            backlog.set_limit_for_threads(1);
            let buffered = buffer_all_frames(local_conn.clone(), backlog);
            // Each stream stays within the limit for one thread.
            let mut streams = Vec::new();
            // All are opened first, because a stream's type could time out behind the data of the others.
            for _ in 0..200 {
                streams.push(peer_conn.open(StreamKind::Calls).await.unwrap());
            }
            for stream in streams {
                tokio::task::spawn_local(flood(peer_conn.clone(), stream, 3));
            }
            let end = peer_conn.closed().await.to_string();
            assert!(end.contains("too much data in flight for this process family"), "{end}");
            let bytes = buffered.borrow().len() * FRAME_BYTES;
            assert!((16 << 20..80 << 20).contains(&bytes), "{bytes} bytes are buffered");
        };
        timeout(TEST_TIMEOUT, LocalSet::new().run_until(scenario)).await.unwrap();
    }

    #[tokio::test]
    async fn a_dropped_outbox_delivers_direct_and_queued_frames_in_order_and_then_ends() {
        let scenario = async {
            let (_endpoints, peer_conn, local_conn) = connected_pair().await;
            let backlog = Backlog::for_connection(&local_conn);
            for is_open in [true, false] {
                let (sender, _receiver) = local_conn.open(StreamKind::Calls).await.unwrap();
                let outbox = match is_open {
                    true => Outbox::new(sender, backlog.add_stream()),
                    false => Outbox::with_pending_stream(backlog.add_stream(), async { Some(sender) }),
                };
                let frames = 10 * FRAMES;
                (0..frames).for_each(|number| outbox.send(number, Bytes::from_static(&[7; FRAME_BYTES])));
                let queued = u32::try_from(outbox.queue.borrow().frames.len()).unwrap();
                assert!(queued > 0 && (queued < frames) == is_open, "{queued} frames are queued");
                drop(outbox);
                let (_, _sender, mut receiver) = peer_conn.accept().await.unwrap();
                for expected in 0..frames {
                    let (number, tail) = receiver.recv::<u32>().await.unwrap().unwrap();
                    assert_eq!((number, tail.len()), (expected, FRAME_BYTES));
                }
                assert!(receiver.recv::<u32>().await.unwrap().is_none());
            }
        };
        timeout(TEST_TIMEOUT, LocalSet::new().run_until(scenario)).await.unwrap();
    }

    const FRAME_BYTES: usize = 256 * 1024;

    const FRAMES: u32 = 40;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);
}
