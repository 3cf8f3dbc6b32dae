//! The home warden's events, and the handlers that complete without waiting.

use std::rc::Rc;

use handoff::Incarnation;
use handoff::decide::HomeEvent;
use handoff::lease::Contact;
use ipc_home::deputy::files;
use ipc_home::protocol::{FromBody, ToBody};
use migration::travel::pages::PageRun;

use super::HomeWarden;
use super::auto_recall::RecallCause;
use super::call_streams::StreamId;
use super::channels::ChannelEvent;
use crate::backlog::BacklogCharge;
use crate::bulk::MappingRequest;
use crate::clocks::Clocks;
use crate::common::{AgentConnection, AgentRequest};
use crate::control::{FromWarden, ToWarden};
use crate::failpoints;
use crate::memory::{FetchReply, FetchRequest};
use crate::messages::{ToGuest, ToHome};
use crate::streams::{Frame, Outbox};

pub(super) enum Event {
    Children,
    /// A body thread has opened its call stream.
    Attached(StreamId, Outbox<ToBody>),
    Message(StreamId, Frame<FromBody>),
    /// A request for file pages. The charge covers the reply.
    Fetch(FetchRequest, Rc<Outbox<FetchReply>>, BacklogCharge),
    /// A control message from the guest warden with this number, or `None` when its stream closes.
    Control(u64, Option<(ToHome, BacklogCharge)>),
    /// The link state of the guest warden with this number.
    Contact(u64, Contact),
    AgentRequest(AgentRequest),
    AgentConnection(AgentConnection),
    /// Pages that are migrating home need these mappings first.
    Memory(MappingRequest),
    /// A process wants to write a mapped file that the warden holds a file lease on.
    LeaseBreak,
    /// A process is opening the family's named shared memory.
    SharedOpen,
    /// Time to retry a recall with this cause, after the last attempt failed.
    RetryRecall(RecallCause),
    DirectChannel(ChannelEvent),
}

impl HomeWarden {
    /// Handles one event without waiting.
    pub(super) fn handle(&mut self, event: Event) {
        match event {
            Event::Children => self.reap(),
            Event::AgentConnection(change) => self.agent_connections.step(change),
            Event::Attached(stream, outbox) => {
                if self.accepts_stream(stream) {
                    self.attach(stream, outbox);
                }
            }
            Event::Message(stream, frame) => {
                self.call_bytes += frame.1.len() as u64;
                self.on_call(stream, frame);
            }
            Event::Fetch(FetchRequest { pid, pages: PageRun { start, pages } }, replies, _charge) => {
                match files::read(pid, PageRun { start, pages }, self.leases()) {
                    Ok(data) => replies.send(FetchReply { pid, start }, data.into()),
                    Err(error) => {
                        tracing::error!(pid, start, %error, "cannot read a page of a mapped file");
                        self.on_unreadable_page(pid);
                    }
                }
            }
            Event::Control(number, Some((ToHome::ComeHome { what }, _charge))) => {
                self.on_recall_request(number, what)
            }
            Event::Control(number, Some((message, _charge))) => self.on_guest_message(number, message),
            Event::Control(number, None) => {
                self.on_channel_guest_gone(number);
                self.decide(HomeEvent::Gone(Incarnation(number)));
            }
            Event::DirectChannel(event) => self.on_channel_event(event),
            Event::Contact(number, contact) => self.on_contact(number, contact),
            Event::Memory(mapping_request) => self.set_up_mappings(mapping_request),
            Event::LeaseBreak => self.on_lease_break(),
            Event::SharedOpen => self.on_shared_open(),
            Event::RetryRecall(cause) if self.is_away() => self.request_recall_for(cause),
            // The family has already come home for another reason.
            Event::RetryRecall(_) => {}
            Event::AgentRequest(agent_request) => self.on_agent_request(agent_request),
        }
        self.apply_effects();
        self.limit_backlogs();
    }

