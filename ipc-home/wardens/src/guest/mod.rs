//! The guest warden, which supervises the bodies of one family on this node.

mod build;
mod call_streams;
mod channels;
mod clocks;
mod effects;
mod lease;
mod leave;
mod progress;
mod requests;
mod shared;
mod start;
mod status;

pub(super) use start::run;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::decide::{self, ExitReason, GuestEvent};
use handoff::{Digest, HandoffRequest};
use ipc_home::guest::{Guest, Terms};
use ipc_home::protocol::{FromBody, ToBody};
use machine::spin::AdaptiveSpin;
use machine::sys::seccomp;
use migration::arrive::cgroups::FamilyCgroups;
use migration::arrive::init::FamilyInit;
use migration::arrive::stub::Stub;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::travel::digest::Transfer;
use migration::travel::image::{FamilyImage, ProcessImage};
use migration::vdso;
use tokio::sync::mpsc;
use transport::endpoint::{Closed, Connection, WardenEndpoint};
use transport::identity::WardenKey;
use transport::{KeyHash, ProcessId};

use self::build::Preparation;
use self::lease::{LEASE_EXPIRED, exit_message};
use self::requests::{PendingStep, ReplyData};
use crate::backlog::{Backlog, BacklogCharge, StreamBacklog};
use crate::bulk::{Bulk, FinalPass, MappingRequest, Progress, Receiver, TransferStats};
use crate::common::{AgentRequest, Readiness, watch};
use crate::link::LinkMonitor;
use crate::memory::{FetchReply, FetchRequest};
use crate::messages::{ToGuest, ToHome};
use crate::settings::Settings;
use crate::streams::{Frame, Outbox};

enum Event {
    Children,
    Notified(seccomp::Notification),
    Fault(u32),
    Control(Option<(ToGuest, BacklogCharge)>),
    Message(u32, Frame<ToBody>),
    Fetched(Frame<FetchReply>),
    /// Pre-copy has finished, because further rounds would not shrink the remaining memory.
    Copied(HandoffRequest, u64, Result<TransferStats, String>),
    /// The final pass of this transfer has been sent, or has failed.
    Sent(u64, Result<FinalPass, String>),
    /// A step that home is waiting for has transferred more memory.
    Progress,
    /// Incoming memory needs these mappings first.
    Memory(MappingRequest),
    /// All memory of a family or of a new program has arrived, or its transfer has failed.
    Received(Arrival, Result<Transfer, String>),
    AgentRequest(AgentRequest),
    /// The link to home has gone silent or has recovered.
    Contact,
    DirectChannel(channels::ChannelEvent),
}

/// The purpose of an incoming memory transfer.
enum Arrival {
    /// A migrating family, with the request that it arrives for.
    Family(HandoffRequest, FamilyImage),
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
    Active(Family),
}

struct Family {
    init: FamilyInit,
    bulk: Bulk,
    /// Counts the memory that `bulk` sends and receives.
    progress: Arc<Progress>,
    /// Offset of the family's clocks from this node's.
    clocks: clocks::Estimate,
    reserved_region: ReservedRegion,
    /// Home's vDSO, which the family's programs expect, if home has sent it.
    home_vdso: Option<vdso::Image>,
    guest: Guest,
    /// Stub processes that have not become bodies yet, by PID.
    stubs: HashMap<u32, Stub>,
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
    /// What home allows this family.
    terms: Terms,
    /// The family's nice value.
    nice: u8,
    waiter: Rc<Waiter>,
    key: Arc<WardenKey>,
    settings: Settings,
    home_key: KeyHash,
    endpoint: Rc<WardenEndpoint>,
    connection: Connection,
    /// Monitor of the link to home, created once home has sent the lease.
    link: Option<LinkMonitor>,
    control: Outbox<ToHome>,
    /// Accounts for the memory held for messages from home and for the family's calls.
    backlog: Arc<Backlog>,
    fetches: Option<Outbox<FetchRequest>>,
    calls: HashMap<u32, Rc<RefCell<CallStream>>>,
    events: mpsc::UnboundedSender<Event>,
    stage: Stage,
    /// A `Prepare` request that is waiting for home's clocks.
    preparation: Option<Preparation>,
    /// The state machine that decides what happens to the family here.
    decisions: decide::Guest,
    /// Set when the warden must exit, with the reason.
    exit_reason: Option<ExitReason>,
    /// Data for replies to home, kept in case they must be resent.
    reply_data: ReplyData,
    /// A step that home requested and that the family is not ready for yet.
    pending_step: Option<PendingStep>,
    /// When the pending step was requested, or when its freeze began.
    pending_since: Instant,
    /// The number of refused calls last reported to home, and the time of that report.
    refused_reported: (u64, Instant),
    /// The cgroups that limit the family's resources on this node.
    groups: FamilyCgroups,
    /// Number of OOM kills that have been reported to home.
    oom_kills: u64,
    spinner: AdaptiveSpin,
    partners: channels::Partners,
    /// The request, transfer ID and image of the frozen family while its memory is being sent.
    sending: Option<(HandoffRequest, u64, FamilyImage)>,
    /// Queued mapping requests. The first may have to wait for an old body to exit.
    mapping_requests: VecDeque<MappingRequest>,
    /// The latest program transfers that home cancelled. Their remaining frames are ignored.
    cancelled_transfers: VecDeque<u64>,
}

