//! The simulated driver of a guest warden: it executes the actions of [`decide::Guest`] on a simulated body.

use std::time::{Duration, Instant};

use migration::travel::handoff::{Answer, Ask, Digest, State};
use wardens::decide::{self, GuestAction, GuestEvent};
use wardens::lease::{self, Contact};

use super::body::{Body, Reply};
use super::plant::Bug;
use super::points::{Deed, Point};
use super::stage::{Stage, Time, Wish};
use super::word::{Address, Call, Timer, Word};

/// Why a guest warden exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Crashed,
    Decided(decide::End),
}

#[derive(Debug)]
pub(super) struct Guest {
    pub(super) incarnation: u64,
    pub(super) node: usize,
    pub(super) family: usize,
    pub(super) warden: decide::Guest,
    pub(super) body: Body,
    pub(super) end: Option<End>,
    /// Simulation time of the last reply from home.
    pub(super) heard: Time,
    hands: Option<Ask>,
    image: Option<Body>,
    /// Whether the body's threads are stopped for a migration.
    pub(super) stopped: bool,
    /// Whether the body's threads are frozen because home is unreachable.
    held: bool,
    /// Incremented whenever the threads stop or resume, to invalidate their pending timers.
    run: u64,
    last: Instant,
}

impl Guest {
    pub(super) fn new(stage: &mut Stage, incarnation: u64, node: usize, family: usize) -> Guest {
        let now = stage.clock();
        stage.after(lease::pause(Contact::Kept, stage.lease), Timer::Look);
        Guest {
            incarnation,
            node,
            family,
            warden: decide::Guest::default(),
            body: Body::default(),
            end: None,
            heard: stage.now,
            hands: None,
            image: None,
            stopped: false,
            held: false,
            run: 0,
            last: now,
        }
    }

    pub(super) fn is_computing(&self) -> bool {
        self.end.is_none() && self.warden.keeper().runs_in().is_some() && !self.stopped && !self.held
    }

    pub(super) fn hear(&mut self, stage: &mut Stage, word: Word) {
        // A ping from home does not show that home receives our messages, so it does not renew the lease.
        if !matches!(word, Word::Ping) {
            (self.heard, self.last) = (stage.now, stage.clock());
            if !matches!(word, Word::Ask(..)) {
                self.step(stage, GuestEvent::Heard);
            }
        }
        match word {
            Word::Ask(ask, image) => {
                self.image = image.or(self.image.take());
                let event = GuestEvent::Asked(self.misheard(stage, ask));
                if !(stage.has(Bug::GoOnIsForgotten) && matches!(ask, Ask::GoOn { .. })) {
                    self.step(stage, event);
                }
            }
            Word::Return { thread, seq, reply } => self.learn(stage, thread, seq, reply),
            Word::Fenced(epoch) => self.step(stage, GuestEvent::Fenced(epoch)),
            Word::Ping => stage.send(Address::Home(self.family), Word::Pong),
            Word::Nobody(_) => self.step(stage, GuestEvent::Orphaned),
            _ => {}
        }
    }

    pub(super) fn ring(&mut self, stage: &mut Stage, timer: Timer) {
        match timer {
            Timer::Hands(ask) if self.hands == Some(ask) => self.done(stage, ask),
            Timer::Look => self.look(stage),
            Timer::Compute { thread, run } if run == self.run && self.may_go_on(stage, thread) => {
                let asked = stage.random.next();
                self.body.threads[thread].outstanding = Some(asked);
                self.call(stage, thread);
            }
            Timer::Resend { thread, seq, run } if run == self.run => {
                let waits = self.body.threads.get(thread).is_some_and(|thread| thread.seq() == seq);
                if waits && !stage.has(Bug::CallsAreSentOnce) {
                    self.call(stage, thread);
                }
            }
            _ => {}
        }
    }

    fn misheard(&self, stage: &Stage, ask: Ask) -> Ask {
        match (ask, self.warden.keeper().state()) {
            (Ask::Stop(_), State::Runs(present)) if stage.has(Bug::LateStopIsObeyed) => Ask::Stop(present),
            _ => ask,
        }
    }

    fn may_go_on(&self, stage: &Stage, thread: usize) -> bool {
        let is_last = thread + 1 == self.body.threads.len();
        let escapes =
            stage.has(Bug::SourceRunsOn) || stage.has(Bug::OneThreadRunsOn) && is_last && thread > 0;
        !self.stopped && !self.held || escapes && self.stopped
    }

    fn step(&mut self, stage: &mut Stage, event: GuestEvent) {
        for action in self.warden.step(event) {
            match action {
                GuestAction::Do(ask) => self.begin(stage, ask),
                GuestAction::Say(answer) => {
                    let image = matches!(answer, Answer::Taken(..)).then(|| self.body.clone());
                    stage.send(Address::Home(self.family), Word::Answer(answer, image));
                }
                GuestAction::Knock => stage.send(Address::Home(self.family), Word::Ping),
                GuestAction::Release if stage.has(Bug::HoldIsForever) => {}
                GuestAction::Release => {
                    self.held = false;
                    if !self.stopped && self.warden.keeper().runs_in().is_some() {
                        self.let_go(stage);
                    }
                }
                // The hold happens as soon as nothing prevents it, which is checked after every step.
                GuestAction::Hold => {}
                GuestAction::End(decide::End::Unheard) if stage.has(Bug::LeaseNeverEnds) => {}
                GuestAction::End(end) => self.end = Some(End::Decided(end)),
            }
        }
        if self.warden.is_hold_due() {
            self.held = true;
            self.run += 1;
            self.warden.step(GuestEvent::Holds);
        }
        if stage.has(Bug::StartOnAccepted)
            && let State::Accepted(epoch, _) = self.warden.keeper().state()
        {
            self.step(stage, GuestEvent::Asked(Ask::Start(epoch)));
        }
    }

