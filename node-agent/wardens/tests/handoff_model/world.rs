//! The model's global state: one program, its home, and the guest wardens that home has started, all using homing's
//! real state machines.
//!
//! The network is a set that only grows: each packet in it is delivered any number of times, in any order, or never.
//! This models loss, duplication, reordering, delay and partitions of any length. Driver operations complete
//! immediately unless the budget makes them take time; the program's call may return at any time.
//!
//! In post-copy, a family that leaves home runs before its memory has arrived. Each thread's current call is held in
//! registers; anything else needs the memory, which is fetched on demand in one piece.

use ipc_home::replies::Replies;
use migration::travel::handoff::{Answer, Ask, Digest, Incarnation, Seat, State};
use transport::Epoch;
use wardens::decide;

use crate::body::{Content, History, THREADS_MAX, Thread};
use crate::weaken::Weakening;

/// Limits on what may happen in a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    pub(crate) threads: u8,
    /// Number of calls that each thread makes.
    pub(crate) calls: u8,
    /// Migration commands are issued until this many epochs have been reserved.
    pub(crate) epochs: u64,
    pub(crate) guest_crashes: u8,
    pub(crate) home_crashes: u8,
    /// Number of live wardens that home may wrongly declare dead.
    pub(crate) suspicions: u8,
    /// Number of images that may be corrupted in transit.
    pub(crate) damages: u8,
    /// If set, driver operations and disk writes take time, and this many of them may fail.
    pub(crate) failures: Option<u8>,
    /// Whether a family that leaves home runs before its memory has arrived.
    pub(crate) is_postcopy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Packet {
    Ask(Incarnation, Ask),
    Answer(Incarnation, Answer),
    /// A thread's system call. Unlike a real call, it carries the whole thread state, for the invariant check.
    Call(Incarnation, Epoch, u8, Thread),
    Return(Incarnation, u8, u8, bool),
    Fenced(Incarnation, Epoch),
    /// A body requests its memory from home.
    Fetch(Incarnation),
    Memory(Incarnation, Content),
    /// The guest has received all of the memory.
    Whole(Incarnation),
}

/// State of the original process, which keeps the program's PID at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Original {
    Runs(Content),
    Stands(Content),
    Deputy,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Warden {
    pub(crate) guest: decide::Guest,
    pub(crate) body: Content,
    pub(crate) lives: bool,
    /// The request that the warden's driver is executing, if operations take time.
    pub(crate) hands: Option<Ask>,
    /// In post-copy: the body's state when it left home, until that memory has arrived.
    pub(crate) missing: Option<Content>,
    /// Whether this warden receives the family from home by post-copy.
    pub(crate) borrows: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) home: decide::Home,
    pub(crate) replies: [Replies<bool>; THREADS_MAX],
    /// The calls executed for each thread, natively or on behalf of a body.
    pub(crate) log: [History; THREADS_MAX],
    /// The epoch recorded on home's disk.
    pub(crate) recorded: Epoch,
    /// The epoch that is being written to disk.
    pub(crate) recording: Option<Epoch>,
    pub(crate) original: Original,
    /// The request that home's driver is executing, if operations take time.
    pub(crate) hands: Option<Ask>,
    /// A body that has come home but does not run yet.
    pub(crate) arrived: Option<Content>,
    /// In post-copy: the memory that home retains, and the guest that it is for.
    pub(crate) lent: Option<(Incarnation, Content)>,
    /// The guest wardens; the n-th one is incarnation n.
    pub(crate) wardens: Vec<Warden>,
    pub(crate) network: Vec<Packet>,
    /// Whether the home warden died while the family was away, which ends the job.
    pub(crate) home_is_gone: bool,
    /// Whether no fault has occurred that could justify losing the family.
    pub(crate) is_lucky: bool,
    pub(crate) left: Budget,
    pub(crate) weakening: Option<Weakening>,
}

