//! Sets up a [direct channel](ipc_home::ways) between programs of two homes. Each relay acts as a proxy for the other
//! home's warden, and forwards its own warden's messages over the relay connection.
//!
//! `Held` is sent after all of the program's data, so when it arrives that data is already in the receiver's socket.
//! From then until its warden disconnects, the forwarder does not touch the socket. Each side sends one final message,
//! and no new channel is set up until both have been sent.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ipc_home::ways::protocol::{Descriptor, Word};
use ipc_home::ways::talk;
use machine::proc;
use machine::sockets::{self, Open};
use migration::sys::untrusted::congested_since;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::sleep;

use super::Relay;
use super::junction::Junction;
use super::line::Heard;
use super::protocol::Frame;
use crate::end::{Ending, Shape};
use crate::names::Kind;

/// A forwarder's state for a direct channel.
#[derive(Default)]
pub(super) struct Bypass {
    /// True until this side has sent its final message.
    is_active: watch::Sender<bool>,
    /// True until the other side has sent its final message.
    is_awaited: Cell<bool>,
    to_warden: RefCell<Option<mpsc::Sender<Word>>>,
    has_said_held: Cell<bool>,
    has_heard_held: Cell<bool>,
}

/// The connection to the local home warden.
struct Warden {
    /// Sends messages to the warden. When this is dropped, the warden falls back from the direct channel and
    /// disconnects.
    told: Option<mpsc::UnboundedSender<Word>>,
    says: mpsc::UnboundedReceiver<Option<Word>>,
    /// The program's descriptor and socket inode, for a warden that did not initiate the channel.
    end: Option<(Descriptor, u64)>,
}

impl Warden {
    fn new(stream: UnixStream, end: Option<(Descriptor, u64)>) -> Warden {
        let (heard, says) = mpsc::unbounded_channel();
        Warden { told: Some(talk::converse(stream, move |word| drop(heard.send(word)))), says, end }
    }

    fn tell(&self, mut word: Word) {
        if let (Word::Offer { yours, inode, .. }, Some(end)) = (&mut word, self.end) {
            (*yours, *inode) = end;
        }
        // A disconnect is detected on the receiving side.
        let _ = self.told.as_ref().map(|told| told.send(word).is_ok());
    }
}

/// Starts accepting direct channel offers from this node's wardens.
pub(super) fn listen(relay: &Rc<Relay>) -> io::Result<()> {
    let relay = Rc::clone(relay);
    talk::listen(relay.settings.node_id, move |stream, _| {
        let (relay, mut warden) = (Rc::clone(&relay), Warden::new(stream, None));
        spawn_local(async move {
            let Some(Some(offer @ Word::Offer { inode, .. })) = warden.says.recv().await else { return };
            let of_kind = |kind| relay.ends.borrow().get(&(inode, Shape::Socket(kind)))?.upgrade();
            let junction = [Kind::Stream, Kind::Seqpacket].into_iter().find_map(of_kind);
            if let Some(junction) =
                junction.filter(|junction| junction.bypass.is_idle() && junction.is_alone())
            {
                junction.outlet.say(Frame::Way(Some(offer)));
                junction.begin_bypass(Some(warden));
            }
        });
    })
}

impl Bypass {
    fn is_idle(&self) -> bool {
        !*self.is_active.borrow() && !self.is_awaited.get()
    }

    /// Waits if necessary, so that the program's data and EOF are sent after the direct channel's messages.
    pub(super) async fn before_sending(&self) {
        if self.has_said_held.get() {
            self.over().await;
        }
    }

    async fn over(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_active.subscribe().wait_for(|is_active| !is_active).await;
    }
}

impl Junction {
    /// Consumes direct channel messages. Returns any other message, once it may be written to the socket.
    pub(super) async fn sort_out_way(self: &Rc<Junction>, heard: Heard) -> Option<Heard> {
        let bypass = &self.bypass;
        match heard {
            Heard::Word(Frame::Way(Some(word))) => {
                if matches!(word, Word::Offer { .. }) && bypass.is_idle() {
                    self.begin_bypass(None);
                }
                let to_warden = bypass.to_warden.borrow().clone()?;
                bypass.has_heard_held.update(|has| has || word == Word::Held);
                // A warden never sends more messages than the queue holds.
                let _ = to_warden.try_send(word);
                None
            }
            Heard::Word(Frame::Way(None)) => {
                bypass.is_awaited.set(false);
                bypass.to_warden.take();
                None
            }
            Heard::Word(Frame::Route(_)) => Some(heard),
            _ if bypass.has_heard_held.get() || matches!(heard, Heard::End(_)) => {
                bypass.to_warden.take();
                bypass.over().await;
                Some(heard)
            }
            _ => Some(heard),
        }
    }

