//! The simulated driver of a guest warden: it executes the actions of [`decide::GuestMachine`] on a simulated body.

use std::time::{Duration, Instant};

use handoff::decide::{self, GuestAction, GuestEvent};
use handoff::lease::{self, LinkHealth};
use handoff::{HandoffReply, HandoffRequest, State, StateDigest};

use super::body::{Body, Reply};
use super::bugs::Bug;
use super::context::{Effect, SimContext, Time};
use super::fail_points::{FailPoint, HandoffStep};
use super::messages::{Address, Call, SimMessage, Timer};

/// Why a guest warden exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuestExit {
    Crashed,
    Decided(decide::ExitReason),
}

#[derive(Debug)]
pub(super) struct Guest {
    pub(super) incarnation: u64,
    pub(super) node: usize,
    pub(super) family: usize,
    pub(super) warden: decide::GuestMachine,
    pub(super) body: Body,
    pub(super) exit: Option<GuestExit>,
    /// Simulation time of the last reply from home.
    pub(super) last_reply_time: Time,
    pending_request: Option<HandoffRequest>,
    image: Option<Body>,
    /// Whether the body's threads are stopped for a migration.
    pub(super) stopped: bool,
    /// Whether the body's threads are frozen because home is unreachable.
    held: bool,
    /// Incremented whenever the threads stop or resume, to invalidate their pending timers.
    run_id: u64,
    last_reply_clock: Instant,
}

impl Guest {
    pub(super) fn new(ctx: &mut SimContext, incarnation: u64, node: usize, family: usize) -> Guest {
        let now = ctx.clock();
        ctx.set_timer(lease::link_check_interval(LinkHealth::Alive, ctx.lease), Timer::LeaseCheck);
        Guest {
            incarnation,
            node,
            family,
            warden: decide::GuestMachine::default(),
            body: Body::default(),
            exit: None,
            last_reply_time: ctx.now,
            pending_request: None,
            image: None,
            stopped: false,
            held: false,
            run_id: 0,
            last_reply_clock: now,
        }
    }

    pub(super) fn is_computing(&self) -> bool {
        self.exit.is_none() && self.warden.handoff().running_epoch().is_some() && !self.stopped && !self.held
    }

    pub(super) fn on_message(&mut self, ctx: &mut SimContext, msg: SimMessage) {
        // A ping from home does not show that home receives our messages, so it does not renew the lease.
        if !matches!(msg, SimMessage::Ping) {
            (self.last_reply_time, self.last_reply_clock) = (ctx.now, ctx.clock());
            if !matches!(msg, SimMessage::HandoffRequest(..)) {
                self.step(ctx, GuestEvent::HomeResponded);
            }
        }
        match msg {
            SimMessage::HandoffRequest(request, image) => {
                self.image = image.or(self.image.take());
                let event = GuestEvent::Requested(self.apply_late_stop_bug(ctx, request));
                if !(ctx.has_bug(Bug::GoOnIsForgotten) && matches!(request, HandoffRequest::Resume { .. })) {
                    self.step(ctx, event);
                }
            }
            SimMessage::Return { thread, seq, reply } => self.apply_reply(ctx, thread, seq, reply),
            SimMessage::Fenced(epoch) => self.step(ctx, GuestEvent::EpochFenced(epoch)),
            SimMessage::Ping => ctx.send(Address::Home(self.family), SimMessage::Pong),
            SimMessage::NoSuchActor(_) => self.step(ctx, GuestEvent::HomeWardenExited),
            _ => {}
        }
    }

    pub(super) fn on_timer(&mut self, ctx: &mut SimContext, timer: Timer) {
        match timer {
            Timer::DriverDone(request) if self.pending_request == Some(request) => {
                self.complete_request(ctx, request)
            }
            Timer::LeaseCheck => self.check_lease(ctx),
            Timer::Compute { thread, run_id } if run_id == self.run_id && self.may_run(ctx, thread) => {
                let argument = ctx.random.next();
                self.body.threads[thread].outstanding = Some(argument);
                self.call(ctx, thread);
            }
            Timer::Resend { thread, seq, run_id } if run_id == self.run_id => {
                let is_waiting = self.body.threads.get(thread).is_some_and(|thread| thread.seq() == seq);
                if is_waiting && !ctx.has_bug(Bug::CallsAreSentOnce) {
                    self.call(ctx, thread);
                }
            }
            _ => {}
        }
    }

