//! The QUIC connection to another relay, and its streams.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use ipc_home::traffic::Counter;
use machine::accounts::user_name;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};
use rangemap::RangeInclusiveSet;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::timeout;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::{FrameReceiver, FrameSender};

use super::protocol::{Frame, PassedFd, StreamHeader};
use crate::control::Member;

/// The QUIC connection to the relay of one node.
pub(super) struct Link {
    pub(super) connection: Connection,
    /// The peer node, as it was known when the link was established.
    pub(super) peer: Member,
    next_stream_number: Cell<u64>,
    pub(super) allows_direct_channels: Cell<bool>,
    /// The programs' data that this relay has sent.
    pub(super) sent: RefCell<Counter>,
    /// Per-user quotas on the streams that this relay opens on the link.
    pub(super) stream_quota: Quotas,
    /// Streams of passed descriptors that arrived before the message that passes them, keyed by the number of the
    /// message's stream and the number of the descriptor's stream.
    pending_fd_streams: RefCell<HashMap<(u64, u64), Stream>>,
    stream_arrived: Notify,
    /// Numbers of the streams that are no longer read. The streams of descriptors passed on them are dropped on
    /// arrival.
    closed_streams: RefCell<RangeInclusiveSet<u64>>,
}

pub(super) type Stream = (SendHalf, RecvHalf);

pub(super) struct SendHalf {
    pub(super) link: Rc<Link>,
    number: u64,
    pub(super) frames: FrameSender,
    /// Counts the stream against its user's quota until both halves are dropped. `None` if the other relay opened it.
    _quota: Option<Rc<QuotaClaim>>,
}

pub(super) struct RecvHalf {
    pub(super) link: Rc<Link>,
    number: u64,
    pub(super) frame_receiver: FrameReceiver,
    _quota: Option<Rc<QuotaClaim>>,
}

impl Link {
    pub(super) fn new(connection: Connection, node: Member, was_dialled: bool) -> Rc<Link> {
        Rc::new(Link {
            connection,
            peer: node,
            next_stream_number: Cell::new(u64::from(was_dialled) << 63),
            allows_direct_channels: Cell::new(false),
            sent: RefCell::default(),
            stream_quota: Quotas::new(LINK_STREAMS_MAX, LINK_STREAMS_MAX),
            pending_fd_streams: RefCell::default(),
            stream_arrived: Notify::new(),
            closed_streams: RefCell::default(),
        })
    }

    /// Reserves one stream of this link for the user `uid`. Fails if that user's quota is used up.
    pub(super) fn try_reserve_stream(&self, uid: u32) -> io::Result<QuotaClaim> {
        self.stream_quota.claim(uid, 1).map_err(|QuotaExceeded { held_units: held, .. }| {
            let (user, node) = (user_name(uid), &self.peer.name);
            io::Error::other(format!(
                "{user} has {held} connections and passed descriptors to {node}, and the rest is kept for other users"
            ))
        })
    }

    /// Opens a stream that `claim` has reserved, and sends its header.
    pub(super) async fn open_reserved(
        self: &Rc<Link>,
        claim: QuotaClaim,
        header: StreamHeader,
    ) -> io::Result<Stream> {
        let slot = Rc::new(claim);
        let full = |_| io::Error::other(format!("too many connections to the ports of {}", self.peer.name));
        let opened =
            timeout(STREAM_OPEN_TIMEOUT, self.connection.open(StreamKind::Ports)).await.map_err(full)?;
        let (mut sender, receiver) = opened.map_err(io::Error::other)?;
        let number = self.next_stream_number.replace(self.next_stream_number.get() + 1);
        sender.send(&(number, header), &[]).await.map_err(io::Error::other)?;
        Ok(self.wrap_stream(number, sender, receiver, Some(slot)))
    }

    /// Accepts the streams that the other relay opens, until the link closes.
    pub(super) async fn serve(self: &Rc<Link>, on_stream: impl Fn(StreamHeader, Stream) + Clone + 'static) {
        // Announce support for direct channels. This fails only if the link has closed.
        let _ = self.open_reserved(self.stream_quota.wait(0).await, StreamHeader::HasDirectChannels).await;
        while let Some((_, sender, mut receiver)) = self.connection.accept().await {
            let (link, on_stream) = (Rc::clone(self), on_stream.clone());
            spawn_local(async move {
                let Ok(Some(((number, header), _))) = receiver.recv::<(u64, StreamHeader)>().await else {
                    return;
                };
                let stream = link.wrap_stream(number, sender, receiver, None);
                link.allows_direct_channels
                    .update(|supported| supported || matches!(header, StreamHeader::HasDirectChannels));
                let StreamHeader::PassedFd { parent } = header else { return on_stream(header, stream) };
                if !link.closed_streams.borrow().contains(&parent) && link.connection.close_reason().is_none()
                {
                    let _repeated = link.pending_fd_streams.borrow_mut().insert((parent, number), stream);
                    link.stream_arrived.notify_waiters();
                }
            });
        }
        drop(self.pending_fd_streams.take());
        self.stream_arrived.notify_waiters();
    }

    fn wrap_stream(
        self: &Rc<Link>,
        number: u64,
        sender: FrameSender,
        receiver: FrameReceiver,
        slot: Option<Rc<QuotaClaim>>,
    ) -> Stream {
        let sending = SendHalf { link: Rc::clone(self), number, frames: sender, _quota: slot.clone() };
        (sending, RecvHalf { link: Rc::clone(self), number, frame_receiver: receiver, _quota: slot })
    }
}

impl SendHalf {
    /// Sends a program's data with the descriptors that it passes, and counts it.
    pub(super) async fn send_message(&mut self, fds: Vec<(u64, PassedFd)>, bytes: Bytes) -> io::Result<()> {
        self.link.sent.borrow_mut().add(bytes.len() as u64);
        self.frames.send_bytes(&Frame::Message(fds), bytes).await.map_err(io::Error::other)
    }

    /// Opens a stream for a passed descriptor, and returns it with the number by which the next message refers to it.
    /// It waits while the user's stream quota is used up, which throttles a sender whose receiver is behind.
    pub(super) async fn open_fd_stream(&self, uid: u32) -> io::Result<(u64, Stream)> {
        let claim = timeout(STREAM_OPEN_TIMEOUT, self.link.stream_quota.wait(uid)).await?;
        let stream = self.link.open_reserved(claim, StreamHeader::PassedFd { parent: self.number }).await?;
        Ok((stream.0.number, stream))
    }
}

impl RecvHalf {
    /// Waits for the stream of a descriptor that the last message referred to. Returns `None` if the link has closed.
    pub(super) async fn take_fd_stream(&self, number: u64) -> Option<Stream> {
        loop {
            let stream = self.link.pending_fd_streams.borrow_mut().remove(&(self.number, number));
            if stream.is_some() || self.link.connection.close_reason().is_some() {
                return stream;
            }
            self.link.stream_arrived.notified().await;
        }
    }
}

impl Drop for RecvHalf {
    fn drop(&mut self) {
        self.link.closed_streams.borrow_mut().insert(self.number..=self.number);
        // Drop the orphans after the borrow ends, because each of them runs this destructor too.
        let mut pending = self.link.pending_fd_streams.borrow_mut();
        let _orphans: Vec<_> = pending.extract_if(|(parent, _), _| *parent == self.number).collect();
        drop(pending);
    }
}

/// Maximum number of streams opened on a link. The peer allows 4000, but QUIC returns credit for closed streams only in
/// steps of an eighth.
const LINK_STREAMS_MAX: u64 = 3500;

/// Maximum time to wait for a free stream on a link.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
