//! Takes an end from a guest's channel request to a drained object. The end is examined twice: for the offer, and again
//! once no call can change it.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use ipc_home::ways::protocol::{Descriptor, Partner, WayId, Word};
use ipc_home::ways::{Loan, LoanEvent, Ways, talk};
use machine::sockets::Open;
use tokio::net::UnixStream;

use super::object::Object;
use super::survey::{Found, Survey, open_as};
use super::{Lent, WayEvent};
use crate::home::HomeWarden;
use crate::home::events::Event;
use crate::home::guests::Guest;

/// A completed survey, with the requests and channels that were waiting for it when it started.
pub(in crate::home) struct Surveyed {
    survey: Survey,
    took: Duration,
    wishes: BTreeSet<Descriptor>,
    ways: Vec<WayId>,
}

impl HomeWarden {
    /// Returns the guest to which another end can be offloaded, if any. Confined families are excluded, because home
    /// must see all their calls.
    fn borrower(&self) -> Option<&Guest> {
        let has_room = self.loans.alarms.is_some() && self.loans.lent.len() < Ways::MAX;
        let stays = self.under_way.is_none() && !self.loans.is_ending && !self.residence().is_lost();
        self.present().filter(|guest| has_room && stays && guest.terms.ways && self.takes_back())
    }

    pub(in crate::home) fn on_wish(&mut self, descriptor: Descriptor) {
        if self.borrower().is_some()
            && self.deputy.as_ref().is_some_and(|deputy| deputy.is_alive(descriptor.pid))
        {
            self.loans.wishes.add(descriptor);
            self.survey_if_due();
        }
    }

    pub(super) fn begin_loan(&mut self, stream: UnixStream, warden: u32) -> Option<WayId> {
        let (guest, events) = (self.borrower()?.number, self.events.clone());
        self.loans.last += 1;
        let way = self.loans.last;
        let words =
            talk::converse(stream, move |word| drop(events.send(Event::Way(WayEvent::Heard(way, word)))));
        self.loans.lent.insert(
            way,
            Lent {
                loan: Loan::default(),
                guest,
                warden,
                words,
                named: None,
                found: None,
                object: None,
                calls: 0,
                actions: VecDeque::new(),
                is_waiting: false,
                pour_by: None,
            },
        );
        Some(way)
    }

    pub(super) fn survey_if_due(&mut self) {
        if self.loans.is_surveying {
            return;
        }
        let (ways, events) = (std::mem::take(&mut self.loans.to_examine), self.events.clone());
        let wishes = self.loans.wishes.take(!ways.is_empty());
        if ways.is_empty() && wishes.is_empty() {
            return;
        }
        self.loans.is_surveying = true;
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let survey = tokio::task::spawn_blocking(Survey::take).await.unwrap_or_default();
            drop(events.send(Event::Way(WayEvent::Surveyed(Box::new(Surveyed {
                survey,
                took: began.elapsed(),
                wishes,
                ways,
            })))));
        });
    }

    pub(super) fn surveyed(&mut self, Surveyed { survey, took, wishes, ways }: &Surveyed) {
        self.loans.is_surveying = false;
        for way in ways {
            let event = self.examine(survey, *way);
            self.step_loan(*way, event.unwrap_or(LoanEvent::Fold));
        }
        let granted = wishes.iter().filter_map(|wish| self.grant(survey, *wish)).count();
        if ways.is_empty() {
            self.loans.wishes.rest(*took, granted > 0);
        }
    }

    fn grant(&mut self, survey: &Survey, wish: Descriptor) -> Option<()> {
        let open = open_as(wish).filter(|open| !self.is_lent(*open))?;
        // Only one of two wardens starts the offer. Relays merge offers that cross.
        let found = survey
            .examine(wish, None)
            .map(|(found, _)| found)
            .filter(|found| open < found.opposite || talk::is_relay(found.warden));
        let Some((stream, found)) =
            found.and_then(|found| Some((talk::call(self.settings.node_id, found.warden)?, found)))
        else {
            self.loans.wishes.failed(open, survey.stranger(wish));
            return None;
        };
        let way = self.begin_loan(stream, found.warden)?;
        let event = self.offer_end(way, wish, found);
        self.step_loan(way, event.unwrap_or(LoanEvent::Fold));
        Some(())
    }

    fn is_lent(&self, open: Open) -> bool {
        self.loans.lent.values().any(|lent| lent.found.as_ref().is_some_and(|found| found.open == open))
    }

    fn offer_end(&mut self, way: WayId, descriptor: Descriptor, found: Found) -> Option<LoanEvent> {
        let lent = self.loans.lent.get_mut(&way)?;
        let guest = self.guests.get(lent.guest)?;
        let mine = Partner {
            way,
            key: guest.accept.key,
            ip: guest.connection.remote_address().ip().to_canonical(),
            node: guest.node.as_str().into(),
        };
        lent.words
            .send(Word::Offer {
                yours: found.others[0],
                inode: found.opposite.inode()?,
                capacities: [found.end.outbound, found.end.inbound],
                mine,
            })
            .ok()?;
        lent.named = Some((descriptor, found.open.inode()?));
        Some(LoanEvent::Offered(lent.found.insert(found).end.clone()))
    }

    fn examine(&mut self, survey: &Survey, way: WayId) -> Option<LoanEvent> {
        let lent = self.loans.lent.get_mut(&way)?;
        let (descriptor, inode) = lent.named?;
        let (found, watches) = survey
            .examine(descriptor, Some(lent.warden))
            .filter(|(found, _)| found.open.inode() == Some(inode))?;
        // A process in the middle of `execve` may end up staying at home.
        if found.end.holders.iter().any(|(holder, _)| self.programs.concern(holder.pid)) {
            return None;
        }
        match &lent.found {
            None => (!self.is_lent(found.open)).then(|| self.offer_end(way, descriptor, found))?,
            Some(offered) if *offered == found && lent.loan.wants_draining() => {
                let object = Object::seize(&found, way, self.loans.alarms.as_ref()?)?;
                let bytes = object.drain(&watches)?;
                tracing::debug!(way, ?descriptor, "offloaded a pipe or socket end to a direct channel");
                lent.object = Some(object);
                Some(LoanEvent::Drained(bytes, watches))
            }
            Some(_) => None,
        }
    }
}
