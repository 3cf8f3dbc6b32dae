//! The simulated driver of a home warden: it executes the actions of [`decide::Home`] over a lossy network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipc_home::replies::Replies;
use migration::travel::handoff::{Answer, Ask, Incarnation, Seat};
use transport::Epoch;
use wardens::control::{FromWarden, MoveReport};
use wardens::decide::{self, HomeAction, HomeEvent};

use super::agent;
use super::body::{Body, Reply};
use super::orders::Asker;
use super::original::Original;
use super::plant::Bug;
use super::points::{Deed, Point};
use super::stage::{Stage, Time, Wish};
use super::witness::Job;
use super::word::{Address, Call, Timer, Word};

/// Liveness information about a guest warden that home is connected to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) heard: Instant,
    pub(super) heard_at: Time,
}

/// Records that `location` was declared dead after `silence` without a message, which may lose the family.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loss {
    pub(super) seat: Seat,
    pub(super) silence: Time,
}

#[derive(Debug)]
pub(super) struct Home {
    pub(super) family: usize,
    pub(super) node: usize,
    pub(super) life: u64,
    pub(super) warden: decide::Home,
    pub(super) original: Original,
    pub(super) loss: Option<Loss>,
    pub(super) replies: Vec<Replies<Reply>>,
    pub(super) under_way: Vec<Option<Call>>,
    /// Incremented whenever the original process stops or resumes, to invalidate its pending timers.
    pub(super) run: u64,
    pub(super) arrived: Option<Body>,
    /// The epoch recorded on disk, which survives the warden.
    pub(super) disk: Epoch,
    /// The latest process image that any location has sent.
    pub(super) image: Option<Body>,
    pub(super) peers: BTreeMap<u64, Peer>,
    /// Guest wardens that were told to exit but are not yet known to have, with the epoch and the time of the request.
    pub(super) dismissed: BTreeMap<u64, (Epoch, Instant)>,
    /// Guest wardens of a previous incarnation of this warden, which must treat it as dead.
    pub(super) former: BTreeSet<u64>,
    /// Counter of handoff requests, used to ignore the timers of earlier ones.
    pub(super) step: u64,
    pub(super) asker: Option<Asker>,
    pub(super) is_pulsing: bool,
}

impl Home {
    pub(super) fn new(family: usize, node: usize, threads: usize) -> Home {
        Home {
            family,
            node,
            life: 0,
            warden: decide::Home::new(Epoch(0)),
            original: Original::Runs(Body::new(threads)),
            loss: None,
            replies: vec![Replies::default(); threads],
            under_way: vec![None; threads],
            run: 0,
            arrived: None,
            disk: Epoch(0),
            image: None,
            peers: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            former: BTreeSet::new(),
            step: 0,
            asker: None,
            is_pulsing: false,
        }
    }

    /// Returns whether the program has exited and no guest warden remains to be dismissed.
    pub(super) fn is_gone(&self) -> bool {
        self.original == Original::Ended && self.dismissed.is_empty()
    }

    pub(super) fn hear(&mut self, stage: &mut Stage, from: Address, word: Word) {
        if let Address::Guest(incarnation) = from {
            if self.former.contains(&incarnation) {
                return stage.send(from, Word::Nobody(Address::Home(self.family)));
            }
            // A ping from the guest does not show that it receives our messages, so it does not count as a sign of
            // life.
            if !matches!(word, Word::Ping) {
                self.heard(stage, incarnation);
            }
        }
        match word {
            Word::Kill => self.end(stage, Job::Killed),
            Word::ToWarden { ticket, message } => self.asked(stage, Asker { agent: from, ticket }, &message),
            Word::Answer(answer, image) => {
                let Address::Guest(incarnation) = from else { return };
                self.image = image.or(self.image.take());
                self.decide(stage, HomeEvent::Heard(Seat::Guest(Incarnation(incarnation)), answer));
            }
            Word::Call(call) => {
                let Address::Guest(incarnation) = from else { return };
                self.serve(stage, incarnation, call);
            }
            // A guest warden that was spawned but never used for a migration gets no reply.
            Word::Ping if matches!(from, Address::Guest(guest) if self.peers.contains_key(&guest)) => {
                stage.send(from, Word::Pong);
            }
            Word::Nobody(Address::Guest(incarnation)) => self.gone(stage, incarnation),
            _ => {}
        }
    }

    pub(super) fn ring(&mut self, stage: &mut Stage, timer: Timer) {
        match timer {
            Timer::Recorded(epoch, is_written) => {
                if is_written && !stage.has(Bug::EpochIsNotRecorded) {
                    self.disk = self.disk.max(epoch);
                }
                self.decide(stage, if is_written { HomeEvent::Recorded } else { HomeEvent::NotRecorded });
            }
            Timer::TimeUp(step) if step == self.step => {
                if let Some((seat, ask)) = self.warden.residence().asked() {
                    self.decide(stage, HomeEvent::Failed(seat, ask));
                }
            }
            Timer::Retry(step) if step == self.step => {
                if let Some((Seat::Guest(Incarnation(incarnation)), ask)) = self.warden.residence().asked() {
                    self.say(stage, incarnation, ask);
                    stage.after(RETRY, Timer::Retry(step));
                }
            }
            Timer::Hands(ask) if self.warden.awaits(Seat::Home, ask) => {
                let fails = stage.hits(Point::HandsFail);
                let answer = if fails { Some(Answer::Failed(ask)) } else { self.come_of(stage, ask) };
                if let Some(answer) = answer {
                    self.decide(stage, HomeEvent::Heard(Seat::Home, answer));
                }
            }
            Timer::Pulse => self.pulse(stage),
            Timer::Compute { thread, run } if run == self.run => self.call_natively(stage, thread),
            Timer::CallDone { thread, seq } => self.call_done(stage, thread, seq),
            _ => {}
        }
    }

