//! A [direct way](ipc_home::ways) between programs of two homes: each relay stands in for the other home's warden, and sends its own
//! warden's words up the line.
//!
//! `Held` goes behind all that the program has sent, so whoever hears it has all of that in his socket. From then until its warden has
//! hung up, a junction leaves the socket alone. Each side says one last word, and no other way begins before both are said.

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

/// A junction's part in it.
#[derive(Default)]
pub(super) struct Bypass {
    /// Until this side has said its last word.
    is_active: watch::Sender<bool>,
    /// Until the other side has.
    is_awaited: Cell<bool>,
    to_warden: RefCell<Option<mpsc::Sender<Word>>>,
    has_said_held: Cell<bool>,
    has_heard_held: Cell<bool>,
}

/// The conversation with the warden of this node.
struct Warden {
    /// Without it the warden folds its way, and hangs up.
    told: Option<mpsc::UnboundedSender<Word>>,
    says: mpsc::UnboundedReceiver<Option<Word>>,
    /// The program's end, for a warden that has not begun itself.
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
        // Of its end the other direction tells.
        let _ = self.told.as_ref().map(|told| told.send(word).is_ok());
    }
}

/// Takes the offers of this node's wardens.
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

    /// What the program sends, and its end, go behind the words of the way.
    pub(super) async fn before_sending(&self) {
        if self.has_said_held.get() {
            self.over().await;
        }
    }

    async fn over(&self) {
        // The sender is this one's.
        let _ = self.is_active.subscribe().wait_for(|is_active| !is_active).await;
    }
}

impl Junction {
    /// Takes a word about a way. All else is given back, once the socket may have it.
    pub(super) async fn sort_out_way(self: &Rc<Junction>, heard: Heard) -> Option<Heard> {
        let bypass = &self.bypass;
        match heard {
            Heard::Word(Frame::Way(Some(word))) => {
                if matches!(word, Word::Offer { .. }) && bypass.is_idle() {
                    self.begin_bypass(None);
                }
                let to_warden = bypass.to_warden.borrow().clone()?;
                bypass.has_heard_held.update(|has| has || word == Word::Held);
                // No warden says more than there is room for.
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

    /// Whether its socket and its line are for nobody else.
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

    /// That of the program at this junction, if it is away.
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

    /// Until the warden has hung up.
    async fn mediate(&self, mut warden: Warden, mut from_line: mpsc::Receiver<Word>) {
        let Bypass { has_said_held, has_heard_held, .. } = &self.bypass;
        loop {
            let goes_on = tokio::select! {
                word = warden.says.recv() => match word.flatten() {
                    None => return,
                    // Nothing is lent yet, and the answer might wait behind messages that the program is kept from reading.
                    Some(Word::Rest(_)) if !has_heard_held.get() => false,
                    Some(Word::Held) if !self.send_all() => false,
                    Some(word) => {
                        has_said_held.update(|has| has || word == Word::Held);
                        self.outlet.say(Frame::Way(Some(word)));
                        true
                    }
                },
                word = from_line.recv() => word.map(|word| warden.tell(word)).is_some(),
                // More may be on the line than the socket takes.
                () = sleep(DELIVERY_MAX), if has_said_held.get() && !has_heard_held.get() => self.onward.try_lock().is_ok(),
            };
            if !goes_on {
                break;
            }
        }
        warden.told = None;
        while let Some(Some(_)) = warden.says.recv().await {}
    }

    /// All that the program has sent; false if there can be no way.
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

/// A warden says six.
const WORDS_MAX: usize = 8;

const DELIVERY_MAX: Duration = Duration::from_millis(5);
