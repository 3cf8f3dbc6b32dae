//! The sending half of a relay connection.
//!
//! A separate task does the writing, so that the reader of the connection can reply without blocking. Otherwise two
//! relays would deadlock when both directions are full.

use std::cell::{Cell, RefCell, RefMut};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;

use super::delivery::DeliveryState;
use super::link::SendHalf;
use super::protocol::{Frame, PassedFd, RerouteMessage};
use super::relay_conn::RelayConnection;
use crate::local_fd::CloseKind;

/// The send queue of a relay connection. If the last clone is dropped before [`SendQueue::close`], the connection is
/// reset after the queued data.
#[derive(Clone)]
pub(super) struct SendQueue {
    state: Rc<QueueState>,
    queue: mpsc::UnboundedSender<QueuedItem>,
}

/// A descriptor to pass to another node, the user whom its stream is charged to, and a callback that receives the relay
/// connection that is opened for it.
pub(super) type OutgoingFd = (PassedFd, u32, Box<dyn FnOnce(RelayConnection)>);

#[derive(Default)]
struct QueueState {
    delivery: RefCell<DeliveryState>,
    queued_bytes: Cell<usize>,
    item_written: Notify,
}

enum QueuedItem {
    Message(Bytes, Vec<OutgoingFd>),
    Control(Frame),
    SwitchStream(SendHalf),
    CloseStream,
}

impl SendQueue {
    pub(super) fn new(stream: SendHalf) -> SendQueue {
        let (shared, (queue, items)) = (Rc::<QueueState>::default(), mpsc::unbounded_channel());
        let send_queue = SendQueue { state: Rc::clone(&shared), queue };
        spawn_local(async move {
            if let Err(error) = write_loop(stream, items, &shared).await {
                tracing::debug!(%error, "cannot write to a relay connection");
            }
            shared.item_written.notify_waiters();
        });
        send_queue
    }

    /// Waits until the queue has space for a message. Returns false if the connection is closed.
    pub(super) async fn wait_for_space(&self) -> bool {
        while self.state.queued_bytes.get() >= QUEUED_BYTES_SOFT_LIMIT && !self.queue.is_closed() {
            self.state.item_written.notified().await;
        }
        !self.queue.is_closed()
    }

    pub(super) fn send(&self, bytes: Bytes, fds: Vec<OutgoingFd>) {
        self.delivery_state().record_sent();
        self.push(QueuedItem::Message(bytes, fds));
    }

    pub(super) fn send_control(&self, frame: Frame) {
        self.push(QueuedItem::Control(frame));
    }

    /// Sends `last` as the final frame on the old stream, then switches to `stream`.
    pub(super) fn switch_stream(&self, last: RerouteMessage, stream: SendHalf) {
        self.send_control(Frame::Route(last));
        self.push(QueuedItem::SwitchStream(stream));
    }

    pub(super) fn close(&self, close_kind: CloseKind) {
        let last = self.delivery_state().close_frame(close_kind);
        last.into_iter().for_each(|last| self.send_control(last));
        self.push(QueuedItem::CloseStream);
    }

    pub(super) fn delivery_state(&self) -> RefMut<'_, DeliveryState> {
        self.state.delivery.borrow_mut()
    }

    /// Returns whether the send queue is over its hard limit. That happens only if the other relay keeps sending frames
    /// that need a reply, without reading the replies.
    pub(super) fn is_over_limit(&self) -> bool {
        self.state.queued_bytes.get() > QUEUED_BYTES_MAX
    }

    fn push(&self, item: QueuedItem) {
        self.state.queued_bytes.update(|bytes| bytes + item.accounted_bytes());
        // A message lost here is detected through the other relay's message count.
        let _ = self.queue.send(item);
    }
}

impl QueuedItem {
    fn accounted_bytes(&self) -> usize {
        match self {
            QueuedItem::Message(bytes, fds) => bytes.len() + ITEM_OVERHEAD_BYTES * (1 + fds.len()),
            _ => ITEM_OVERHEAD_BYTES,
        }
    }
}

async fn write_loop(
    mut stream: SendHalf,
    mut items: mpsc::UnboundedReceiver<QueuedItem>,
    shared: &QueueState,
) -> io::Result<()> {
    while let Some(item) = items.recv().await {
        let charged_bytes = item.accounted_bytes();
        match item {
            QueuedItem::Message(bytes, outgoing_fds) => {
                let mut fds = Vec::new();
                for (passed_fd, uid, start) in outgoing_fds {
                    let (number, fd_stream) = stream.open_fd_stream(uid).await?;
                    start(RelayConnection::new(fd_stream));
                    fds.push((number, passed_fd));
                }
                stream.send_message(fds, bytes).await?;
            }
            // The peer does not support direct channels, so drop the frame; the offer is never answered.
            QueuedItem::Control(Frame::DirectChannel(_)) if !stream.link.allows_direct_channels.get() => {}
            QueuedItem::Control(frame) => stream.frames.send(&frame, &[]).await.map_err(io::Error::other)?,
            QueuedItem::SwitchStream(next) => stream = next,
            QueuedItem::CloseStream => break,
        }
        shared.queued_bytes.update(|bytes| bytes - charged_bytes);
        shared.item_written.notify_waiters();
    }
    Ok(())
}

/// Queue size at which the relay stops reading from the program.
const QUEUED_BYTES_SOFT_LIMIT: usize = 128 << 10;

/// Hard limit of the queue size, with room for a few of the longest messages above the soft limit.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// Overhead that is charged for each queued item in addition to its content.
const ITEM_OVERHEAD_BYTES: usize = 1024;
