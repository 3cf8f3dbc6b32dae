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

use super::ledger::Ledger;
use super::line::Line;
use super::link::Sending;
use super::protocol::{Frame, Right, Route};
use crate::end::Ending;

/// The send queue of a relay connection. If the last clone is dropped before [`SendQueue::close`], the connection is
/// reset after the queued data.
#[derive(Clone)]
pub(super) struct Outlet {
    shared: Rc<Shared>,
    queue: mpsc::UnboundedSender<Item>,
}

/// A descriptor to send, the user whom its stream is charged to, and a callback that receives its relay connection.
pub(super) type Departure = (Right, u32, Box<dyn FnOnce(Line)>);

#[derive(Default)]
struct Shared {
    ledger: RefCell<Ledger>,
    queued_bytes: Cell<usize>,
    written: Notify,
}

enum Item {
    Message(Bytes, Vec<Departure>),
    Word(Frame),
    Switch(Sending),
    End,
}

impl Outlet {
    pub(super) fn new(stream: Sending) -> Outlet {
        let (shared, (queue, items)) = (Rc::<Shared>::default(), mpsc::unbounded_channel());
        let outlet = Outlet { shared: Rc::clone(&shared), queue };
        spawn_local(async move {
            if let Err(error) = write(stream, items, &shared).await {
                tracing::debug!(%error, "cannot write to a relay connection");
            }
            shared.written.notify_waiters();
        });
        outlet
    }

    /// Waits until the queue has space for a message. Returns false if the connection is closed.
    pub(super) async fn room(&self) -> bool {
        while self.shared.queued_bytes.get() >= QUEUED_BYTES && !self.queue.is_closed() {
            self.shared.written.notified().await;
        }
        !self.queue.is_closed()
    }

    pub(super) fn send(&self, bytes: Bytes, rights: Vec<Departure>) {
        self.ledger().send();
        self.push(Item::Message(bytes, rights));
    }

    pub(super) fn say(&self, word: Frame) {
        self.push(Item::Word(word));
    }

    /// Sends `last` as the final frame on the old stream, then switches to `stream`.
    pub(super) fn switch(&self, last: Route, stream: Sending) {
        self.say(Frame::Route(last));
        self.push(Item::Switch(stream));
    }

    pub(super) fn end(&self, ending: Ending) {
        let last = self.ledger().close(ending);
        last.into_iter().for_each(|last| self.say(last));
        self.push(Item::End);
    }

    pub(super) fn ledger(&self) -> RefMut<'_, Ledger> {
        self.shared.ledger.borrow_mut()
    }

    /// Returns whether the queue is over its hard limit, which happens only if the other relay requests replies without
    /// reading them.
    pub(super) fn is_flooded(&self) -> bool {
        self.shared.queued_bytes.get() > QUEUED_BYTES_MAX
    }

    fn push(&self, item: Item) {
        self.shared.queued_bytes.update(|bytes| bytes + item.weight());
        // A message lost here is detected through the other end's message count.
        let _ = self.queue.send(item);
    }
}

impl Item {
    fn weight(&self) -> usize {
        match self {
            Item::Message(bytes, rights) => bytes.len() + ITEM_BYTES * (1 + rights.len()),
            _ => ITEM_BYTES,
        }
    }
}

async fn write(
    mut stream: Sending,
    mut items: mpsc::UnboundedReceiver<Item>,
    shared: &Shared,
) -> io::Result<()> {
    while let Some(item) = items.recv().await {
        let weight = item.weight();
        match item {
            Item::Message(bytes, departures) => {
                let mut rights = Vec::new();
                for (right, uid, start) in departures {
                    let (number, branch) = stream.branch(uid).await?;
                    start(Line::new(branch));
                    rights.push((number, right));
                }
                stream.frames.send_bytes(&Frame::Message(rights), bytes).await.map_err(io::Error::other)?;
            }
            // The peer does not support direct channels, so drop the frame; the offer is never answered.
            Item::Word(Frame::Way(_)) if !stream.knows_ways() => {}
            Item::Word(frame) => stream.frames.send(&frame, &[]).await.map_err(io::Error::other)?,
            Item::Switch(next) => stream = next,
            Item::End => break,
        }
        shared.queued_bytes.update(|bytes| bytes - weight);
        shared.written.notify_waiters();
    }
    Ok(())
}

/// Queue size at which the relay stops reading from the program.
const QUEUED_BYTES: usize = 128 << 10;

/// Hard limit of the queue size, with room for a few of the longest messages above the soft limit.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// Overhead that is charged for each queued item in addition to its content.
const ITEM_BYTES: usize = 1024;
