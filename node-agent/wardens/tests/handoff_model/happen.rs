//! The effect of each step on the guests and the network, with the invariants checked along the way.

use migration::travel::handoff::{self, Ask, Incarnation, Seat};
use wardens::decide::{self, GuestAction, GuestEvent, HomeEvent};

use crate::body::Content;
use crate::coverage;
use crate::weaken::Weakening;
use crate::world::{Packet, Step, Warden, World};

impl World {
    pub(crate) fn happen(&mut self, step: Step) -> Result<(), String> {
        match step {
            Step::Order(to) => {
                if let Seat::Guest(guest) = to {
                    self.wardens.push(Warden {
                        guest: decide::Guest::default(),
                        body: Content::default(),
                        lives: true,
                        hands: None,
                        missing: None,
                        borrows: false,
                    });
                    self.home.step(HomeEvent::Joined(guest));
                }
                self.decide(HomeEvent::Ordered(to));
            }
            Step::Rival(to) => self.decide(HomeEvent::Ordered(to)),
            Step::TimeUp => {
                if let Some((seat, ask)) = self.home.residence().asked() {
                    self.decide(HomeEvent::Failed(seat, ask));
                }
            }
            Step::CallAtHome(thread, choice) => return self.call_at_home(thread, choice),
            Step::CallAtGuest(incarnation, thread, choice) => {
                self.warden(incarnation).body.threads[usize::from(thread)].outstanding = Some(choice);
                self.call(incarnation, thread);
            }
            Step::Touch(incarnation) if !self.warden(incarnation).lives => {
                return Err("a body whose warden is dead read a page of zeros".to_owned());
            }
            Step::Touch(incarnation) => self.send(Packet::Fetch(incarnation)),
            Step::Crash(incarnation) => {
                self.left.guest_crashes -= 1;
                self.is_lucky = false;
                self.warden(incarnation).lives = false;
            }
            Step::CrashHome => self.crash_home(),
            Step::Bury(incarnation) => {
                if self.warden(incarnation).lives {
                    self.left.suspicions -= 1;
                    self.is_lucky = false;
                }
                self.decide(HomeEvent::Gone(incarnation));
            }
            Step::Deliver(packet) => return self.deliver(packet),
            Step::Damage(to, epoch, digest) => {
                self.left.damages -= 1;
                self.obey(to, GuestEvent::Asked(Ask::Accept(epoch, digest)), true);
            }
            Step::Mislead(packet, to) => match packet {
                Packet::Ask(_, ask) => self.obey(to, GuestEvent::Asked(ask), false),
                Packet::Return(_, thread, seq, choice) => return self.learn(to, thread, seq, choice),
                Packet::Fenced(_, epoch) => self.obey(to, GuestEvent::Fenced(epoch), false),
                Packet::Answer(_, answer) => self.decide(HomeEvent::Heard(Seat::Guest(to), answer)),
                Packet::Call(_, epoch, thread, caller) => return self.serve(to, epoch, thread, caller),
                Packet::Fetch(_) | Packet::Memory(..) | Packet::Whole(_) => {}
            },
            Step::Done(Seat::Home, is_done) => self.home_did(is_done),
            Step::Done(Seat::Guest(incarnation), is_done) => self.guest_did(incarnation, is_done),
            Step::Written(is_written) => self.written(is_written),
        }
        Ok(())
    }

