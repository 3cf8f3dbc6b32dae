//! What happens to a home warden, and what it can do about it at once.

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
    /// By a body thread.
    Attached(Line, Outbox<ToBody>),
    Message(Line, Frame<FromBody>),
    /// Counts as kept with its answer.
    Fetch(Fetch, Rc<Outbox<Fetched>>, Load),
    /// By the guest warden of this number.
    Control(u64, Option<(ToHome, Load)>),
    /// How the guest warden of this number has answered lately.
    Contact(u64, Contact),
    Asked(Asked),
    Visit(Visit),
    /// Pages that come home need these mappings first.
    Memory(Order),
    /// Of a file that is kept as it is.
    Writer,
    /// Of shared memory by its name.
    Opening,
    /// The family still needs home for this, since its last return failed.
    Summons(Cause),
    Way(WayEvent),
}

impl HomeWarden {
    /// Everything that can be done at once.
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
                        tracing::error!(pid, start, %error, "a page of a file mapping cannot be read");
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
            // It has come for another reason.
            Event::Summons(_) => {}
            Event::Asked(asked) => self.on_asked(asked),
        }
        self.effects();
        self.limit_backlogs();
    }

    /// A guest warden says something: what it asks is answered, and its answers wait for whoever has asked.
    fn on_word(&mut self, number: u64, message: ToHome) {
        match message {
            ToHome::Refused(counts) => self.refused.update(number, counts),
            ToHome::Wish(descriptor) => self.on_wish(descriptor),
            ToHome::Way(way, report) => self.on_report(number, way, report),
            ToHome::OutOfMemory => self.out_of_memory(number),
            ToHome::Facts(facts) => {
                tracing::debug!(number, version = facts::version(&facts), "a guest warden");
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
                // Of no interest to one that has been dismissed.
                let _ = self.guests.say(number, ToGuest::Here);
            }
            ToHome::AskClocks(question) => {
                fail::pass("home", "ask clocks");
                match Clocks::now() {
                    // As above.
                    Ok(clocks) => {
                        drop(
                            self.guests.say(number, ToGuest::Clocks { question, clocks: fail::skew(clocks) }),
                        );
                    }
                    Err(error) => tracing::error!(%error, "home's clocks cannot be read"),
                }
            }
            answer => {
                let word = answer.name();
                fail::pass("home", word);
                if matches!(answer, ToHome::Taken { .. }) {
                    // An image can have 64 MiB, and only the last one can still be wanted.
                    self.unclaimed
                        .retain(|(guest, kept)| *guest != number || !matches!(kept, ToHome::Taken { .. }));
                }
                if self.unclaimed.iter().filter(|(guest, _)| *guest == number).count() >= UNCLAIMED_MAX {
                    tracing::warn!(number, word, "a guest warden says more than it is asked");
                } else if self.hears(number) && self.is_awaited(&answer) {
                    self.unclaimed.push_back((number, answer));
                }
            }
        }
    }

    /// An agent asks: what needs time waits, unless the family is moving.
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
        // An agent that has hung up does not want to know.
        let _ = asked.answers.send(answer);
    }

    /// Takes in what an agent reports or sets, which needs no time.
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

    /// Whether it may be what home waits for: of programs, only the one that is on its way.
    fn is_awaited(&self, message: &ToHome) -> bool {
        match message {
            ToHome::ProgramRuns { transfer } | ToHome::ProgramFailed { transfer, .. } => {
                self.programs.transfer() == Some(*transfer)
            }
            _ => true,
        }
    }
}

/// Of one guest warden: home waits for one answer at a time, and for a new program.
const UNCLAIMED_MAX: usize = 16;

/// A guest asks for sixteen; more than this is a mistake.
pub(super) const PAGES_PER_FETCH_MAX: u32 = 256;
