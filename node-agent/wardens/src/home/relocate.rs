//! Drives one migration from request to outcome, by performing the actions of the [placement](ipc_home::residence)
//! state machine in order.

use std::net::SocketAddr;
use std::time::Instant;

use ipc_home::deputy::Deputy;
use ipc_home::residence::Reason;
use machine::hurry::Hurry;
use migration::travel::handoff::{Answer, Ask, Incarnation, Seat};
use migration::travel::image::FamilyImage;
use transport::Epoch;

use super::HomeWarden;
use super::claims::Claims;
use super::guests::GONE;
use super::leavers::Leaving;
use super::summons::CONFINED;
use crate::bulk::Sent;
use crate::common::describe;
use crate::control::{Accept, MoveReport};
use crate::decide::{HomeAction, HomeEvent};
use crate::fail;

/// The data of a migration in progress, apart from its phase.
pub(super) struct Move {
    /// The source location.
    from: Seat,
    /// The destination.
    pub(super) to: Seat,
    /// Transfer ID, included in every memory frame.
    pub(super) transfer: u64,
    /// Address of the memory receiver.
    pub(super) pages: Option<SocketAddr>,
    /// Statistics of the memory sent so far.
    pub(super) sent: Sent,
    /// The processes that are leaving home, if home is the source.
    pub(super) leaving: Leaving,
    /// Claims on the processes that are leaving home.
    pub(super) claims: Claims,
    /// The captured image of the family.
    pub(super) family: FamilyImage,
    /// The request in progress and its recipient, if a reply is awaited.
    step: Option<(Seat, Ask)>,
    /// Number of calls with lasting side effects that were executed before the commit.
    effects_before: u64,
    /// The error message of the failed step.
    trouble: String,
    started: Instant,
    /// When the freeze started.
    stopped: Option<Instant>,
    over: Option<Instant>,
}

impl HomeWarden {
    /// Migrates the family to a guest or home, handling other events in the meantime.
    pub(super) async fn relocate(&mut self, to: Option<(&str, Accept)>) -> Result<MoveReport, String> {
        let _hurry = Hurry::begin();
        self.under_way = Some(Move::begin(self.residence().seat(), self.next_transfer()));
        let node = to.as_ref().map_or(self.settings.node_name.clone(), |(node, _)| (*node).to_owned());
        let moved = self.go_to(to).await;
        // Any other guest warden that was not dismissed has died.
        self.guests.forget_others(self.present().map(|guest| guest.number));
        let done = self.under_way.take();
        self.catch_up();
        moved?;
        let Move { started, stopped, over, sent, .. } = done.ok_or(NOTHING)?;
        let (stopped, over) = (stopped.unwrap_or(started), over.unwrap_or(started));
        Ok(self.report(&node, started, over - stopped, sent))
    }

    async fn go_to(&mut self, to: Option<(&str, Accept)>) -> Result<(), String> {
        self.fold_ways().await?;
        let seat = match to {
            // Every migration home passes this check, whatever requested it.
            None if !self.takes_back() => return Err(CONFINED.to_owned()),
            None => Seat::Home,
            Some((node, accept)) => self.dial(node, accept).await?,
        };
        self.carry_out(seat).await
    }

    async fn carry_out(&mut self, to: Seat) -> Result<(), String> {
        self.under_way()?.to = to;
        self.decide(HomeEvent::Ordered(to));
        let mut outcome = None;
        loop {
            let Some(action) = self.due.pop_front() else {
                if let Some(outcome) = outcome.take() {
                    return outcome;
                }
                // The last message was not a valid reply to the pending request.
                let (seat, ask) = self.residence().asked().ok_or(NOTHING)?;
                self.decide(HomeEvent::Failed(seat, ask));
                continue;
            };
            match action {
                HomeAction::Record(epoch) => {
                    let event = self.record(epoch);
                    self.decide(event);
                }
                HomeAction::Tell(seat, ask) => self.tell(seat, ask).await,
                HomeAction::Dismiss(Incarnation(guest), epoch) => {
                    self.dismiss(guest, epoch);
                    if !self.is_away() && self.deputy.is_none() {
                        self.plain_again();
                    }
                }
                HomeAction::Moved => outcome = Some(self.arrived().await),
                HomeAction::Refused(reason) | HomeAction::NotMoved(reason) | HomeAction::Lost(reason) => {
                    outcome = Some(Err(self.words(reason)));
                }
            }
        }
    }