    fn deliver(&mut self, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::Ask(to, ask) => self.obey(to, GuestEvent::Asked(ask), false),
            Packet::Fenced(to, epoch) => self.obey(to, GuestEvent::Fenced(epoch), false),
            Packet::Return(to, thread, seq, choice) => return self.learn(to, thread, seq, choice),
            Packet::Answer(from, answer) => self.decide(HomeEvent::Heard(Seat::Guest(from), answer)),
            Packet::Call(from, epoch, thread, caller) => return self.serve(from, epoch, thread, caller),
            Packet::Fetch(from) => self.lend(from),
            Packet::Memory(to, memory) => return self.fill(to, memory),
            Packet::Whole(from) => self.lent = self.lent.filter(|(borrower, _)| *borrower != from),
        }
        Ok(())
    }

    pub(crate) fn tell(&mut self, to: Incarnation, ask: Ask) {
        if self.weakening == Some(Weakening::SourceForgetsEarly)
            && let Ask::Start(epoch) = ask
        {
            let others: Vec<_> =
                self.incarnations().map(|(other, _)| other).filter(|other| *other != to).collect();
            for other in others {
                self.obey(other, GuestEvent::Asked(Ask::Discard(epoch)), false);
            }
        }
        self.send(Packet::Ask(to, ask));
    }

    /// Feeds an event to a guest warden and carries out the resulting actions.
    fn obey(&mut self, incarnation: Incarnation, event: GuestEvent, is_damaged: bool) {
        let weakening = self.weakening;
        let warden = self.warden(incarnation);
        if !warden.lives {
            return;
        }
        let event = weakening.map_or(event, |weakening| weakening.misheard(warden, event));
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let warden = self.warden(incarnation);
            coverage::kept(warden.guest.keeper().state(), event);
            for action in warden.guest.step(event) {
                match action {
                    GuestAction::Do(ask) => events.extend(self.begin(incarnation, ask, is_damaged)),
                    GuestAction::Say(answer) => self.send(Packet::Answer(incarnation, answer)),
                    GuestAction::End(_) => self.warden(incarnation).hands = None,
                    // The model has no clock.
                    GuestAction::Knock | GuestAction::Hold | GuestAction::Release => {}
                }
            }
        }
    }

    /// Starts executing a request. Returns the completion event if it finishes immediately.
    fn begin(&mut self, incarnation: Incarnation, ask: Ask, is_damaged: bool) -> Option<GuestEvent> {
        let takes_time = self.left.failures.is_some();
        let warden = self.warden(incarnation);
        if matches!(ask, Ask::Start(_) | Ask::GoOn { .. }) {
            warden.hands = None;
            for thread in self.threads() {
                self.call(incarnation, thread);
            }
        } else if takes_time {
            warden.hands = Some(ask);
            return None;
        }
        Some(GuestEvent::Did(ask, self.result(incarnation, ask, is_damaged)))
    }

    fn result(&mut self, incarnation: Incarnation, ask: Ask, is_damaged: bool) -> Option<handoff::Digest> {
        let weakening = self.weakening;
        let warden = self.warden(incarnation);
        match ask {
            Ask::Take(_) => {
                if warden.missing.is_some() {
                    warden.body = warden.body.hollow();
                }
                Some(warden.body.digest())
            }
            Ask::Accept(_, digest) => {
                warden.body = Content::of(digest);
                if is_damaged {
                    warden.body = warden.body.damaged();
                }
                warden.missing = warden.borrows.then_some(warden.body);
                let seen = match weakening {
                    Some(Weakening::DamageIsAccepted) => digest,
                    _ => warden.body.digest(),
                };
                if weakening == Some(Weakening::CallsStayBehind) {
                    warden.body.threads.iter_mut().for_each(|thread| thread.outstanding = None);
                }
                Some(seen)
            }
            _ => None,
        }
    }

    fn guest_did(&mut self, incarnation: Incarnation, is_done: bool) {
        let Some(ask) = self.warden(incarnation).hands.take() else { return };
        let event = if is_done {
            GuestEvent::Did(ask, self.result(incarnation, ask, false))
        } else {
            self.left.failures = self.left.failures.map(|failures| failures - 1);
            GuestEvent::CouldNot(ask)
        };
        self.obey(incarnation, event, false);
    }

    /// Sends a thread's outstanding call to home; also used to resend it after a migration.
    fn call(&mut self, incarnation: Incarnation, thread: u8) {
        let Warden { guest, body, .. } = self.warden(incarnation);
        let epoch = match guest.keeper().state() {
            // A frozen body makes calls only under a weakening that omits the freeze.
            handoff::State::Runs(epoch)
            | handoff::State::Stopped(epoch)
            | handoff::State::Taken(epoch, _) => epoch,
            _ => return,
        };
        let caller = body.threads[usize::from(thread)];
        if caller.outstanding.is_some() {
            self.send(Packet::Call(incarnation, epoch, thread, caller));
        }
    }

    fn learn(&mut self, incarnation: Incarnation, thread: u8, seq: u8, reply: bool) -> Result<(), String> {
        let (weakening, log) = (self.weakening, self.log[usize::from(thread)]);
        let Warden { guest, body, lives, .. } = self.warden(incarnation);
        let can_hear = matches!(guest.keeper().state(), handoff::State::Runs(_) | handoff::State::Stopped(_));
        if !*lives || !can_hear {
            return Ok(());
        }
        let waits = |learner: &usize| {
            let learner = body.threads[*learner];
            learner.seq() == seq && learner.outstanding.is_some()
        };
        let learner = if weakening == Some(Weakening::RepliesGoAstray) {
            (0..body.threads.len()).find(waits)
        } else {
            Some(usize::from(thread)).filter(waits)
        };
        let Some(learner) = learner else { return Ok(()) };
        if learner != usize::from(thread) {
            return Err(format!("thread {learner} received the reply to a call of thread {thread}"));
        }
        let asked = body.threads[learner].outstanding;
        if log.choice(seq) != Some(reply) {
            return Err(format!("a body received reply {reply} for call {seq}, which was never executed: {log:?}"));
        }
        if asked != Some(reply) {
            return Err(format!("a body made call {seq} with {asked:?} but received the reply for {reply}"));
        }
        body.threads[learner].learn(reply);
        Ok(())
    }

    /// Delivers a body's memory during post-copy.
    fn fill(&mut self, incarnation: Incarnation, memory: Content) -> Result<(), String> {
        let warden = self.warden(incarnation);
        let Some(missing) = warden.missing.filter(|_| warden.lives) else { return Ok(()) };
        if memory != missing {
            return Err(format!("a body left home as {missing:?} but continues as {memory:?}"));
        }
        warden.missing = None;
        self.send(Packet::Whole(incarnation));
        Ok(())
    }
}