    /// Returns whether this forwarder is the only user of its socket and its relay connection.
    fn is_alone(&self) -> bool {
        !self.is_spliced.get() && Rc::strong_count(&self.end) == 1
    }

    fn begin_bypass(self: &Rc<Junction>, warden: Option<Warden>) {
        let (junction, (to_warden, from_line)) = (Rc::clone(self), mpsc::channel(WORDS_MAX));
        self.bypass.to_warden.replace(Some(to_warden));
        self.bypass.is_active.send_replace(true);
        self.bypass.is_awaited.set(true);
        spawn_local(async move {
            let warden = if warden.is_some() { warden } else { junction.call_warden().await };
            if let Some(warden) = warden {
                junction.mediate(warden, from_line).await;
            }
            let bypass = &junction.bypass;
            junction.outlet.say(Frame::Way(None));
            bypass.to_warden.take();
            bypass.has_said_held.set(false);
            bypass.has_heard_held.set(false);
            bypass.is_active.send_replace(false);
        });
    }

    /// Connects to the home warden of this forwarder's program, if that program is away.
    async fn call_warden(&self) -> Option<Warden> {
        let inode = self.end.peer().filter(|_| self.is_alone())?;
        let _alone = self.ticket.relay.looking.lock().await;
        let find = move || {
            proc::processes().into_iter().find_map(|process| {
                let warden = talk::tracer(process.pid)?;
                let (fd, _) = sockets::open_in(process.pid).find(|(_, open)| *open == Open::Socket(inode))?;
                Some((warden, Descriptor { pid: process.pid, fd }))
            })
        };
        let (warden, descriptor) = spawn_blocking(find).await.ok()??;
        Some(Warden::new(talk::call(self.ticket.relay.settings.node_id, warden)?, Some((descriptor, inode))))
    }

    /// Forwards messages between the warden and the other relay until the warden disconnects.
    async fn mediate(&self, mut warden: Warden, mut from_line: mpsc::Receiver<Word>) {
        let Bypass { has_said_held, has_heard_held, .. } = &self.bypass;
        loop {
            let goes_on = tokio::select! {
                word = warden.says.recv() => match word.flatten() {
                    None => return,
                    // Give up: nothing is offloaded yet, and the reply could be stuck behind messages that the program
                    // is kept from reading.
                    Some(Word::Rest(_)) if !has_heard_held.get() => false,
                    Some(Word::Held) if !self.send_all() => false,
                    Some(word) => {
                        has_said_held.update(|has| has || word == Word::Held);
                        self.outlet.say(Frame::Way(Some(word)));
                        true
                    }
                },
                word = from_line.recv() => word.map(|word| warden.tell(word)).is_some(),
                // Give up if delivery is blocked: the relay connection may hold more data than the socket accepts.
                () = sleep(DELIVERY_MAX), if has_said_held.get() && !has_heard_held.get() => self.onward.try_lock().is_ok(),
            };
            if !goes_on {
                break;
            }
        }
        warden.told = None;
        while let Some(Some(_)) = warden.says.recv().await {}
    }

    /// Forwards all data that the program has sent. Returns false if a direct channel is not possible.
    fn send_all(&self) -> bool {
        let send = || {
            while let Some(read) = self.end.try_read()? {
                if !self.send(read, &self.outlet, self.role.is_borrowed)? || self.outlet.is_flooded() {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        self.is_alone()
            && congested_since(self.ticket.local_uid).is_none()
            && send().unwrap_or_else(|error| {
                self.ticket.complain(&error);
                self.outlet.end(Ending::Reset);
                false
            })
    }
}

/// Capacity of the queue to the warden. A warden sends at most six messages.
const WORDS_MAX: usize = 8;

const DELIVERY_MAX: Duration = Duration::from_millis(5);
