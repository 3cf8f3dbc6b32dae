//! The model's global state: one program, its home, and the guest wardens that home has started, all using homing's
//! real state machines.
//!
//! The network is a set that only grows: each packet in it is delivered any number of times, in any order, or never.
//! This models loss, duplication, reordering, delay and partitions of any length. Driver operations complete
//! immediately unless the budget makes them take time; the program's call may return at any time.
//!
//! In post-copy, a family that leaves home runs before its memory has arrived. Each thread's current call is held in
//! registers; anything else needs the memory, which is fetched on demand in one piece.

use handoff::decide;
use handoff::replies::ReplyCache;
use handoff::{HandoffReply, HandoffRequest, Incarnation, Location, State, StateDigest};
use transport::Epoch;

use crate::body::{BodyState, History, THREADS_MAX, Thread};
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
    pub(crate) false_suspicions: u8,
    /// Number of images that may be corrupted in transit.
    pub(crate) corruptions: u8,
    /// If set, driver operations and disk writes take time, and this many of them may fail.
    pub(crate) failures: Option<u8>,
    /// Whether a family that leaves home runs before its memory has arrived.
    pub(crate) is_postcopy: bool,
    /// Whether home keeps a recovery point of a family that leaves.
    pub(crate) has_recovery: bool,
    /// Number of later recovery points that home may try to take.
    pub(crate) points: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Packet {
    Request(Incarnation, HandoffRequest),
    Reply(Incarnation, HandoffReply),
    /// A thread's system call. Unlike a real call, it carries the whole thread state, for the invariant check.
    Call(Incarnation, Epoch, u8, Thread),
    Return(Incarnation, u8, u8, bool),
    Fenced(Incarnation, Epoch),
    /// A body requests its memory from home.
    Fetch(Incarnation),
    Memory(Incarnation, BodyState),
    /// The guest has received all of the memory.
    MemoryComplete(Incarnation),
}

/// State of the original process, which keeps the program's PID at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OriginalProcess {
    Running(BodyState),
    Frozen(BodyState),
    Deputy,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Warden {
    pub(crate) guest: decide::GuestMachine,
    pub(crate) body: BodyState,
    pub(crate) is_alive: bool,
    /// The request that the warden's driver is executing, if operations take time.
    pub(crate) pending_request: Option<HandoffRequest>,
    /// In post-copy: the body's state when it left home, until that memory has arrived.
    pub(crate) missing_memory: Option<BodyState>,
    /// Whether this warden receives the family from home by post-copy.
    pub(crate) uses_postcopy: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct World {
    pub(crate) home: decide::HomeMachine,
    pub(crate) replies: [ReplyCache<bool>; THREADS_MAX],
    /// The calls executed for each thread, natively or on behalf of a body.
    pub(crate) log: [History; THREADS_MAX],
    /// The epoch recorded on home's disk.
    pub(crate) recorded: Epoch,
    /// The epoch that is being written to disk.
    pub(crate) recording: Option<Epoch>,
    pub(crate) original: OriginalProcess,
    /// The request that home's driver is executing, if operations take time.
    pub(crate) pending_request: Option<HandoffRequest>,
    /// A body that has come home but does not run yet.
    pub(crate) arrived: Option<BodyState>,
    /// In post-copy: the memory that home retains, and the guest that it is for.
    pub(crate) retained_memory: Option<(Incarnation, BodyState)>,
    /// The family as it left home or was at a later point, for as long as it has had no effect since.
    pub(crate) recovery_point: Option<BodyState>,
    /// The guest wardens; the n-th one is incarnation n.
    pub(crate) wardens: Vec<Warden>,
    pub(crate) network: Vec<Packet>,
    /// Whether the home warden died while the family was away, which ends the job.
    pub(crate) home_is_dead: bool,
    /// Whether no fault has occurred that could justify losing the family.
    pub(crate) is_fault_free: bool,
    pub(crate) remaining: Budget,
    pub(crate) weakening: Option<Weakening>,
}

/// A transition of the model.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Migrate(Location),
    /// A competing migration command arrives during a migration.
    CompetingMigrate(Location),
    Timeout,
    Deliver(Packet),
    /// Delivers a corrupted image, in which the body's last change is lost.
    DeliverCorrupted(Incarnation, Epoch, StateDigest),
    /// Delivers a packet to the wrong warden; enabled only by the matching weakening.
    Misdeliver(Packet, Incarnation),
    /// A thread at home makes its next call with this argument.
    CallAtHome(u8, bool),
    CallAtGuest(Incarnation, u8, bool),
    /// A body accesses memory that has not arrived.
    TouchMemory(Incarnation),
    Crash(Incarnation),
    CrashHome,
    TakePoint,
    /// Home restores a lost family from its recovery point.
    Recover,
    /// Home is notified that a warden is dead, rightly or wrongly.
    DeclareDead(Incarnation),
    /// A driver finishes its request, successfully or not.
    FinishRequest(Location, bool),
    /// The write of the epoch record finishes, successfully or not.
    FinishRecordWrite(bool),
}

