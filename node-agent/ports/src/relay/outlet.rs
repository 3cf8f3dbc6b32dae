//! The sending half of a line.
//!
//! A task of its own writes, so that whoever reads the line can answer without waiting: with both directions full the two
//! relays would wait for each other.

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

/// When the last clone is dropped before [`Outlet::end`], the connection is reset behind what was sent.
#[derive(Clone)]
pub(super) struct Outlet {
    shared: Rc<Shared>,
    queue: mpsc::UnboundedSender<Item>,
}

/// A right that is sent, the user to whom its stream is charged, and what is to be done with its line.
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
                tracing::debug!(%error, "a line takes no more");
            }
            shared.written.notify_waiters();
        });
        outlet
    }

    /// Waits until a message may be sent; false if nobody takes any.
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

    /// Ends the old way with `last`.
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

    /// Whether the other relay has asked for more answers than any does that reads them.
    pub(super) fn is_flooded(&self) -> bool {
        self.shared.queued_bytes.get() > QUEUED_BYTES_MAX
    }

    fn push(&self, item: Item) {
        self.shared.queued_bytes.update(|bytes| bytes + item.weight());
        // What is lost here is missing in the other end's count.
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
            // The offer stays without an answer.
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

/// From here on no program is read.
const QUEUED_BYTES: usize = 128 << 10;

/// Above that and a few of the longest messages.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// What an item counts beside its content.
const ITEM_BYTES: usize = 1024;