    /// Handles a control message from a guest warden. Requests are served at once, and replies are queued for the step
    /// that awaits them.
    fn on_guest_message(&mut self, number: u64, message: ToHome) {
        match message {
            ToHome::Refused(counts) => self.refused.update(number, counts),
            ToHome::RequestChannel(descriptor) => self.on_channel_request(descriptor),
            ToHome::DirectChannel(channel, report) => self.on_report(number, channel, report),
            ToHome::OutOfMemory => self.on_out_of_memory(number),
            ToHome::Progress => {
                if let Some(guest) = self.guests.get_mut(number) {
                    guest.progress_reports += 1;
                }
            }
            ToHome::Released(numbers) => {
                if self.current_guest().is_some_and(|guest| guest.number == number) {
                    self.shared().release(&numbers);
                }
            }
            ToHome::Ping => {
                // Ignore the error if the guest warden has been dismissed.
                let _ = self.guests.send(number, ToGuest::Pong);
            }
            ToHome::AskClocks(query_id) => {
                failpoints::hit("home", "ask clocks");
                match Clocks::now() {
                    // Ignore the error if the guest warden has been dismissed.
                    Ok(clocks) => {
                        drop(
                            self.guests
                                .send(number, ToGuest::Clocks { query_id, clocks: failpoints::skew(clocks) }),
                        );
                    }
                    Err(error) => tracing::error!(%error, "cannot read the home node's clocks"),
                }
            }
            reply => {
                let name = reply.name();
                failpoints::hit("home", name);
                if matches!(reply, ToHome::Taken { .. }) {
                    // Keep only the latest image. Each can be 64 MiB, and older ones are obsolete.
                    self.queued_replies.retain(|(guest, queued)| {
                        *guest != number || !matches!(queued, ToHome::Taken { .. })
                    });
                }
                if self.queued_replies.iter().filter(|(guest, _)| *guest == number).count()
                    >= QUEUED_REPLIES_MAX
                {
                    tracing::warn!(
                        number,
                        name,
                        "a guest warden sent too many unsolicited replies; dropping this one"
                    );
                } else if self.is_active_guest(number) && self.is_awaited(&reply) {
                    self.queued_replies.push_back((number, reply));
                }
            }
        }
    }

    /// Handles an agent's request. Long-running requests are queued, or refused during a migration.
    fn on_agent_request(&mut self, agent_request: AgentRequest) {
        let reply = match &agent_request.request {
            ToWarden::Prepare | ToWarden::Requirements { .. } | ToWarden::Move { .. } | ToWarden::Recall
                if self.current_move.is_some() =>
            {
                self.failure("busy: moving".to_owned())
            }
            ToWarden::Prepare | ToWarden::Requirements { .. } | ToWarden::Move { .. } | ToWarden::Recall => {
                return self.queued_requests.push_back(agent_request);
            }
            request => self.apply_agent_update(request),
        };
        // Ignore the error if the agent has disconnected.
        let _ = agent_request.replies.send(reply);
    }

    /// Applies a notification or setting from an agent, and returns the warden's status.
    pub(super) fn apply_agent_update(&mut self, update: &ToWarden) -> FromWarden {
        match update {
            ToWarden::PeerGone { key } => self.on_guest_killed(*key),
            ToWarden::NodeGone { node } => self.on_node_restarted(node),
            ToWarden::NodeAt { node, ip } => self.on_node_address(node, *ip),
            ToWarden::Split(splits) => self.splits = *splits,
            ToWarden::Status
            | ToWarden::Partners
            | ToWarden::Prepare
            | ToWarden::Requirements { .. }
            | ToWarden::Move { .. }
            | ToWarden::Recall => {}
        }
        FromWarden::Status(self.status())
    }

    /// Returns whether home may be waiting for this reply. A reply about a program must match the one being sent.
    fn is_awaited(&self, message: &ToHome) -> bool {
        match message {
            ToHome::ProgramRuns { transfer } | ToHome::ProgramFailed { transfer, .. } => {
                self.programs.transfer() == Some(*transfer)
            }
            _ => true,
        }
    }
}

/// Maximum number of queued replies per guest warden. Home waits for at most one step and one new program at a time.
const QUEUED_REPLIES_MAX: usize = 16;

/// Maximum number of pages per fetch. A guest normally requests sixteen.
pub(super) const PAGES_PER_FETCH_MAX: u32 = 256;