    fn apply_late_stop_bug(&self, ctx: &SimContext, request: HandoffRequest) -> HandoffRequest {
        match (request, self.warden.handoff().state()) {
            (HandoffRequest::Stop(_), State::Running(current_epoch))
                if ctx.has_bug(Bug::LateStopIsObeyed) =>
            {
                HandoffRequest::Stop(current_epoch)
            }
            _ => request,
        }
    }

    fn may_run(&self, ctx: &SimContext, thread: usize) -> bool {
        let is_last = thread + 1 == self.body.threads.len();
        let escapes =
            ctx.has_bug(Bug::SourceRunsOn) || ctx.has_bug(Bug::OneThreadRunsOn) && is_last && thread > 0;
        !self.stopped && !self.held || escapes && self.stopped
    }

    fn step(&mut self, ctx: &mut SimContext, event: GuestEvent) {
        for action in self.warden.step(event) {
            match action {
                GuestAction::Execute(request) => self.start_request(ctx, request),
                GuestAction::Reply(handoff_reply) => {
                    let image = matches!(handoff_reply, HandoffReply::Taken(..)).then(|| self.body.clone());
                    ctx.send(Address::Home(self.family), SimMessage::HandoffReply(handoff_reply, image));
                }
                GuestAction::PingHome => ctx.send(Address::Home(self.family), SimMessage::Ping),
                GuestAction::Unpause if ctx.has_bug(Bug::HoldIsForever) => {}
                GuestAction::Unpause => {
                    self.held = false;
                    if !self.stopped && self.warden.handoff().running_epoch().is_some() {
                        self.resume_threads(ctx);
                    }
                }
                // The hold happens as soon as nothing prevents it, which is checked after every step.
                GuestAction::Pause => {}
                GuestAction::Exit(decide::ExitReason::LeaseExpired) if ctx.has_bug(Bug::LeaseNeverEnds) => {}
                GuestAction::Exit(exit) => self.exit = Some(GuestExit::Decided(exit)),
            }
        }
        if self.warden.is_pause_due() {
            self.held = true;
            self.run_id += 1;
            self.warden.step(GuestEvent::Paused);
        }
        if ctx.has_bug(Bug::StartOnAccepted)
            && let State::Restored(epoch, _) = self.warden.handoff().state()
        {
            self.step(ctx, GuestEvent::Requested(HandoffRequest::Start(epoch)));
        }
    }

    fn start_request(&mut self, ctx: &mut SimContext, request: HandoffRequest) {
        if ctx.should_fail(FailPoint::GuestDiesBefore(HandoffStep::from_request(request))) {
            ctx.effects.push(Effect::Die);
        }
        match request {
            HandoffRequest::Start(_) | HandoffRequest::Resume { .. } => {
                self.pending_request = None;
                self.stopped = false;
                self.resume_threads(ctx);
                if ctx.should_fail(FailPoint::GuestDiesAfter(HandoffStep::from_request(request))) {
                    ctx.effects.push(Effect::Die);
                }
            }
            _ => {
                self.pending_request = Some(request);
                let is_slow = ctx.should_fail(FailPoint::DriverIsSlow);
                let time = if is_slow {
                    ctx.random_duration_ms(2_000, 12_000)
                } else {
                    ctx.random_duration_ms(1, 200)
                };
                ctx.set_timer(time, Timer::DriverDone(request));
            }
        }
    }

    fn complete_request(&mut self, ctx: &mut SimContext, request: HandoffRequest) {
        self.pending_request = None;
        if ctx.should_fail(FailPoint::DriverFails) {
            return self.step(ctx, GuestEvent::RequestFailed(request));
        }
        let result = match request {
            HandoffRequest::Stop(_) => {
                self.stopped = true;
                if !ctx.has_bug(Bug::SourceRunsOn) && !ctx.has_bug(Bug::OneThreadRunsOn) {
                    self.run_id += 1;
                }
                None
            }
            HandoffRequest::Take(_) => Some(self.body.digest()),
            HandoffRequest::Accept(_, expected) => Some(self.restore_body(ctx, expected)),
            _ => None,
        };
        self.step(ctx, GuestEvent::RequestCompleted(request, result));
        if ctx.should_fail(FailPoint::GuestDiesAfter(HandoffStep::from_request(request))) {
            ctx.effects.push(Effect::Die);
        }
    }

