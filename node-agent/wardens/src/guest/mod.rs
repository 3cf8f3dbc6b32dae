//! The guest warden: keeps the bodies of one family at this node.

mod build;
mod clocks;
mod effects;
mod lease;
mod leave;
mod lines;
mod obey;
mod progress;
mod shared;
mod start;
mod status;
mod ways;

pub(super) use start::run;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipc_home::guest::{Guest, Terms};
use ipc_home::protocol::{FromBody, ToBody};
use machine::alert::Alert;
use migration::arrive::groups::Groups;
use migration::arrive::init::FamilyInit;
use migration::arrive::vessel::Vessel;
use migration::process::foothold::Foothold;
use migration::process::tracee::Waiter;
use migration::sys::seccomp;
use migration::travel::digest::Transfer;
use migration::travel::handoff::{Ask, Digest};
use migration::travel::image::{FamilyImage, ProcessImage};
use migration::vdso;
use tokio::sync::mpsc;
use transport::endpoint::{Closed, Connection, WardenEndpoint};
use transport::identity::WardenKey;
use transport::{Facts, KeyHash, ProcessId};

use self::build::Preparation;
use self::lease::{UNHEARD, reason};
use self::obey::{Wanted, Words};
use crate::backlog::{Backlog, Load, Stream};
use crate::bulk::{Bulk, Order, Progress, Receiver, Rest, Sent};
use crate::common::{Asked, Readiness, watch};
use crate::decide::{self, End, GuestEvent};
use crate::handoff::{ToGuest, ToHome};
use crate::link::Link;
use crate::memory::{Fetch, Fetched};
use crate::settings::Settings;
use crate::streams::{Frame, Outbox};

enum Event {
    Children,
    Notified(seccomp::Notification),
    Fault(u32),
    Control(Option<(ToGuest, Load)>),
    Message(u32, Frame<ToBody>),
    Fetched(Frame<Fetched>),
    /// Further rounds would not make the rest of this transfer smaller.
    Copied(Ask, u64, Result<Sent, String>),
    /// All memory of this transfer is sent, or cannot be.
    Sent(u64, Result<Rest, String>),
    /// A step that home waits for has transferred more memory.
    Progress,
    /// Memory that comes needs these mappings first.
    Memory(Order),
    /// All memory of a family or of a new program is there, or cannot be.
    Received(Arrival, Result<Transfer, String>),
    Asked(Asked),
    /// Home was not heard of for a while, or is again.
    Contact,
    Way(ways::WayEvent),
}

/// Whose memory has come.
enum Arrival {
    /// With what home asks for.
    Family(Ask, FamilyImage),
    Program {
        image: Box<ProcessImage>,
        transfer: u64,
        /// What it must come to.
        digest: Digest,
    },
}

/// How far the family is.
enum Stage {
    Empty,
    Building(Family),
    Living(Family),
}

struct Family {
    init: FamilyInit,
    bulk: Bulk,
    /// Counts the memory that `bulk` sends and receives.
    progress: Arc<Progress>,
    /// How far its clocks are ahead of this node's.
    clocks: clocks::Estimate,
    foothold: Foothold,
    /// What its programs know, if home tells it.
    home_vdso: Option<vdso::Image>,
    guest: Guest,
    /// Processes without a life of their own yet.
    vessels: HashMap<u32, Vessel>,
    /// Whose place the memory takes that is sent from here.
    receiver: Receiver,
    /// Not from another guest.
    is_from_home: bool,
}

struct GuestWarden {
    name: String,
    process: ProcessId,
    home_name: String,
    /// What its programs know of home's kernel, once home has told it.
    home_vdso: Option<vdso::Image>,
    /// What home does for the family.
    terms: Terms,
    /// Home takes messages in parts, and reports of progress and of the family's clocks.
    has_large_moves: bool,
    /// For the image that home is about to send.
    supplements: Vec<Facts>,
    /// How much the family gives way to others.
    nice: u8,
    waiter: Rc<Waiter>,
    key: Arc<WardenKey>,
    settings: Settings,
    home_key: KeyHash,
    endpoint: Rc<WardenEndpoint>,
    connection: Connection,
    /// Once home has said for how long the family lives on without it.
    link: Option<Link>,
    control: Outbox<ToHome>,
    /// What home, and the family's own calls, make this warden keep.
    backlog: Arc<Backlog>,
    fetches: Option<Outbox<Fetch>>,
    calls: HashMap<u32, Rc<RefCell<CallStream>>>,
    events: mpsc::UnboundedSender<Event>,
    stage: Stage,
    /// Waits for home's clocks.
    preparation: Option<Preparation>,
    /// What is done with the family here.
    decisions: decide::Guest,
    /// It ends, for this reason.
    end: Option<End>,
    /// What goes with the answers to home.
    words: Words,
    /// What home has asked for and something still stands in the way of.
    wanted: Option<Wanted>,
    /// Since when.
    wanted_since: Instant,
    /// Refused calls that home was told of, and when.
    refused_told: (u64, Instant),
    /// What the family may take of this node.
    groups: Groups,
    /// Processes of it that were killed for want of memory, as home was told.
    memory_kills: u64,
    alert: Alert,
    partners: ways::Partners,
    /// The frozen family, while its memory is on the way; with the number of the transfer.
    sending: Option<(Ask, u64, FamilyImage)>,
    /// Mappings to be made, in order; the first one may have to wait for the end of a former body.
    orders: VecDeque<Order>,
    /// The newest transfers of programs that home has given up: what still comes of them is not wanted.
    given_up: VecDeque<u64>,
}