/// A transition of the model.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Order(Seat),
    /// A competing migration command arrives during a migration.
    Rival(Seat),
    TimeUp,
    Deliver(Packet),
    /// Delivers a corrupted image, in which the body's last change is lost.
    Damage(Incarnation, Epoch, Digest),
    /// Delivers a packet to the wrong warden; enabled only by the matching weakening.
    Mislead(Packet, Incarnation),
    /// A thread at home makes its next call with this argument.
    CallAtHome(u8, bool),
    CallAtGuest(Incarnation, u8, bool),
    /// A body accesses memory that has not arrived.
    Touch(Incarnation),
    Crash(Incarnation),
    CrashHome,
    /// Home is notified that a warden is dead, rightly or wrongly.
    Bury(Incarnation),
    /// A driver finishes its request, successfully or not.
    Done(Seat, bool),
    /// The write of the epoch record finishes, successfully or not.
    Written(bool),
}

impl World {
    pub(crate) fn new(budget: Budget, weakening: Option<Weakening>) -> World {
        World {
            home: decide::Home::new(Epoch(0)),
            replies: Default::default(),
            log: Default::default(),
            recorded: Epoch(0),
            recording: None,
            original: Original::Runs(Content::default()),
            hands: None,
            arrived: None,
            lent: None,
            wardens: Vec::new(),
            network: Vec::new(),
            home_is_gone: false,
            is_lucky: true,
            left: budget,
            weakening,
        }
    }

    pub(crate) fn warden(&mut self, incarnation: Incarnation) -> &mut Warden {
        &mut self.wardens[usize::try_from(incarnation.0).expect("the incarnation number fits in a usize") - 1]
    }

    pub(crate) fn incarnations(&self) -> impl Iterator<Item = (Incarnation, &Warden)> {
        (1..).map(Incarnation).zip(&self.wardens)
    }

    pub(crate) fn send(&mut self, packet: Packet) {
        if let Err(at) = self.network.binary_search(&packet) {
            self.network.insert(at, packet);
        }
    }

    pub(crate) fn threads(&self) -> impl Iterator<Item = u8> + use<> {
        0..self.left.threads
    }

