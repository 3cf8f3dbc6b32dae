//! The home warden's events, and the handlers that complete without waiting.

use std::rc::Rc;

use ipc_home::deputy::files;
use ipc_home::protocol::{FromBody, ToBody};
use migration::travel::handoff::Incarnation;
use migration::travel::pages::Run;

use super::HomeWarden;
use super::lines::Line;
use super::summons::Cause;
use super::ways::WayEvent;
use crate::backlog::Load;
use crate::bulk::Order;
use crate::clocks::Clocks;
use crate::common::{Asked, Visit};
use crate::control::{FromWarden, ToWarden};
use crate::decide::HomeEvent;
use crate::facts;
use crate::fail;
use crate::handoff::{ToGuest, ToHome};
use crate::lease::Contact;
use crate::memory::{Fetch, Fetched};
use crate::streams::{Frame, Outbox};

pub(super) enum Event {
    Children,
    /// A body thread has opened its call stream.
    Attached(Line, Outbox<ToBody>),
    Message(Line, Frame<FromBody>),
    /// A request for file pages. The charge covers the reply.
    Fetch(Fetch, Rc<Outbox<Fetched>>, Load),
    /// A control message from the guest warden with this number, or `None` when its stream closes.
    Control(u64, Option<(ToHome, Load)>),
    /// The link state of the guest warden with this number.
    Contact(u64, Contact),
    Asked(Asked),
    Visit(Visit),
    /// Pages that are migrating home need these mappings first.
    Memory(Order),
    /// A process wants to write a mapped file that the warden holds a file lease on.
    Writer,
    /// A process is opening the family's named shared memory.
    Opening,
    /// Time to retry a recall with this cause, after the last attempt failed.
    Summons(Cause),
    Way(WayEvent),
}

impl HomeWarden {
    /// Handles one event without waiting.
    pub(super) fn handle(&mut self, event: Event) {
        match event {
            Event::Children => self.reap(),
            Event::Visit(visit) => self.visitors.step(visit),
            Event::Attached(line, outbox) => {
                if self.is_heard(line) {
                    self.attach(line, outbox);
                }
            }
            Event::Message(line, frame) => {
                self.call_bytes += frame.1.len() as u64;
                self.on_call(line, frame);
            }
            Event::Fetch(Fetch { pid, pages: Run { start, pages } }, answers, _load) => {
                match files::read(pid, Run { start, pages }, self.leases()) {
                    Ok(data) => answers.send(Fetched { pid, start }, data.into()),
                    Err(error) => {
                        tracing::error!(pid, start, %error, "cannot read a page of a mapped file");
                        self.look_for_unreadable(pid);
                    }
                }
            }
            Event::Control(number, Some((ToHome::ComeHome { what }, _load))) => self.summoned(number, what),
            Event::Control(number, Some((message, _load))) => self.on_word(number, message),
            Event::Control(number, None) => {
                self.lose_ways_at(number);
                self.decide(HomeEvent::Gone(Incarnation(number)));
            }
            Event::Way(event) => self.on_way(event),
            Event::Contact(number, contact) => self.contact(number, contact),
            Event::Memory(order) => self.lay_out(order),
            Event::Writer => self.on_writer(),
            Event::Opening => self.on_opening(),
            Event::Summons(cause) if self.is_away() => self.summon_for(cause),
            // The family has already come home for another reason.
            Event::Summons(_) => {}
            Event::Asked(asked) => self.on_asked(asked),
        }
        self.effects();
        self.limit_backlogs();
    }

    /// Handles a control message from a guest warden. Requests are served at once, and replies are queued for the step
    /// that awaits them.
    fn on_word(&mut self, number: u64, message: ToHome) {
        match message {
            ToHome::Refused(counts) => self.refused.update(number, counts),
            ToHome::Wish(descriptor) => self.on_wish(descriptor),
            ToHome::Way(way, report) => self.on_report(number, way, report),
            ToHome::OutOfMemory => self.out_of_memory(number),
            ToHome::Facts(facts) => {
                tracing::debug!(number, version = facts::version(&facts), "received a guest warden's capabilities");
                if let Some(guest) = self.guests.get_mut(number) {
                    guest.terms = facts::terms(&facts);
                    guest.takes_parts = facts::has_large_moves(&facts);
                }
            }
            ToHome::Progress => {
                if let Some(guest) = self.guests.get_mut(number) {
                    guest.progress_reports += 1;
                }
            }
            ToHome::StoppedAt(clocks) => {
                if let Some(guest) = self.guests.get_mut(number) {
                    guest.stopped_at = Some(clocks);
                }
            }
            ToHome::Supplements(told) => {
                if let Some(guest) = self.guests.get_mut(number) {
                    guest.supplements = told;
                }
            }
            ToHome::Released(numbers) => {
                if self.present().is_some_and(|guest| guest.number == number) {
                    self.shared().release(&numbers);
                }
            }
            ToHome::AreYouThere => {
                // Ignore the error if the guest warden has been dismissed.
                let _ = self.guests.say(number, ToGuest::Here);
            }
            ToHome::AskClocks(question) => {
                fail::pass("home", "ask clocks");
                match Clocks::now() {
                    // Ignore the error if the guest warden has been dismissed.
                    Ok(clocks) => {
                        drop(
                            self.guests.say(number, ToGuest::Clocks { question, clocks: fail::skew(clocks) }),
                        );
                    }
                    Err(error) => tracing::error!(%error, "cannot read the home node's clocks"),
                }
            }
            answer => {
                let word = answer.name();
                fail::pass("home", word);
                if matches!(answer, ToHome::Taken { .. }) {
                    // Keep only the latest image. Each can be 64 MiB, and older ones are obsolete.
                    self.unclaimed
                        .retain(|(guest, kept)| *guest != number || !matches!(kept, ToHome::Taken { .. }));
                }
                if self.unclaimed.iter().filter(|(guest, _)| *guest == number).count() >= UNCLAIMED_MAX {
                    tracing::warn!(number, word, "a guest warden sent too many unsolicited replies; dropping this one");
                } else if self.hears(number) && self.is_awaited(&answer) {
                    self.unclaimed.push_back((number, answer));
                }
            }
        }
    }

    /// Handles an agent's request. Long-running requests are queued, or refused during a migration.
    fn on_asked(&mut self, asked: Asked) {
        let answer = match &asked.question {
            ToWarden::Prepare | ToWarden::Requirements { .. } | ToWarden::Move { .. } | ToWarden::Recall
                if self.under_way.is_some() =>
            {
                self.failure("busy: moving".to_owned())
            }
            ToWarden::Prepare | ToWarden::Requirements { .. } | ToWarden::Move { .. } | ToWarden::Recall => {
                return self.waiting.push_back(asked);
            }
            question => self.hear_news(question),
        };
        // Ignore the error if the agent has disconnected.
        let _ = asked.answers.send(answer);
    }

    /// Applies a notification or setting from an agent, and returns the warden's status.
    pub(super) fn hear_news(&mut self, news: &ToWarden) -> FromWarden {
        match news {
            ToWarden::PeerGone { key } => self.lose(*key),
            ToWarden::NodeGone { node } => self.lose_node(node),
            ToWarden::NodeAt { node, ip } => self.node_is_at(node, *ip),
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
const UNCLAIMED_MAX: usize = 16;

/// Maximum number of pages per fetch. A guest normally requests sixteen.
pub(super) const PAGES_PER_FETCH_MAX: u32 = 256;