    fn heard(&mut self, stage: &Stage, incarnation: u64) {
        if let Some(peer) = self.peers.get_mut(&incarnation) {
            *peer = Peer { heard: stage.clock(), heard_at: stage.now };
        }
    }

    pub(super) fn decide(&mut self, stage: &mut Stage, event: HomeEvent) {
        if self.original != Original::Ended {
            let actions = self.warden.step(event);
            self.act(stage, actions);
        }
    }

    pub(super) fn act(&mut self, stage: &mut Stage, actions: Vec<HomeAction>) {
        for action in actions {
            match action {
                HomeAction::Record(epoch) => {
                    let is_slow = stage.hits(Point::RecordIsSlow);
                    let time = if is_slow { stage.while_ms(4_000, 9_000) } else { stage.while_ms(1, 20) };
                    let is_written = !stage.hits(Point::RecordFails);
                    stage.after(time, Timer::Recorded(epoch, is_written));
                }
                HomeAction::Tell(seat, ask) => self.tell(stage, seat, ask),
                HomeAction::Dismiss(Incarnation(incarnation), epoch) => {
                    self.dismiss(stage, incarnation, epoch);
                }
                HomeAction::Moved => {
                    stage.witness.moves += 1;
                    if stage.has(Bug::RepliesAreForgotten) {
                        self.replies.fill(Replies::default());
                    }
                    let (at, epoch) = (self.seat_node(stage), self.warden.residence().epoch());
                    let report = MoveReport { epoch, at: agent::name(at), ..MoveReport::default() };
                    self.order_ends(stage, FromWarden::Moved(report));
                }
                HomeAction::NotMoved(reason) => {
                    let reason = format!("{reason:?}").into();
                    self.order_ends(stage, FromWarden::Failed { reason, goes_on: true });
                }
                HomeAction::Lost(_) => self.lost(stage),
                // The requester has already been sent the refusal.
                HomeAction::Refused(_) => {}
            }
        }
    }

    /// Returns the node of the family's current location.
    pub(super) fn seat_node(&self, stage: &Stage) -> usize {
        match self.warden.residence().seat() {
            Seat::Home => self.node,
            Seat::Guest(Incarnation(incarnation)) => stage.nodes_of_guests[&incarnation],
        }
    }

    fn tell(&mut self, stage: &mut Stage, seat: Seat, ask: Ask) {
        if stage.hits(Point::HomeDiesBefore(Deed::of(ask))) {
            return stage.wishes.push(Wish::Die);
        }
        self.step += 1;
        match seat {
            // No reply is expected to a discard.
            Seat::Home if matches!(ask, Ask::Discard(_)) => drop(self.come_of(stage, ask)),
            Seat::Home => {
                let is_quick = matches!(ask, Ask::Start(_) | Ask::GoOn { .. });
                let is_slow = !is_quick && stage.hits(Point::HandsAreSlow);
                let time = if is_slow { stage.while_ms(2_000, 12_000) } else { stage.while_ms(1, 200) };
                stage.after(time, Timer::Hands(ask));
            }
            Seat::Guest(Incarnation(incarnation)) => {
                self.say(stage, incarnation, ask);
                stage.after(RETRY, Timer::Retry(self.step));
            }
        }
        if let Ask::Start(epoch) | Ask::GoOn { epoch, .. } = ask {
            stage.witness.grant(self.family, epoch, seat);
            self.source_may_go(stage, ask);
        }
        stage.after(limit(ask), Timer::TimeUp(self.step));
        if stage.has(Bug::CommitBeforeAccepted)
            && let Ask::Accept(epoch, digest) = ask
        {
            self.decide(stage, HomeEvent::Heard(seat, Answer::Accepted(epoch, digest)));
        }
        if stage.hits(Point::HomeDiesAfter(Deed::of(ask))) {
            stage.wishes.push(Wish::Die);
        }
    }

    /// Injects [`Bug::DiscardBeforeRuns`]: discards the source before the family has started on the target.
    fn source_may_go(&mut self, stage: &mut Stage, ask: Ask) {
        if let (true, Ask::Start(epoch)) = (stage.has(Bug::DiscardBeforeRuns), ask) {
            let others: Vec<u64> = self.peers.keys().copied().collect();
            let next = self.warden.residence().seat();
            for other in others.into_iter().filter(|other| Seat::Guest(Incarnation(*other)) != next) {
                stage.send(Address::Guest(other), Word::Ask(Ask::Discard(epoch), None));
            }
        }
    }

    fn say(&self, stage: &mut Stage, incarnation: u64, ask: Ask) {
        let image = match ask {
            Ask::Accept(..) => self.image.clone(),
            _ => None,
        };
        stage.send(Address::Guest(incarnation), Word::Ask(ask, image));
    }
}

/// Returns the time that a location has to complete a request.
fn limit(ask: Ask) -> Duration {
    Duration::from_secs(match ask {
        Ask::Prepare(_) => 5,
        Ask::Copy(_) => 10,
        _ => 2,
    })
}

/// Interval after which an unanswered request is resent.
const RETRY: Duration = Duration::from_millis(300);