    fn is_without(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    fn is_at_work(&self, warden: &Warden, thread: u8) -> bool {
        let stands_still = matches!(warden.guest.keeper().state(), State::Stopped(_) | State::Taken(..));
        let runs_on = match self.weakening {
            Some(Weakening::SourceRunsOn) => true,
            Some(Weakening::OneThreadRunsOn) => thread > 0,
            _ => false,
        };
        warden.guest.keeper().runs_in().is_some() || stands_still && runs_on
    }

    /// Returns whether a packet can be delivered: a warden that has terminated receives nothing.
    fn is_heard(&self, packet: &Packet) -> bool {
        match packet {
            Packet::Ask(to, _) | Packet::Return(to, ..) | Packet::Fenced(to, _) | Packet::Memory(to, _) => {
                let mut wardens = self.incarnations();
                wardens.any(|(incarnation, warden)| {
                    incarnation == *to
                        && warden.lives
                        && (warden.guest.keeper().state() != State::Ended || self.hears_in_vain())
                        && !self.waits_for_memory(warden, packet)
                })
            }
            Packet::Answer(..) | Packet::Call(..) | Packet::Fetch(_) | Packet::Whole(_) => {
                !self.home_is_gone && (!self.home.residence().is_lost() || self.hears_in_vain())
            }
        }
    }

    /// Returns whether to deliver also messages that the receiver should ignore, to check that it does.
    fn hears_in_vain(&self) -> bool {
        self.left.failures.is_some()
    }

    /// Returns whether a capture request must wait, because only a body with all its memory may migrate again.
    fn waits_for_memory(&self, warden: &Warden, packet: &Packet) -> bool {
        matches!(packet, Packet::Ask(_, Ask::Take(_)))
            && warden.missing.is_some()
            && !self.is_without(Weakening::TakenWithHoles)
    }

    /// Returns the threads that still have calls to make.
    fn calls_left(&self, content: Content) -> impl Iterator<Item = u8> {
        let calls = self.left.calls;
        self.threads().filter(move |thread| content.threads[usize::from(*thread)].history.calls < calls)
    }

    fn steps_at_home(&self, steps: &mut Vec<Step>) {
        if self.home.residence().is_settled() && self.home.residence().promised().0 < self.left.epochs {
            let next = Incarnation(self.wardens.len() as u64 + 1);
            steps.extend([Step::Order(Seat::Guest(next)), Step::Order(Seat::Home)]);
        }
        if self.home.residence().asked().is_some() {
            steps.push(Step::TimeUp);
        }
        if !self.home.residence().is_settled() && self.hears_in_vain() {
            steps.extend([Step::Rival(Seat::Home), Step::Rival(Seat::Guest(Incarnation(1)))]);
        }
        if let Original::Runs(content) = self.original {
            steps.extend(
                self.calls_left(content)
                    .flat_map(|thread| [false, true].map(|choice| Step::CallAtHome(thread, choice))),
            );
        }
        if self.left.home_crashes > 0 {
            steps.push(Step::CrashHome);
        }
        let may_fail = self.left.failures.is_some_and(|failures| failures > 0);
        let ends = || [true, false].into_iter().filter(move |is_done| *is_done || may_fail);
        if self.hands.is_some() {
            steps.extend(ends().map(|is_done| Step::Done(Seat::Home, is_done)));
        }
        if self.recording.is_some() {
            steps.extend(ends().map(Step::Written));
        }
    }

    fn steps_at_guest(&self, incarnation: Incarnation, warden: &Warden, steps: &mut Vec<Step>) {
        let is_busy = warden.guest.keeper().state() != State::Ended;
        if !warden.lives {
            steps.push(Step::Bury(incarnation));
            if self.is_without(Weakening::NobodyEndsTheFamily) && warden.guest.keeper().runs_in().is_some() {
                steps.push(Step::Touch(incarnation));
            }
            return;
        }
        if !is_busy {
            return;
        }
        if warden.missing.is_some() && warden.guest.keeper().runs_in().is_some() {
            steps.push(Step::Touch(incarnation));
        }
        for thread in self.calls_left(warden.body) {
            let waits = warden.body.threads[usize::from(thread)].outstanding.is_some();
            let can_think = warden.missing.is_none() || self.is_without(Weakening::TakenWithHoles);
            if self.is_at_work(warden, thread) && !waits && can_think {
                steps.extend([false, true].map(|choice| Step::CallAtGuest(incarnation, thread, choice)));
            }
        }
        if self.left.guest_crashes > 0 {
            steps.push(Step::Crash(incarnation));
        }
        if self.left.suspicions > 0 {
            steps.push(Step::Bury(incarnation));
        }
        if warden.hands.is_some() {
            steps.push(Step::Done(Seat::Guest(incarnation), true));
            if self.left.failures.is_some_and(|failures| failures > 0) {
                steps.push(Step::Done(Seat::Guest(incarnation), false));
            }
        }
    }
}

impl crate::explore::Model for World {
    type Step = Step;

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.home_is_gone {
            self.steps_at_home(&mut steps);
        }
        for (incarnation, warden) in self.incarnations() {
            self.steps_at_guest(incarnation, warden, &mut steps);
        }
        steps.extend(
            self.network.iter().filter(|packet| self.is_heard(packet)).map(|packet| Step::Deliver(*packet)),
        );
        if self.left.damages > 0 {
            steps.extend(self.network.iter().filter(|packet| self.is_heard(packet)).filter_map(|packet| {
                match packet {
                    Packet::Ask(to, Ask::Accept(epoch, digest)) => Some(Step::Damage(*to, *epoch, *digest)),
                    _ => None,
                }
            }));
        }
        if self.is_without(Weakening::AnyIncarnationHears) {
            let all = self.incarnations().map(|(incarnation, _)| incarnation);
            steps
                .extend(all.flat_map(|to| self.network.iter().map(move |packet| Step::Mislead(*packet, to))));
        }
        steps
    }

    fn take(&self, step: Step) -> Result<World, String> {
        let mut next = self.clone();
        next.happen(step)?;
        next.check()
    }

    fn is_done(&self) -> bool {
        let knows_all = |content: Content| self.calls_left(content).next().is_none();
        let is_over = match (self.home.residence().seat(), self.original) {
            (Seat::Home, Original::Runs(content)) => knows_all(content),
            (Seat::Guest(incarnation), _) => self
                .incarnations()
                .any(|(other, warden)| other == incarnation && warden.lives && knows_all(warden.body)),
            _ => false,
        };
        self.home_is_gone || self.home.residence().is_lost() || self.home.residence().is_settled() && is_over
    }
}