    /// Executes a request at a location, unless it has been superseded.
    async fn tell(&mut self, seat: Seat, ask: Ask) {
        let is_awaited = !matches!(ask, Ask::Discard(_));
        if is_awaited && !self.decisions.awaits(seat, ask) {
            return;
        }
        tracing::debug!(?seat, ?ask, "starting a migration step");
        fail::pass("home", &format!("to {}", ask.name()));
        if let Some(moving) = &mut self.under_way {
            moving.asked(seat, ask);
        }
        if let Ask::Start(epoch) = ask {
            self.commit(epoch);
        }
        let done = match seat {
            Seat::Home => self.at_home(ask).await,
            Seat::Guest(Incarnation(number)) => self.at_guest(number, ask).await,
        };
        if let Some(moving) = &mut self.under_way {
            moving.done(&done);
        }
        match done {
            Ok(None) => {}
            Ok(Some(answer)) => {
                self.decide(HomeEvent::Heard(seat, answer));
            }
            // The request was superseded, and the superseding event determines the outcome.
            Err(reason) if is_awaited && !self.decisions.awaits(seat, ask) => {
                tracing::debug!(?seat, ?ask, reason, "the migration step was superseded");
            }
            Err(reason) => {
                tracing::info!(?seat, ?ask, reason, "a migration step failed");
                self.trouble(reason);
                self.decide(HomeEvent::Failed(seat, ask));
            }
        }
    }

    /// Returns whether the current operation is cancelled, because the body is lost or the migration step was
    /// superseded. A superseded step does not cancel a new program that is being sent.
    pub(super) fn is_in_vain(&self) -> bool {
        let step =
            self.under_way.as_ref().filter(|_| !self.programs.are_starting()).and_then(|moving| moving.step);
        self.residence().is_lost() || step.is_some_and(|(seat, ask)| !self.decisions.awaits(seat, ask))
    }

    /// Records the commit, before the destination is told to start.
    fn commit(&mut self, epoch: Epoch) {
        if let Err(error) = self.note_commit(epoch) {
            // The epoch is already reserved on disk, so the failure only misleads readers of the file.
            tracing::warn!(error = describe(error), "cannot write the committed epoch to the epoch file");
        }
        let executed = self.deputy.as_ref().map_or(0, Deputy::lasting_calls);
        if let Some(moving) = &mut self.under_way {
            moving.effects_before = executed;
        }
        fail::pass("home", "committed");
    }

    /// Completes a migration once the family runs at the destination and the source has been released.
    async fn arrived(&mut self) -> Result<(), String> {
        let Move { from, effects_before, .. } = *self.under_way()?;
        self.effects_before = effects_before;
        let Some(guest) = self.present() else {
            self.be_home();
            return Ok(());
        };
        let (key, pages) = (guest.accept.key, guest.pages.map(|pages| guest.reach(pages)));
        self.goes_on();
        // Connect for sending new programs. After a migration from home, that connection already exists.
        if let (Seat::Guest(_), Some(pages)) = (from, pages) {
            let dialled = self.bulk()?.dial(pages, key);
            if let Err(reason) = self.sent(dialled).await {
                tracing::warn!(reason, "cannot open the memory connection to the guest; programs that the family executes \
                 will stay at home");
            }
        }
        Ok(())
    }

    /// Returns the migration in progress.
    pub(super) fn under_way(&mut self) -> Result<&mut Move, String> {
        self.under_way.as_mut().ok_or_else(|| NOTHING.to_owned())
    }

    /// Returns whether a migration home is in progress.
    pub(super) fn is_coming_home(&self) -> bool {
        self.residence().destination() == Some(Seat::Home)
    }

    fn words(&self, reason: Reason) -> String {
        match (reason, &self.under_way) {
            (Reason::Busy, _) => "busy: moving".to_owned(),
            (Reason::AlreadyThere, _) => "the family is already on that node".to_owned(),
            (Reason::Lost, _) => "the family has been lost with its guest".to_owned(),
            (Reason::Gone(_), _) => GONE.to_owned(),
            (_, moving) => moving.as_ref().map_or_else(String::new, |moving| moving.trouble.clone()),
        }
    }

    /// Stores the error message for the migration's outcome.
    pub(super) fn trouble(&mut self, reason: String) {
        if let Some(moving) = &mut self.under_way {
            moving.trouble = reason;
        }
    }
}

impl Move {
    fn begin(from: Seat, transfer: u64) -> Move {
        Move {
            from,
            to: Seat::Home,
            transfer,
            pages: None,
            sent: Sent::default(),
            leaving: Leaving::default(),
            claims: Claims::default(),
            family: FamilyImage::default(),
            step: None,
            effects_before: 0,
            trouble: String::new(),
            started: Instant::now(),
            stopped: None,
            over: None,
        }
    }

    fn asked(&mut self, seat: Seat, ask: Ask) {
        self.step = (!matches!(ask, Ask::Discard(_))).then_some((seat, ask));
        if let Ask::Stop(_) = ask {
            self.stopped = Some(Instant::now());
        }
    }

    fn done(&mut self, answer: &Result<Option<Answer>, String>) {
        self.step = None;
        if let Ok(Some(Answer::Runs(_))) = answer {
            self.over = Some(Instant::now());
        }
    }
}

const NOTHING: &str = "no migration is in progress";