/// The stream of one thread, which opens a moment after its first message.
struct CallStream {
    /// Its thread is gone; one of a new program may have its id.
    is_over: bool,
    open: Option<Outbox<FromBody>>,
    early: Vec<Frame<FromBody>>,
    backlog: Arc<Stream>,
}

impl GuestWarden {
    async fn serve(&mut self, mut inbox: mpsc::UnboundedReceiver<Event>) -> Result<(), String> {
        let children = self.events.clone();
        watch(self.waiter.descriptor(), move |fd| {
            migration::sys::signal::drain(fd.as_fd());
            drop(children.send(Event::Children));
            Readiness::Drained
        })
        .map_err(|error| error.to_string())?;
        loop {
            // What home wants may have to wait for something that does not end with an event.
            let is_dropping_pages = self.guest().is_some_and(|guest| guest.is_dropping_pages());
            let pause = match self.wanted {
                Some(_) => Some(PURSUIT_PAUSE),
                None if self.decisions.is_hold_due() => Some(PURSUIT_PAUSE),
                None if is_dropping_pages => Some(PURSUIT_PAUSE),
                None => self.tell_refused(),
            };
            let event = match pause {
                _ if self.waiter.has_missed() => Some(Event::Children),
                None => self.alert.next(&mut inbox).await,
                Some(pause) => match tokio::time::timeout(pause, inbox.recv()).await {
                    Ok(event) => event,
                    Err(_) => Some(Event::Children),
                },
            };
            let Some(event) = event else { return Ok(()) };
            match event {
                Event::Children => self.reap(),
                Event::Notified(notification) => self.answer_calls(notification),
                Event::Way(event) => self.on_way(event),
                Event::Fault(pid) => {
                    if let Some(guest) = self.guest() {
                        guest.serve(pid);
                    }
                }
                Event::Message(tid, (message, tail, _load)) => {
                    if let Some(guest) = self.guest() {
                        guest.message(tid, message, &tail);
                    }
                }
                Event::Fetched((Fetched { pid, start }, data, _load)) => {
                    if let Some(guest) = self.guest() {
                        guest.fetched(pid, start, &data);
                    }
                }
                Event::Contact => self.contact(),
                Event::Copied(ask, transfer, sent) => self.copied(ask, transfer, sent),
                Event::Sent(transfer, sent) => self.sent(transfer, sent),
                Event::Progress => self.report(ToHome::Progress),
                Event::Memory(order) => self.orders.push_back(order),
                Event::Received(arrival, received) => self.received(arrival, received).await,
                Event::Asked(asked) => {
                    self.answer(&asked);
                    if let Some(reason) = self.news(&asked.question) {
                        return Err(reason.to_owned());
                    }
                }
                Event::Control(None) if self.connection.end() == Some(Closed::TimedOut) => {
                    return Err(UNHEARD.to_owned());
                }
                Event::Control(None) => self.decide(GuestEvent::Orphaned, None),
                Event::Control(Some((message, _load))) => self.control(message),
            }
            if let Some(end) = self.end {
                return reason(end).map_or(Ok(()), |reason| Err(reason.to_owned()));
            }
            self.lay_out();
            self.effects();
            self.hold_if_due();
            // A freeze may find every thread at rest already, so it is looked at again behind itself.
            if matches!(self.wanted, Some(Wanted::Stop { .. })) {
                self.pursue();
            }
            self.pursue();
            self.effects();
        }
    }

    fn guest(&mut self) -> Option<&mut Guest> {
        match &mut self.stage {
            Stage::Living(family) => Some(&mut family.guest),
            _ => None,
        }
    }
}

/// Between two looks at what stands in the way of home's wish.
const PURSUIT_PAUSE: Duration = Duration::from_millis(20);
