//! A move, from the order to its outcome: what [`Residence`](ipc_home::residence) wants is done, one deed after the other.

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

/// What is known of a move that is under way, besides how far it is.
pub(super) struct Move {
    /// Where the family was when it was ordered.
    from: Seat,
    /// Where it was ordered to.
    pub(super) to: Seat,
    /// Stands in every frame of memory.
    pub(super) transfer: u64,
    /// Where the memory goes.
    pub(super) pages: Option<SocketAddr>,
    /// What was sent so far.
    pub(super) sent: Sent,
    /// What there is of a program that leaves home.
    pub(super) leaving: Leaving,
    /// On the processes that leave home.
    pub(super) claims: Claims,
    /// The family as it was captured.
    pub(super) family: FamilyImage,
    /// What a seat is doing, if something waits for it.
    step: Option<(Seat, Ask)>,
    /// Lasting calls that were executed for the seat that it leaves.
    effects_before: u64,
    /// Why a step failed.
    trouble: String,
    started: Instant,
    /// The family is being stopped.
    stopped: Option<Instant>,
    over: Option<Instant>,
}

impl HomeWarden {
    /// Moves the family to a guest, or home; everything else that happens meanwhile is done.
    pub(super) async fn relocate(&mut self, to: Option<(&str, Accept)>) -> Result<MoveReport, String> {
        let _hurry = Hurry::begin();
        self.under_way = Some(Move::begin(self.residence().seat(), self.next_transfer()));
        let node = to.as_ref().map_or(self.settings.node_name.clone(), |(node, _)| (*node).to_owned());
        let moved = self.go_to(to).await;
        // Those that were not dismissed are gone.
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
            // Every return passes here, whatever has asked for it.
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
                // What it has said was no answer.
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

    /// Has a seat do something, unless that is not wanted any more.
    async fn tell(&mut self, seat: Seat, ask: Ask) {
        let is_awaited = !matches!(ask, Ask::Discard(_));
        if is_awaited && !self.decisions.awaits(seat, ask) {
            return;
        }
        tracing::debug!(?seat, ?ask, "told");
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
            // Something has overtaken it, which is the reason of what follows.
            Err(reason) if is_awaited && !self.decisions.awaits(seat, ask) => {
                tracing::debug!(?seat, ?ask, reason, "overtaken");
            }
            Err(reason) => {
                tracing::info!(?seat, ?ask, reason, "a step of a move failed");
                self.trouble(reason);
                self.decide(HomeEvent::Failed(seat, ask));
            }
        }
    }

    /// Whether what is being done for the family is not wanted any more: its body is gone, or something has overtaken the
    /// step of the move. A new program that is on its way meanwhile is not concerned by that.
    pub(super) fn is_in_vain(&self) -> bool {
        let step =
            self.under_way.as_ref().filter(|_| !self.programs.are_starting()).and_then(|moving| moving.step);
        self.residence().is_lost() || step.is_some_and(|(seat, ask)| !self.decisions.awaits(seat, ask))
    }

    /// The family counts there from now on; it has not been told yet.
    fn commit(&mut self, epoch: Epoch) {
        if let Err(error) = self.note_commit(epoch) {
            // The record covers the epoch: only whoever reads the file is misled.
            tracing::warn!(error = describe(error), "the record does not tell which epoch counts");
        }
        let executed = self.deputy.as_ref().map_or(0, Deputy::lasting_calls);
        if let Some(moving) = &mut self.under_way {
            moving.effects_before = executed;
        }
        fail::pass("home", "committed");
    }

    /// It runs there, and nothing is left where it was.
    async fn arrived(&mut self) -> Result<(), String> {
        let Move { from, effects_before, .. } = *self.under_way()?;
        self.effects_before = effects_before;
        let Some(guest) = self.present() else {
            self.be_home();
            return Ok(());
        };
        let (key, pages) = (guest.accept.key, guest.pages.map(|pages| guest.reach(pages)));
        self.goes_on();
        // A family that has left home has sent its memory from here.
        if let (Seat::Guest(_), Some(pages)) = (from, pages) {
            let dialled = self.bulk()?.dial(pages, key);
            if let Err(reason) = self.sent(dialled).await {
                tracing::warn!(reason, "new programs of the family will stay at home");
            }
        }
        Ok(())
    }

    /// The move that is under way.
    pub(super) fn under_way(&mut self) -> Result<&mut Move, String> {
        self.under_way.as_mut().ok_or_else(|| NOTHING.to_owned())
    }

    /// Whether the family is on its way home, and not called off.
    pub(super) fn is_coming_home(&self) -> bool {
        self.residence().destination() == Some(Seat::Home)
    }

    fn words(&self, reason: Reason) -> String {
        match (reason, &self.under_way) {
            (Reason::Busy, _) => "busy: moving".to_owned(),
            (Reason::AlreadyThere, _) => "the family is there already".to_owned(),
            (Reason::Lost, _) => "the family is lost".to_owned(),
            (Reason::Gone(_), _) => GONE.to_owned(),
            (_, moving) => moving.as_ref().map_or_else(String::new, |moving| moving.trouble.clone()),
        }
    }

    /// Keeps what went wrong, for the outcome.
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

const NOTHING: &str = "no move is under way";
