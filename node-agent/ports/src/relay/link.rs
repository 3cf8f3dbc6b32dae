//! The QUIC connection to another relay, and its streams.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use machine::proc::user_name;
use machine::shares::{Claim, Exceeded, Shares};
use rangemap::RangeInclusiveSet;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::timeout;
use transport::channel::Channel;
use transport::endpoint::Connection;
use transport::frame::{FrameReceiver, FrameSender};

use super::protocol::Opening;
use crate::control::Member;

pub(super) struct Link {
    pub(super) connection: Connection,
    /// The peer node, as it was known when the link was established.
    pub(super) node: Member,
    next_number: Cell<u64>,
    knows_ways: Cell<bool>,
    /// Per-user accounting of the streams that this relay has opened.
    streams: Shares,
    /// Streams of passed descriptors whose message has not been read yet, by parent stream number and own number.
    unclaimed: RefCell<HashMap<(u64, u64), Stream>>,
    arrived: Notify,
    /// Numbers of the streams that are no longer read. Their passed descriptors will never be claimed.
    ended: RefCell<RangeInclusiveSet<u64>>,
}

pub(super) type Stream = (Sending, Receiving);

pub(super) struct Sending {
    link: Rc<Link>,
    number: u64,
    pub(super) frames: FrameSender,
    /// Shared by both halves of a stream that this relay has opened.
    _place: Option<Rc<Claim>>,
}

pub(super) struct Receiving {
    pub(super) link: Rc<Link>,
    number: u64,
    pub(super) frames: FrameReceiver,
    _place: Option<Rc<Claim>>,
}

impl Link {
    pub(super) fn new(connection: Connection, node: Member, was_dialled: bool) -> Rc<Link> {
        let next_number = Cell::new(u64::from(was_dialled) << 63);
        Rc::new(Link {
            connection,
            node,
            next_number,
            knows_ways: Cell::new(false),
            streams: Shares::new(STREAMS_MAX, STREAMS_MAX),
            unclaimed: RefCell::default(),
            arrived: Notify::new(),
            ended: RefCell::default(),
        })
    }

    /// Claims a stream for a user; fails if that user's share of the link is used up.
    pub(super) fn try_claim(&self, uid: u32) -> io::Result<Claim> {
        self.streams.claim(uid, 1).map_err(|Exceeded { held, .. }| {
            io::Error::other(format!(
                "{} has {held} connections and passed descriptors to {}, and the rest is kept for \
                 other users",
                user_name(uid),
                self.node.name
            ))
        })
    }

    /// Waits until the user's share of the link has capacity for a stream, and claims it.
    pub(super) async fn claim(&self, uid: u32) -> Claim {
        self.streams.wait(uid).await
    }

    pub(super) async fn open_claimed(self: &Rc<Link>, claim: Claim, opening: Opening) -> io::Result<Stream> {
        let place = Rc::new(claim);
        let full = |_| io::Error::other(format!("too many connections to {}", self.node.name));
        let opened = timeout(STREAM_WAIT_MAX, self.connection.open(Channel::Ports)).await.map_err(full)?;
        let (mut sender, receiver) = opened.map_err(io::Error::other)?;
        let number = self.next_number.replace(self.next_number.get() + 1);
        sender.send(&(number, opening), &[]).await.map_err(io::Error::other)?;
        Ok(self.stream(number, sender, receiver, Some(place)))
    }

    /// Accepts the streams that the other relay opens, until the link closes.
    pub(super) async fn serve(self: &Rc<Link>, take: impl Fn(Opening, Stream) + Clone + 'static) {
        // Announce support for direct channels. This fails only if the link has closed.
        let _ = self.open_claimed(self.claim(0).await, Opening::KnowsWays).await;
        while let Some((_, sender, mut receiver)) = self.connection.accept().await {
            let (link, take) = (Rc::clone(self), take.clone());
            spawn_local(async move {
                let Ok(Some(((number, opening), _))) = receiver.recv::<(u64, Opening)>().await else {
                    return;
                };
                let stream = link.stream(number, sender, receiver, None);
                link.knows_ways.update(|knows| knows || matches!(opening, Opening::KnowsWays));
                let Opening::Right { parent } = opening else { return take(opening, stream) };
                if !link.ended.borrow().contains(&parent) && link.connection.end().is_none() {
                    let _repeated = link.unclaimed.borrow_mut().insert((parent, number), stream);
                    link.arrived.notify_waiters();
                }
            });
        }
        drop(self.unclaimed.take());
        self.arrived.notify_waiters();
    }

    fn stream(
        self: &Rc<Link>,
        number: u64,
        sender: FrameSender,
        receiver: FrameReceiver,
        place: Option<Rc<Claim>>,
    ) -> Stream {
        (
            Sending { link: Rc::clone(self), number, frames: sender, _place: place.clone() },
            Receiving { link: Rc::clone(self), number, frames: receiver, _place: place },
        )
    }
}

impl Sending {
    pub(super) fn knows_ways(&self) -> bool {
        self.link.knows_ways.get()
    }

    /// Opens a stream for a passed descriptor, and returns it with the number by which the next message refers to it.
    /// Waiting for the user's share throttles a sender whose receiver is behind.
    pub(super) async fn branch(&self, uid: u32) -> io::Result<(u64, Stream)> {
        let claim = timeout(STREAM_WAIT_MAX, self.link.claim(uid)).await?;
        let stream = self.link.open_claimed(claim, Opening::Right { parent: self.number }).await?;
        Ok((stream.0.number, stream))
    }
}

impl Receiving {
    /// Waits for the stream of a descriptor that the last message referred to. Returns `None` if the link has closed.
    pub(super) async fn claim(&self, number: u64) -> Option<Stream> {
        loop {
            let stream = self.link.unclaimed.borrow_mut().remove(&(self.number, number));
            if stream.is_some() || self.link.connection.end().is_some() {
                return stream;
            }
            self.link.arrived.notified().await;
        }
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        self.link.ended.borrow_mut().insert(self.number..=self.number);
        // Drop the orphans after the borrow ends, because each of them runs this destructor too.
        let _orphans: Vec<_> =
            self.link.unclaimed.borrow_mut().extract_if(|(parent, _), _| *parent == self.number).collect();
    }
}

/// Maximum number of streams opened on a link. The peer allows 4000, but QUIC returns credit for closed streams only in
/// steps of an eighth.
const STREAMS_MAX: u64 = 3500;

/// Maximum time to wait for a free stream on a link.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(10);
