//! Home's driver for [`ipc_home::ways`]: performs the actions of each offloaded end's [`Loan`] state machine.

mod kinds;
mod object;
mod offers;
mod outsiders;
mod survey;

mod wishes;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use ipc_home::ways::protocol::{Descriptor, Report, Watch, WayId, Word};
use ipc_home::ways::{Loan, LoanAction, LoanEvent, Ways, talk};
use machine::config::LOST_FILE;
use rustix::event::{Timespec, epoll};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::object::Object;
use self::offers::Surveyed;
use self::survey::{Found, open_as};
use self::wishes::Wishes;
use super::HomeWarden;
use super::events::Event;
use super::peer::STEP_LIMIT;
use crate::common::{Readiness, watch};
use crate::handoff::ToGuest;

pub(super) enum WayEvent {
    /// The home warden with this PID has connected.
    Called(UnixStream, u32),
    Heard(WayId, Option<Word>),
    Surveyed(Box<Surveyed>),
    Alarm,
    /// They have closed the pipe, or their time is up.
    OutsidersChanged(WayId),
}

/// The offloaded ends of one family.
#[derive(Default)]
pub(super) struct Loans {
    last: WayId,
    lent: BTreeMap<WayId, Lent>,
    wishes: Wishes,
    /// Ends that are waiting for the next survey.
    to_examine: Vec<WayId>,
    is_surveying: bool,
    /// The epoll instance that collects the alarms of all objects, or `None` if this warden cannot use direct channels.
    alarms: Option<OwnedFd>,
    is_ending: bool,
}

struct Lent {
    loan: Loan,
    /// Number of the guest warden.
    guest: u64,
    /// PID of the other end's home warden. `to_partner` sends messages to it.
    warden: u32,
    words: mpsc::UnboundedSender<Word>,
    /// A descriptor of the end, and its inode.
    named: Option<(Descriptor, u64)>,
    found: Option<Found>,
    object: Option<Object>,
    calls: u64,
    /// Not carried out yet. They stay here, in order, while a pour [waits](outsiders).
    actions: VecDeque<LoanAction>,
    is_waiting: bool,
    pour_by: Option<Instant>,
}

impl HomeWarden {
    pub(super) fn prepare_ways(&mut self) -> io::Result<()> {
        let (alarms, events, calls) =
            (epoll::create(epoll::CreateFlags::CLOEXEC)?, self.events.clone(), self.events.clone());
        talk::listen(self.settings.node_id, move |stream, pid| {
            drop(calls.send(Event::Way(WayEvent::Called(stream, pid))))
        })?;
        watch(&alarms, move |_| {
            drop(events.send(Event::Way(WayEvent::Alarm)));
            Readiness::Drained
        })?;
        self.loans.alarms = Some(alarms);
        Ok(())
    }

    pub(super) fn on_way(&mut self, event: WayEvent) {
        match event {
            WayEvent::Called(stream, warden) => drop(self.begin_loan(stream, warden)),
            WayEvent::Heard(way, word) => {
                if let (Some(Word::Offer { yours, inode, .. }), Some(lent @ Lent { named: None, .. })) =
                    (&word, self.loans.lent.get_mut(&way))
                {
                    lent.named = Some((*yours, *inode));
                    self.loans.to_examine.push(way);
                }
                self.step_loan(way, LoanEvent::Partner(word));
            }
            WayEvent::Surveyed(surveyed) => self.surveyed(&surveyed),
            WayEvent::Alarm => drop(self.folding_ways()),
            WayEvent::OutsidersChanged(way) => {
                if let Some(lent) = self.loans.lent.remove(&way) {
                    self.act_on_loan(way, Lent { is_waiting: false, ..lent });
                }
            }
        }
        self.survey_if_due();
    }

    /// Handles a channel report from the guest warden with this number.
    pub(super) fn on_report(&mut self, guest: u64, way: WayId, report: Report) {
        let Some(lent) = self.loans.lent.get_mut(&way).filter(|lent| lent.guest == guest) else { return };
        if let Report::Rest { calls, .. } = report {
            lent.calls = calls;
        }
        self.step_loan(way, LoanEvent::Guest(Some(report)));
        self.survey_if_due();
    }

    pub(super) fn lose_ways_at(&mut self, guest: u64) {
        self.ways_where(|lent| lent.guest == guest)
            .into_iter()
            .for_each(|way| self.step_loan(way, LoanEvent::Guest(None)));
    }