/// The call stream of one thread. It opens asynchronously, shortly after the first message is queued.
struct CallStream {
    /// Whether the thread has exited. A thread of a new program may reuse its ID.
    is_closed: bool,
    open: Option<Outbox<FromBody>>,
    queued: Vec<Frame<FromBody>>,
    backlog: Arc<StreamBacklog>,
}

impl GuestWarden {
    async fn serve(&mut self, mut inbox: mpsc::UnboundedReceiver<Event>) -> Result<(), String> {
        let children = self.events.clone();
        watch(self.waiter.descriptor(), move |fd| {
            machine::sys::signal::drain(fd.as_fd());
            drop(children.send(Event::Children));
            Readiness::Drained
        })
        .map_err(|error| error.to_string())?;
        loop {
            // Poll, because a pending step may be blocked by something that produces no event.
            let is_dropping_pages = self.guest().is_some_and(|guest| guest.is_dropping_pages());
            let pause = match self.pending_step {
                Some(_) => Some(POLL_INTERVAL),
                None if self.decisions.is_pause_due() => Some(POLL_INTERVAL),
                None if is_dropping_pages => Some(POLL_INTERVAL),
                None => self.report_refused_calls(),
            };
            let event = match pause {
                _ if self.waiter.has_missed() => Some(Event::Children),
                None => self.spinner.next(&mut inbox).await,
                Some(pause) => match tokio::time::timeout(pause, inbox.recv()).await {
                    Ok(event) => event,
                    Err(_) => Some(Event::Children),
                },
            };
            let Some(event) = event else { return Ok(()) };
            match event {
                Event::Children => self.reap(),
                Event::Notified(notification) => self.serve_calls(notification),
                Event::DirectChannel(event) => self.on_channel_event(event),
                Event::Fault(pid) => {
                    if let Some(guest) = self.guest() {
                        guest.handle_uffd_events(pid);
                    }
                }
                Event::Message(tid, (message, tail, _charge)) => {
                    if let Some(guest) = self.guest() {
                        guest.home_message(tid, message, &tail);
                    }
                }
                Event::Fetched((FetchReply { pid, start }, data, _charge)) => {
                    if let Some(guest) = self.guest() {
                        guest.on_pages_fetched(pid, start, &data);
                    }
                }
                Event::Contact => self.on_contact(),
                Event::Copied(request, transfer, sent) => self.on_precopy_done(request, transfer, sent),
                Event::Sent(transfer, sent) => self.on_final_sent(transfer, sent),
                Event::Progress => self.control.send(ToHome::Progress, bytes::Bytes::new()),
                Event::Memory(mapping_request) => self.mapping_requests.push_back(mapping_request),
                Event::Received(arrival, received) => self.received(arrival, received).await,
                Event::AgentRequest(agent_request) => {
                    self.serve_request(&agent_request);
                    if let Some(reason) = self.fatal_reason(&agent_request.request) {
                        return Err(reason.to_owned());
                    }
                }
                Event::Control(None) if self.connection.close_reason() == Some(Closed::TimedOut) => {
                    return Err(LEASE_EXPIRED.to_owned());
                }
                Event::Control(None) => self.decide(GuestEvent::Orphaned, None),
                Event::Control(Some((message, _charge))) => self.on_control_message(message),
            }
            if let Some(exit_reason) = self.exit_reason {
                return exit_message(exit_reason).map_or(Ok(()), |reason| Err(reason.to_owned()));
            }
            self.set_up_mappings();
            self.apply_effects();
            self.pause_if_due();
            // A freeze may find all threads already stopped, so check again right after starting it.
            if matches!(self.pending_step, Some(PendingStep::Stop { .. })) {
                self.advance_pending_step();
            }
            self.advance_pending_step();
            self.apply_effects();
        }
    }

    fn guest(&mut self) -> Option<&mut Guest> {
        match &mut self.stage {
            Stage::Active(family) => Some(&mut family.guest),
            _ => None,
        }
    }
}

/// Polling interval while a pending step or pause is blocked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
