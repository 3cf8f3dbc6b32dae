//! The guest warden, which supervises the bodies of one family on this node.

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
    /// Pre-copy has finished, because further rounds would not shrink the remaining memory.
    Copied(Ask, u64, Result<Sent, String>),
    /// The final pass of this transfer has been sent, or has failed.
    Sent(u64, Result<Rest, String>),
    /// A step that home is waiting for has transferred more memory.
    Progress,
    /// Incoming memory needs these mappings first.
    Memory(Order),
    /// All memory of a family or of a new program has arrived, or its transfer has failed.
    Received(Arrival, Result<Transfer, String>),
    Asked(Asked),
    /// The link to home has gone silent or has recovered.
    Contact,
    Way(ways::WayEvent),
}

/// What an incoming memory transfer belongs to.
enum Arrival {
    /// A migrating family, with the request that it arrives for.
    Family(Ask, FamilyImage),
    Program {
        image: Box<ProcessImage>,
        transfer: u64,
        /// Expected digest of the image and its memory.
        digest: Digest,
    },
}

/// The lifecycle stage of the family at this guest.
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
    /// Offset of the family's clocks from this node's.
    clocks: clocks::Estimate,
    foothold: Foothold,
    /// Home's vDSO, which the family's programs expect, if home has sent it.
    home_vdso: Option<vdso::Image>,
    guest: Guest,
    /// Stub processes that have not become bodies yet, by PID.
    vessels: HashMap<u32, Vessel>,
    /// The kind of process that receives the memory sent from here.
    receiver: Receiver,
    /// Whether the family came from home rather than from another guest.
    is_from_home: bool,
}

struct GuestWarden {
    name: String,
    process: ProcessId,
    home_name: String,
    /// Home's vDSO, which the family's programs expect, once home has sent it.
    home_vdso: Option<vdso::Image>,
    /// The features that home supports for this family.
    terms: Terms,
    /// Whether home accepts multi-part messages and reports of progress and of the family's clocks.
    has_large_moves: bool,
    /// Supplements for the image that home is about to send.
    supplements: Vec<Facts>,
    /// The family's nice value.
    nice: u8,
    waiter: Rc<Waiter>,
    key: Arc<WardenKey>,
    settings: Settings,
    home_key: KeyHash,
    endpoint: Rc<WardenEndpoint>,
    connection: Connection,
    /// Monitor of the link to home, created once home has sent the lease.
    link: Option<Link>,
    control: Outbox<ToHome>,
    /// Accounts for the memory held for messages from home and for the family's calls.
    backlog: Arc<Backlog>,
    fetches: Option<Outbox<Fetch>>,
    calls: HashMap<u32, Rc<RefCell<CallStream>>>,
    events: mpsc::UnboundedSender<Event>,
    stage: Stage,
    /// A `Prepare` request that is waiting for home's clocks.
    preparation: Option<Preparation>,
    /// The state machine that decides what happens to the family here.
    decisions: decide::Guest,
    /// Set when the warden must exit, with the reason.
    end: Option<End>,
    /// Data for replies to home, kept in case they must be resent.
    words: Words,
    /// A step that home requested and that the family is not ready for yet.
    wanted: Option<Wanted>,
    /// When the pending step was requested, or when its freeze began.
    wanted_since: Instant,
    /// The number of refused calls last reported to home, and the time of that report.
    refused_told: (u64, Instant),
    /// The cgroups that limit the family's resources on this node.
    groups: Groups,
    /// Number of OOM kills that have been reported to home.
    memory_kills: u64,
    alert: Alert,
    partners: ways::Partners,
    /// The request, transfer ID and image of the frozen family while its memory is being sent.
    sending: Option<(Ask, u64, FamilyImage)>,
    /// Queued mapping requests. The first may have to wait for an old body to exit.
    orders: VecDeque<Order>,
    /// The latest program transfers that home cancelled. Their remaining frames are ignored.
    given_up: VecDeque<u64>,
}

/// The call stream of one thread. It opens asynchronously, shortly after the first message is queued.
struct CallStream {
    /// Whether the thread has exited. A thread of a new program may reuse its ID.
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
            // Poll, because a pending step may be blocked by something that produces no event.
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
            // A freeze may find all threads already stopped, so check again right after starting it.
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

/// Polling interval while a pending step or pause is blocked.
const PURSUIT_PAUSE: Duration = Duration::from_millis(20);