    /// Starts the fallback of any channel that a new descriptor of the family refers to, and returns those channels.
    pub(super) fn fold_ways_of(&mut self, descriptor: Descriptor) -> Vec<WayId> {
        let open = if self.loans.lent.is_empty() { None } else { open_as(descriptor) };
        let is_of_it = |lent: &Lent| {
            lent.found.as_ref().is_some_and(|found| [found.open, found.opposite].map(Some).contains(&open))
        };
        self.fold_where(is_of_it);
        self.ways_where(is_of_it)
    }

    /// Processes pending alarms and returns the channels that are falling back. A thread must learn of them before its
    /// next reply, which may reveal that its peer process has died.
    pub(super) fn folding_ways(&mut self) -> Vec<WayId> {
        let Some(alarms) = self.loans.alarms.as_ref().filter(|_| !self.loans.lent.is_empty()) else {
            return Vec::new();
        };
        let mut room = [MaybeUninit::uninit(); Ways::MAX];
        for alarm in epoll::wait(alarms, &mut room, Some(&Timespec::default()))
            .map(|(raised, _)| raised)
            .unwrap_or_default()
        {
            self.step_loan({ alarm.data }.u64(), LoanEvent::Fold);
        }
        self.ways_where(|lent| lent.loan.awaits_guest())
    }

    /// Makes all channels fall back before a migration, and waits until they have.
    pub(super) async fn fold_ways(&mut self) -> Result<(), String> {
        self.fold_where(|_| true);
        if let Ok(Some(())) =
            self.until(Instant::now() + STEP_LIMIT, |home| home.loans.lent.is_empty().then_some(())).await
        {
            return Ok(());
        }
        let node =
            self.loans.lent.values().find_map(|lent| lent.loan.partner()).map(|partner| partner.node.clone());
        let node = node.unwrap_or_default();
        Err(format!(
            "data in transit between it and a program at {node} could not be returned to the home \
             node; try again when both nodes respond"
        ))
    }

    /// Makes all channels fall back before this warden exits, because data that the family wrote may still be at a
    /// guest.
    pub(super) async fn end_ways(&mut self) {
        self.loans.is_ending = true;
        self.fold_where(|_| true);
        // No timeout is needed: each guest either responds or is given up when its lease expires.
        let _ = self.meanwhile(std::future::pending(), |home| home.loans.lent.is_empty().then_some(())).await;
    }

    fn ways_where(&self, is_meant: impl Fn(&Lent) -> bool) -> Vec<WayId> {
        self.loans.lent.iter().filter(|(_, lent)| is_meant(lent)).map(|(way, _)| *way).collect()
    }

    fn fold_where(&mut self, is_meant: impl Fn(&Lent) -> bool) {
        self.ways_where(is_meant).into_iter().for_each(|way| self.step_loan(way, LoanEvent::Fold));
    }

    fn step_loan(&mut self, way: WayId, event: LoanEvent) {
        let Some(mut lent) = self.loans.lent.remove(&way) else { return };
        lent.actions.extend(lent.loan.step(event));
        self.act_on_loan(way, lent);
    }

    /// Does what the loan has asked for, and puts it back unless it is over.
    fn act_on_loan(&mut self, way: WayId, mut lent: Lent) {
        while !self.awaits_outsiders(way, &mut lent)
            && let Some(action) = lent.actions.pop_front()
        {
            match action {
                // If the guest warden is gone, the state machine gets a separate event for that.
                LoanAction::Order(order) => drop(self.guests.say(lent.guest, ToGuest::Way(way, order))),
                LoanAction::Say(word) => drop(lent.words.send(word)),
                LoanAction::Drain => self.loans.to_examine.push(way),
                LoanAction::Pour(bytes, watches) => self.pour(lent.object.take(), bytes, &watches),
                LoanAction::Forget => {
                    tracing::debug!(way, lent.calls, "a direct channel was closed");
                    return lent
                        .found
                        .into_iter()
                        .for_each(|found| self.loans.wishes.served(found.open, lent.calls));
                }
            }
        }
        self.loans.lent.insert(way, lent);
    }

    fn pour(&self, object: Option<Object>, bytes: Vec<u8>, watches: &[Watch]) {
        if let Some(object) = object
            && let Err(error) = object.pour(bytes, watches)
        {
            tracing::error!(%error, "cannot restore the unread data of a direct channel");
            self.leave(
                LOST_FILE,
                &format!("killed, because unread data could not be written back to a pipe or socket: {error}"),
            );
            object.kill_holders();
        }
    }
}