    fn begin(&mut self, stage: &mut Stage, ask: Ask) {
        if stage.hits(Point::GuestDiesBefore(Deed::of(ask))) {
            stage.wishes.push(Wish::Die);
        }
        match ask {
            Ask::Start(_) | Ask::GoOn { .. } => {
                self.hands = None;
                self.stopped = false;
                self.let_go(stage);
                if stage.hits(Point::GuestDiesAfter(Deed::of(ask))) {
                    stage.wishes.push(Wish::Die);
                }
            }
            _ => {
                self.hands = Some(ask);
                let is_slow = stage.hits(Point::HandsAreSlow);
                let time = if is_slow { stage.while_ms(2_000, 12_000) } else { stage.while_ms(1, 200) };
                stage.after(time, Timer::Hands(ask));
            }
        }
    }

    fn done(&mut self, stage: &mut Stage, ask: Ask) {
        self.hands = None;
        if stage.hits(Point::HandsFail) {
            return self.step(stage, GuestEvent::CouldNot(ask));
        }
        let result = match ask {
            Ask::Stop(_) => {
                self.stopped = true;
                if !stage.has(Bug::SourceRunsOn) && !stage.has(Bug::OneThreadRunsOn) {
                    self.run += 1;
                }
                None
            }
            Ask::Take(_) => Some(self.body.digest()),
            Ask::Accept(_, expected) => Some(self.put_together(stage, expected)),
            _ => None,
        };
        self.step(stage, GuestEvent::Did(ask, result));
        if stage.hits(Point::GuestDiesAfter(Deed::of(ask))) {
            stage.wishes.push(Wish::Die);
        }
    }

    fn put_together(&mut self, stage: &mut Stage, expected: Digest) -> Digest {
        self.body = self.image.take().unwrap_or_default();
        if stage.hits(Point::ImageIsDamaged)
            && let Some(thread) = self.body.threads.first_mut()
        {
            thread.history ^= 1;
        }
        let digest = self.body.digest();
        for thread in &mut self.body.threads {
            if stage.has(Bug::CallsStayBehind) {
                thread.outstanding = None;
            }
            if stage.has(Bug::SeqRestarts) {
                thread.calls = 0;
            }
        }
        if stage.has(Bug::DamageIsAccepted) { expected } else { digest }
    }

    /// Resumes the body's threads and resends the system calls that they are in.
    fn let_go(&mut self, stage: &mut Stage) {
        if self.held {
            return;
        }
        self.run += 1;
        for thread in 0..self.body.threads.len() {
            if self.body.threads[thread].outstanding.is_some() {
                self.call(stage, thread);
            } else {
                self.compute(stage, thread);
            }
        }
    }

    fn compute(&mut self, stage: &mut Stage, thread: usize) {
        if !self.body.threads[thread].is_over {
            let time = stage.while_ms(1, COMPUTE_MS_MAX);
            stage.after(time, Timer::Compute { thread, run: self.run });
        }
    }

    fn call(&mut self, stage: &mut Stage, thread: usize) {
        let Some(epoch) = self.warden.keeper().epoch() else { return };
        let caller = self.body.threads[thread];
        let Some(asked) = caller.outstanding else { return };
        let (seq, history) = (caller.seq(), caller.history);
        stage.send(Address::Home(self.family), Word::Call(Call { epoch, thread, seq, asked, history }));
        stage.after(RESEND, Timer::Resend { thread, seq, run: self.run });
    }

    fn learn(&mut self, stage: &mut Stage, thread: usize, seq: u64, reply: Reply) {
        if !matches!(self.warden.keeper().state(), State::Runs(_) | State::Stopped(_)) {
            return;
        }
        let thread = if stage.has(Bug::WrongThread) {
            let waits = |thread: &usize| self.body.threads[*thread].outstanding.is_some();
            (0..self.body.threads.len()).find(waits).unwrap_or(thread)
        } else {
            thread
        };
        let seq = if stage.has(Bug::WrongThread) { self.body.threads[thread].seq() } else { seq };
        let before = self.body.threads[thread];
        if self.body.threads[thread].learn(seq, reply) {
            stage.witness.learn(self.family, thread, &before, reply);
            if self.may_go_on(stage, thread) {
                self.compute(stage, thread);
            }
        }
    }

    fn look(&mut self, stage: &mut Stage) {
        let (now, lease) = (stage.clock(), stage.lease);
        let rule = if stage.has(Bug::LeaseIsTooLong) { lease / 2 * 3 } else { lease };
        let silence = now.duration_since(self.last);
        self.step(stage, GuestEvent::Silent(silence, rule));
        if self.end.is_none() {
            stage.after(lease::pause(Contact::after(silence, rule), lease), Timer::Look);
        }
    }
}

/// Maximum time that a thread computes between two calls, in milliseconds.
pub(super) const COMPUTE_MS_MAX: u64 = 2_000;

/// Interval after which an unanswered call is resent.
const RESEND: Duration = Duration::from_millis(400);