    fn restore_body(&mut self, ctx: &mut SimContext, expected: StateDigest) -> StateDigest {
        self.body = self.image.take().unwrap_or_default();
        if ctx.should_fail(FailPoint::ImageIsDamaged)
            && let Some(thread) = self.body.threads.first_mut()
        {
            thread.history ^= 1;
        }
        let digest = self.body.digest();
        for thread in &mut self.body.threads {
            if ctx.has_bug(Bug::CallsStayBehind) {
                thread.outstanding = None;
            }
            if ctx.has_bug(Bug::SeqRestarts) {
                thread.calls = 0;
            }
        }
        if ctx.has_bug(Bug::DamageIsAccepted) { expected } else { digest }
    }

    /// Resumes the body's threads and resends the system calls that they are in.
    fn resume_threads(&mut self, ctx: &mut SimContext) {
        if self.held {
            return;
        }
        self.run_id += 1;
        for thread in 0..self.body.threads.len() {
            if self.body.threads[thread].outstanding.is_some() {
                self.call(ctx, thread);
            } else {
                self.compute(ctx, thread);
            }
        }
    }

    fn compute(&mut self, ctx: &mut SimContext, thread: usize) {
        if !self.body.threads[thread].has_exited {
            let time = ctx.random_duration_ms(1, COMPUTE_MS_MAX);
            ctx.set_timer(time, Timer::Compute { thread, run_id: self.run_id });
        }
    }

    fn call(&mut self, ctx: &mut SimContext, thread: usize) {
        let Some(epoch) = self.warden.handoff().epoch() else { return };
        let caller = self.body.threads[thread];
        let Some(argument) = caller.outstanding else { return };
        let (seq, history) = (caller.seq(), caller.history);
        ctx.send(
            Address::Home(self.family),
            SimMessage::Call(Call { epoch, thread, seq, argument, history }),
        );
        ctx.set_timer(RESEND_INTERVAL, Timer::Resend { thread, seq, run_id: self.run_id });
    }

    fn apply_reply(&mut self, ctx: &mut SimContext, thread: usize, seq: u64, reply: Reply) {
        if !matches!(self.warden.handoff().state(), State::Running(_) | State::Stopped(_)) {
            return;
        }
        let thread = if ctx.has_bug(Bug::WrongThread) {
            let is_waiting = |thread: &usize| self.body.threads[*thread].outstanding.is_some();
            (0..self.body.threads.len()).find(is_waiting).unwrap_or(thread)
        } else {
            thread
        };
        let seq = if ctx.has_bug(Bug::WrongThread) { self.body.threads[thread].seq() } else { seq };
        let before = self.body.threads[thread];
        if self.body.threads[thread].apply_reply(seq, reply) {
            ctx.checker.check_reply(self.family, thread, &before, reply);
            if self.may_run(ctx, thread) {
                self.compute(ctx, thread);
            }
        }
    }

    fn check_lease(&mut self, ctx: &mut SimContext) {
        let (now, lease) = (ctx.clock(), ctx.lease);
        let effective_lease = if ctx.has_bug(Bug::LeaseIsTooLong) { lease / 2 * 3 } else { lease };
        let silence = now.duration_since(self.last_reply_clock);
        self.step(ctx, GuestEvent::HomeSilent(silence, effective_lease));
        if self.exit.is_none() {
            ctx.set_timer(
                lease::link_check_interval(LinkHealth::from_silence(silence, effective_lease), lease),
                Timer::LeaseCheck,
            );
        }
    }
}

/// Maximum time that a thread computes between two calls, in milliseconds.
pub(super) const COMPUTE_MS_MAX: u64 = 2_000;

/// Interval after which an unanswered call is resent.
const RESEND_INTERVAL: Duration = Duration::from_millis(400);