impl World {
    pub(crate) fn new(budget: Budget, weakening: Option<Weakening>) -> World {
        World {
            home: decide::HomeMachine::new(Epoch(0)),
            replies: Default::default(),
            log: Default::default(),
            recorded: Epoch(0),
            recording: None,
            original: OriginalProcess::Running(BodyState::default()),
            pending_request: None,
            arrived: None,
            retained_memory: None,
            recovery_point: None,
            wardens: Vec::new(),
            network: Vec::new(),
            home_is_dead: false,
            is_fault_free: true,
            remaining: budget,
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
        0..self.remaining.threads
    }

    fn has_weakening(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    fn is_thread_running(&self, warden: &Warden, thread: u8) -> bool {
        let is_frozen = matches!(warden.guest.handoff().state(), State::Stopped(_) | State::Captured(..));
        let keeps_running = match self.weakening {
            Some(Weakening::SourceKeepsRunning) => true,
            Some(Weakening::OneThreadKeepsRunning) => thread > 0,
            _ => false,
        };
        warden.guest.handoff().running_epoch().is_some() || is_frozen && keeps_running
    }

    /// Returns whether a packet can be delivered: a warden that has terminated receives nothing.
    fn is_deliverable(&self, packet: &Packet) -> bool {
        match packet {
            Packet::Request(to, _)
            | Packet::Return(to, ..)
            | Packet::Fenced(to, _)
            | Packet::Memory(to, _) => {
                let mut wardens = self.incarnations();
                wardens.any(|(incarnation, warden)| {
                    incarnation == *to
                        && warden.is_alive
                        && (warden.guest.handoff().state() != State::Discarded
                            || self.delivers_ignored_messages())
                        && !self.waits_for_memory(warden, packet)
                })
            }
            Packet::Reply(..) | Packet::Call(..) | Packet::Fetch(_) | Packet::MemoryComplete(_) => {
                !self.home_is_dead && (!self.home.placement().is_lost() || self.delivers_ignored_messages())
            }
        }
    }

    /// Returns whether to deliver also messages that the receiver should ignore, to check that it does.
    fn delivers_ignored_messages(&self) -> bool {
        self.remaining.failures.is_some()
    }

    /// Returns whether a capture request must wait, because only a body with all its memory may migrate again.
    fn waits_for_memory(&self, warden: &Warden, packet: &Packet) -> bool {
        matches!(packet, Packet::Request(_, HandoffRequest::Take(_)))
            && warden.missing_memory.is_some()
            && !self.has_weakening(Weakening::CapturedWithMissingPages)
    }

    /// Returns the threads that still have calls to make.
    fn threads_with_calls_left(&self, content: BodyState) -> impl Iterator<Item = u8> {
        let calls = self.remaining.calls;
        self.threads().filter(move |thread| content.threads[usize::from(*thread)].history.calls < calls)
    }

    fn steps_at_home(&self, steps: &mut Vec<Step>) {
        if self.home.placement().is_settled()
            && self.home.placement().issued_epoch_max().0 < self.remaining.epochs
        {
            let next = Incarnation(self.wardens.len() as u64 + 1);
            steps.extend([Step::Migrate(Location::Guest(next)), Step::Migrate(Location::Home)]);
        }
        if self.home.placement().pending_request().is_some() {
            steps.push(Step::Timeout);
        }
        if !self.home.placement().is_settled() && self.delivers_ignored_messages() {
            steps.extend([
                Step::CompetingMigrate(Location::Home),
                Step::CompetingMigrate(Location::Guest(Incarnation(1))),
            ]);
        }
        if let OriginalProcess::Running(content) = self.original {
            steps.extend(
                self.threads_with_calls_left(content)
                    .flat_map(|thread| [false, true].map(|choice| Step::CallAtHome(thread, choice))),
            );
        }
        if self.remaining.points > 0
            && self.original == OriginalProcess::Deputy
            && self.home.placement().is_settled()
        {
            steps.push(Step::TakePoint);
        }
        if self.home.placement().is_lost() && self.recovery_point.is_some() {
            steps.push(Step::Recover);
        }
        if self.remaining.home_crashes > 0 {
            steps.push(Step::CrashHome);
        }
        let may_fail = self.remaining.failures.is_some_and(|failures| failures > 0);
        let outcomes = || [true, false].into_iter().filter(move |succeeded| *succeeded || may_fail);
        if self.pending_request.is_some() {
            steps.extend(outcomes().map(|succeeded| Step::FinishRequest(Location::Home, succeeded)));
        }
        if self.recording.is_some() {
            steps.extend(outcomes().map(Step::FinishRecordWrite));
        }
    }

    fn steps_at_guest(&self, incarnation: Incarnation, warden: &Warden, steps: &mut Vec<Step>) {
        let is_active = warden.guest.handoff().state() != State::Discarded;
        if !warden.is_alive {
            steps.push(Step::DeclareDead(incarnation));
            if self.has_weakening(Weakening::BodyOutlivesWarden)
                && warden.guest.handoff().running_epoch().is_some()
            {
                steps.push(Step::TouchMemory(incarnation));
            }
            return;
        }
        if !is_active {
            return;
        }
        if warden.missing_memory.is_some() && warden.guest.handoff().running_epoch().is_some() {
            steps.push(Step::TouchMemory(incarnation));
        }
        for thread in self.threads_with_calls_left(warden.body) {
            let is_waiting = warden.body.threads[usize::from(thread)].outstanding.is_some();
            let has_memory =
                warden.missing_memory.is_none() || self.has_weakening(Weakening::CapturedWithMissingPages);
            if self.is_thread_running(warden, thread) && !is_waiting && has_memory {
                steps.extend([false, true].map(|choice| Step::CallAtGuest(incarnation, thread, choice)));
            }
        }
        if self.remaining.guest_crashes > 0 {
            steps.push(Step::Crash(incarnation));
        }
        if self.remaining.false_suspicions > 0 {
            steps.push(Step::DeclareDead(incarnation));
        }
        if warden.pending_request.is_some() {
            steps.push(Step::FinishRequest(Location::Guest(incarnation), true));
            if self.remaining.failures.is_some_and(|failures| failures > 0) {
                steps.push(Step::FinishRequest(Location::Guest(incarnation), false));
            }
        }
    }
}

impl crate::explore::Model for World {
    type Step = Step;

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if !self.home_is_dead {
            self.steps_at_home(&mut steps);
        }
        for (incarnation, warden) in self.incarnations() {
            self.steps_at_guest(incarnation, warden, &mut steps);
        }
        steps.extend(
            self.network
                .iter()
                .filter(|packet| self.is_deliverable(packet))
                .map(|packet| Step::Deliver(*packet)),
        );
        if self.remaining.corruptions > 0 {
            steps.extend(self.network.iter().filter(|packet| self.is_deliverable(packet)).filter_map(
                |packet| match packet {
                    Packet::Request(to, HandoffRequest::Accept(epoch, digest)) => {
                        Some(Step::DeliverCorrupted(*to, *epoch, *digest))
                    }
                    _ => None,
                },
            ));
        }
        if self.has_weakening(Weakening::IncarnationIsIgnored) {
            let all = self.incarnations().map(|(incarnation, _)| incarnation);
            steps.extend(
                all.flat_map(|to| self.network.iter().map(move |packet| Step::Misdeliver(*packet, to))),
            );
        }
        steps
    }

    fn apply(&self, step: Step) -> Result<World, String> {
        let mut next = self.clone();
        next.apply_step(step)?;
        next.check_invariants()
    }

    fn is_final(&self) -> bool {
        let has_made_all_calls = |content: BodyState| self.threads_with_calls_left(content).next().is_none();
        let is_finished = match (self.home.placement().location(), self.original) {
            (Location::Home, OriginalProcess::Running(content)) => has_made_all_calls(content),
            (Location::Guest(incarnation), _) => self.incarnations().any(|(other, warden)| {
                other == incarnation && warden.is_alive && has_made_all_calls(warden.body)
            }),
            _ => false,
        };
        self.home_is_dead
            || self.home.placement().is_lost() && self.recovery_point.is_none()
            || self.home.placement().is_settled() && is_finished
    }
}
