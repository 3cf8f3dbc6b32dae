//! Frame I/O on one stream, with a task for each direction so that the event loop never blocks on a peer.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use transport::frame::{FrameError, FrameReceiver, FrameSender};

use super::backlog::{Load, Stream};
use super::common::describe;

/// A queue that sends frames of one type in order. Dropping it finishes the stream.
#[derive(Debug)]
pub(super) struct Outbox<T> {
    frames: mpsc::UnboundedSender<(T, Bytes, Load)>,
    backlog: Arc<Stream>,
}

impl<T: Serialize + 'static> Outbox<T> {
    /// Starts the task that writes to the stream.
    pub(super) fn new(mut sender: FrameSender, backlog: Arc<Stream>) -> Outbox<T> {
        let (outbox, mut frames) = mpsc::unbounded_channel::<(T, Bytes, Load)>();
        tokio::task::spawn_local(async move {
            while let Some((message, tail, _load)) = frames.recv().await {
                match sender.send_bytes(&message, tail).await {
                    Ok(()) => {}
                    // No part of the message was sent, so the stream stays usable. The side that expects the message
                    // times out.
                    Err(error @ FrameError::Message(_)) => {
                        tracing::error!(error = describe(error), "cannot send a message");
                    }
                    Err(error) => return tracing::debug!(%error, "stopped writing to a stream"),
                }
            }
            sender.finish();
        });
        Outbox { frames: outbox, backlog }
    }

    /// Queues a frame. Queued frames pause reading from the same stream, so a peer that does not read replies gets no
    /// more.
    pub(super) fn send(&self, message: T, tail: Bytes) {
        let load = self.backlog.keep(tail.len());
        // A lost peer is detected when the connection closes.
        let _ = self.frames.send((message, tail, load));
    }
}

/// A received frame. It counts toward the backlog until its `Load` is dropped.
pub(super) type Frame<T> = (T, Bytes, Load);

/// Starts a task that passes each frame to `handle`, and finally `None` when the stream ends or the peer exceeds its
/// backlog limit.
pub(super) fn read<T: DeserializeOwned + 'static>(
    mut receiver: FrameReceiver,
    backlog: Arc<Stream>,
    mut handle: impl FnMut(Option<Frame<T>>) + 'static,
) {
    tokio::task::spawn_local(async move {
        loop {
            match next(&mut receiver, &backlog).await {
                Ok(Some(frame)) => handle(Some(frame)),
                Ok(None) => return handle(None),
                Err(error) => {
                    tracing::debug!(%error, "stopped reading from a stream");
                    return handle(None);
                }
            }
        }
    });
}

async fn next<T: DeserializeOwned>(
    receiver: &mut FrameReceiver,
    backlog: &Arc<Stream>,
) -> Result<Option<Frame<T>>, FrameError> {
    backlog.room().await;
    let Some(bytes) = receiver.announced().await? else { return Ok(None) };
    let Some(load) = backlog.take(bytes) else { return Ok(None) };
    let frame = receiver.recv::<T>().await?;
    Ok(frame.map(|(message, tail)| (message, tail, load)))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::net::Ipv4Addr;
    use std::rc::Rc;
    use std::time::Duration;

    use tokio::task::LocalSet;
    use tokio::time::{sleep, timeout};
    use transport::channel::Channel;
    use transport::endpoint::{Connection, Options, Tasks, WardenEndpoint};
    use transport::identity::WardenKey;

    use super::*;
    use crate::backlog::Backlog;

    /// Returns both endpoints, the dialing peer's end of a connection, and the local end.
    async fn pair() -> ([WardenEndpoint; 2], Connection, Connection) {
        let warden = || {
            let (key, options) =
                (WardenKey::generate().unwrap(), Options { tasks: Tasks::Local, ..Options::default() });
            WardenEndpoint::bind_with(&key, Ipv4Addr::LOCALHOST.into(), 0..=0, options).unwrap()
        };
        let (peer, own) = (warden(), warden());
        own.allow(peer.key_hash());
        let (theirs, ours) = tokio::join!(peer.connect(own.local_addr(), own.key_hash()), own.accept());
        let (theirs, ours) = (theirs.unwrap(), ours.unwrap());
        ([peer, own], theirs, ours)
    }

    type Kept = Rc<RefCell<Vec<Frame<u32>>>>;

    /// Reads every stream of a connection and buffers the frames, as a warden does before it knows whether the sender's
    /// epoch is current.
    fn keep_all(connection: Connection, backlog: Arc<Backlog>) -> Kept {
        let kept = Kept::default();
        let all = Rc::clone(&kept);
        tokio::task::spawn_local(async move {
            while let Some((_, _sender, receiver)) = connection.accept().await {
                let kept = Rc::clone(&all);
                read(receiver, backlog.stream(), move |frame| kept.borrow_mut().extend(frame));
            }
        });
        kept
    }

    async fn flood(connection: Connection, frames: u32) {
        let (mut sender, _receiver) = connection.open(Channel::Calls).await.unwrap();
        for number in 0..frames {
            if sender.send_bytes(&number, Bytes::from_static(&[7; PIECE_BYTES])).await.is_err() {
                return;
            }
        }
        sender.finish();
        connection.closed().await;
    }

    #[tokio::test]
    async fn a_peer_waits_until_its_frames_are_dealt_with_and_none_is_lost() {
        let scene = async {
            let (_endpoints, theirs, ours) = pair().await;
            let kept = keep_all(ours.clone(), Backlog::of(&ours));
            tokio::task::spawn_local(flood(theirs, FRAMES));
            let mut next = 0;
            while next < FRAMES {
                let waiting = kept.borrow().len();
                sleep(Duration::from_millis(20)).await;
                if waiting == 0 || kept.borrow().len() > waiting {
                    continue;
                }
                // Nothing more arrives: the peer is blocked until this side consumes the frames.
                let frames = std::mem::take(&mut *kept.borrow_mut());
                assert!(frames.len() * PIECE_BYTES < 3 << 20, "{} frames are buffered", frames.len());
                for (number, ..) in frames {
                    assert_eq!(number, next);
                    next += 1;
                }
            }
            assert!(ours.end().is_none());
        };
        timeout(LIMIT, LocalSet::new().run_until(scene)).await.unwrap();
    }

    #[tokio::test]
    async fn a_peer_with_more_than_its_family_can_have_is_hung_up_on() {
        let scene = async {
            let (_endpoints, theirs, ours) = pair().await;
            let backlog = Backlog::of(&ours);
            backlog.limit(1);
            let kept = keep_all(ours.clone(), backlog);
            // Each stream stays within the limit for one thread.
            for _ in 0..200 {
                tokio::task::spawn_local(flood(theirs.clone(), 3));
            }
            let end = theirs.closed().await.to_string();
            assert!(end.contains("too much data in flight for this process family"), "{end}");
            let bytes = kept.borrow().len() * PIECE_BYTES;
            assert!((16 << 20..80 << 20).contains(&bytes), "{bytes} bytes are buffered");
        };
        timeout(LIMIT, LocalSet::new().run_until(scene)).await.unwrap();
    }

    const PIECE_BYTES: usize = 256 * 1024;

    const FRAMES: u32 = 40;

    const LIMIT: Duration = Duration::from_secs(30);
}
