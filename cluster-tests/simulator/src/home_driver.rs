//! The simulated driver of a home warden: it executes the actions of [`decide::Home`] over a lossy network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use handoff::decide::{self, HomeAction, HomeEvent};
use handoff::replies::ReplyCache;
use handoff::{HandoffReply, HandoffRequest, Incarnation, Location};
use machine::reason::ReasonCode;
use protocol::control::{FromWarden, MoveReport};
use transport::Epoch;

use super::agent;
use super::body::{Body, Reply};
use super::bugs::Bug;
use super::checker::JobState;
use super::context::{Effect, SimContext, Time};
use super::fail_points::{FailPoint, HandoffStep};
use super::messages::{Address, Call, SimMessage, Timer};
use super::original::OriginalProcess;
use super::requests::Requester;

/// Liveness information about a guest warden that home is connected to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) last_seen_clock: Instant,
    pub(super) last_seen_time: Time,
}

/// Records that `location` was declared dead after `silence` without a message, which may lose the family.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loss {
    pub(super) location: Location,
    pub(super) silence: Time,
}

#[derive(Debug)]
pub(super) struct Home {
    pub(super) family: usize,
    pub(super) node: usize,
    pub(super) generation: u64,
    pub(super) warden: decide::HomeMachine,
    pub(super) original: OriginalProcess,
    pub(super) loss: Option<Loss>,
    pub(super) replies: Vec<ReplyCache<Reply>>,
    pub(super) calls_in_progress: Vec<Option<Call>>,
    /// Incremented whenever the original process stops or resumes, to invalidate its pending timers.
    pub(super) run_id: u64,
    pub(super) received_body: Option<Body>,
    /// The recovery point, while the family is covered.
    pub(super) point: Option<Body>,
    /// The point from which the family continues once its epoch is recorded.
    pub(super) restored_point: Option<Body>,
    /// The epoch whose record is awaited. The write for an abandoned attempt can end later.
    awaited_record: Epoch,
    /// The epoch recorded on disk, which survives the warden.
    pub(super) persisted_epoch: Epoch,
    /// The latest process image that any location has sent.
    pub(super) image: Option<Body>,
    pub(super) peers: BTreeMap<u64, Peer>,
    /// Dismissed guest wardens whose exit is not confirmed yet, with the epoch and the time of the request.
    pub(super) dismissed: BTreeMap<u64, (Epoch, Instant)>,
    /// Guest wardens of a previous incarnation of this warden, which must treat it as dead.
    pub(super) former_peers: BTreeSet<u64>,
    /// Counter of handoff requests, used to ignore the timers of earlier ones.
    pub(super) step: u64,
    pub(super) requester: Option<Requester>,
    pub(super) is_heartbeat_running: bool,
}

impl Home {
    pub(super) fn new(family: usize, node: usize, threads: usize) -> Home {
        Home {
            family,
            node,
            generation: 0,
            warden: decide::HomeMachine::new(Epoch(0)),
            original: OriginalProcess::Running(Body::new(threads)),
            loss: None,
            replies: vec![ReplyCache::default(); threads],
            calls_in_progress: vec![None; threads],
            run_id: 0,
            received_body: None,
            point: None,
            restored_point: None,
            awaited_record: Epoch(0),
            persisted_epoch: Epoch(0),
            image: None,
            peers: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            former_peers: BTreeSet::new(),
            step: 0,
            requester: None,
            is_heartbeat_running: false,
        }
    }

    /// Returns whether the program has exited and no guest warden remains to be dismissed.
    pub(super) fn is_gone(&self) -> bool {
        self.original == OriginalProcess::Exited && self.dismissed.is_empty()
    }

    pub(super) fn on_message(&mut self, ctx: &mut SimContext, from: Address, msg: SimMessage) {
        if let Address::Guest(incarnation) = from {
            if self.former_peers.contains(&incarnation) {
                return ctx.send(from, SimMessage::NoSuchActor(Address::Home(self.family)));
            }
            // A ping from the guest does not show that it receives our messages, so it does not count as a sign of
            // life.
            if !matches!(msg, SimMessage::Ping) {
                self.mark_alive(ctx, incarnation);
            }
        }
        match msg {
            SimMessage::Kill => self.end_job(ctx, JobState::Killed),
            SimMessage::ToWarden { ticket, message } => {
                self.on_agent_request(ctx, Requester { agent: from, ticket }, &message)
            }
            SimMessage::HandoffReply(reply, image) => {
                let Address::Guest(incarnation) = from else { return };
                self.accept_point(ctx, Location::Guest(Incarnation(incarnation)), reply, image.as_ref());
                self.image = image.or(self.image.take());
                self.decide(ctx, HomeEvent::Replied(Location::Guest(Incarnation(incarnation)), reply));
            }
            SimMessage::Call(call) => {
                let Address::Guest(incarnation) = from else { return };
                self.handle_call(ctx, incarnation, call);
            }
            // A guest warden that was spawned but never used for a migration gets no reply.
            SimMessage::Ping if matches!(from, Address::Guest(guest) if self.peers.contains_key(&guest)) => {
                ctx.send(from, SimMessage::Pong);
            }
            SimMessage::NoSuchActor(Address::Guest(incarnation)) => self.on_guest_gone(ctx, incarnation),
            _ => {}
        }
    }

    pub(super) fn on_timer(&mut self, ctx: &mut SimContext, timer: Timer) {
        match timer {
            Timer::Recorded(epoch, is_written) => {
                if is_written && !ctx.has_bug(Bug::EpochIsNotRecorded) {
                    self.persisted_epoch = self.persisted_epoch.max(epoch);
                }
                if epoch == self.awaited_record {
                    self.decide(
                        ctx,
                        if is_written { HomeEvent::EpochRecorded } else { HomeEvent::EpochNotRecorded },
                    );
                }
            }
            Timer::StepTimeout(step) if step == self.step => {
                if let Some((location, request)) = self.warden.placement().pending_request() {
                    self.decide(ctx, HomeEvent::RequestFailed(location, request));
                }
            }
            Timer::Retry(step) if step == self.step => {
                if let Some((Location::Guest(Incarnation(incarnation)), request)) =
                    self.warden.placement().pending_request()
                {
                    self.send_request(ctx, incarnation, request);
                    ctx.set_timer(RETRY_INTERVAL, Timer::Retry(step));
                }
            }
            Timer::DriverDone(request) if self.warden.awaits_reply(Location::Home, request) => {
                let fails = ctx.should_fail(FailPoint::DriverFails);
                let reply = if fails {
                    Some(HandoffReply::Failed(request))
                } else {
                    self.execute_locally(ctx, request)
                };
                if let Some(reply) = reply {
                    self.decide(ctx, HomeEvent::Replied(Location::Home, reply));
                }
            }
            Timer::PointDue if self.point.is_none() => self.decide(ctx, HomeEvent::PointRequested),
            Timer::Heartbeat => self.heartbeat(ctx),
            Timer::Compute { thread, run_id } if run_id == self.run_id => self.call_natively(ctx, thread),
            Timer::CallDone { thread, seq } => self.complete_call(ctx, thread, seq),
            _ => {}
        }
    }

    fn mark_alive(&mut self, ctx: &SimContext, incarnation: u64) {
        if let Some(peer) = self.peers.get_mut(&incarnation) {
            *peer = Peer { last_seen_clock: ctx.clock(), last_seen_time: ctx.now };
        }
    }

    pub(super) fn decide(&mut self, ctx: &mut SimContext, event: HomeEvent) {
        if self.original != OriginalProcess::Exited {
            let actions = self.warden.step(event);
            self.execute_actions(ctx, actions);
        }
    }

    pub(super) fn execute_actions(&mut self, ctx: &mut SimContext, actions: Vec<HomeAction>) {
        for action in actions {
            match action {
                HomeAction::RecordEpoch(epoch) => {
                    self.awaited_record = epoch;
                    let is_slow = ctx.should_fail(FailPoint::RecordIsSlow);
                    let time = if is_slow {
                        ctx.random_duration_ms(4_000, 9_000)
                    } else {
                        ctx.random_duration_ms(1, 20)
                    };
                    let is_written = !ctx.should_fail(FailPoint::RecordFails);
                    ctx.set_timer(time, Timer::Recorded(epoch, is_written));
                }
                HomeAction::Send(location, request) => self.dispatch_request(ctx, location, request),
                HomeAction::DismissGuest(Incarnation(incarnation), epoch) => {
                    self.dismiss(ctx, incarnation, epoch);
                }
                HomeAction::Migrated => {
                    ctx.checker.moves += 1;
                    if ctx.has_bug(Bug::RepliesAreForgotten) {
                        self.replies.fill(ReplyCache::default());
                    }
                    let (at, epoch) = (self.current_node(ctx), self.warden.placement().epoch());
                    let report = MoveReport { epoch, at: agent::node_name(at), ..MoveReport::default() };
                    self.finish_request(ctx, FromWarden::Moved(report));
                }
                HomeAction::NotMigrated(reason) => {
                    let reason = format!("{reason:?}").into();
                    self.finish_request(
                        ctx,
                        FromWarden::Failed {
                            reason,
                            still_runs: true,
                            is_obstacle: false,
                            code: ReasonCode::Other,
                        },
                    );
                }
                HomeAction::FamilyLost(_) => self.on_family_lost(ctx),
                HomeAction::Recovered => self.run_from_point(ctx),
                HomeAction::PointFinished => self.step += 1,
                // The requester has already been sent the refusal.
                HomeAction::MigrationRefused(_) => {}
            }
        }
    }

    /// Returns the node of the family's current location.
    pub(super) fn current_node(&self, ctx: &SimContext) -> usize {
        match self.warden.placement().location() {
            Location::Home => self.node,
            Location::Guest(Incarnation(incarnation)) => ctx.nodes_of_guests[&incarnation],
        }
    }

    fn dispatch_request(&mut self, ctx: &mut SimContext, location: Location, request: HandoffRequest) {
        if ctx.should_fail(FailPoint::HomeDiesBefore(HandoffStep::from_request(request))) {
            return ctx.effects.push(Effect::Die);
        }
        self.step += 1;
        match location {
            // No reply is expected to a discard.
            Location::Home if matches!(request, HandoffRequest::Discard(_)) => {
                let _ = self.execute_locally(ctx, request);
            }
            Location::Home => {
                let is_quick = matches!(request, HandoffRequest::Start(_) | HandoffRequest::Resume { .. });
                let is_slow = !is_quick && ctx.should_fail(FailPoint::DriverIsSlow);
                let time = if is_slow {
                    ctx.random_duration_ms(2_000, 12_000)
                } else {
                    ctx.random_duration_ms(1, 200)
                };
                ctx.set_timer(time, Timer::DriverDone(request));
            }
            Location::Guest(Incarnation(incarnation)) => {
                self.send_request(ctx, incarnation, request);
                ctx.set_timer(RETRY_INTERVAL, Timer::Retry(self.step));
            }
        }
        if let HandoffRequest::Start(epoch) | HandoffRequest::Resume { epoch, .. } = request {
            ctx.checker.record_grant(self.family, epoch, location);
            self.apply_early_discard_bug(ctx, request);
        }
        ctx.set_timer(request_timeout(request), Timer::StepTimeout(self.step));
        if ctx.has_bug(Bug::CommitBeforeAccepted)
            && let HandoffRequest::Accept(epoch, digest) = request
        {
            self.decide(ctx, HomeEvent::Replied(location, HandoffReply::Accepted(epoch, digest)));
        }
        if ctx.should_fail(FailPoint::HomeDiesAfter(HandoffStep::from_request(request))) {
            ctx.effects.push(Effect::Die);
        }
    }

    /// Injects [`Bug::DiscardBeforeRuns`]: discards the source before the family has started on the target.
    fn apply_early_discard_bug(&mut self, ctx: &mut SimContext, request: HandoffRequest) {
        if let (true, HandoffRequest::Start(epoch)) = (ctx.has_bug(Bug::DiscardBeforeRuns), request) {
            let others: Vec<u64> = self.peers.keys().copied().collect();
            let next = self.warden.placement().location();
            for other in others.into_iter().filter(|other| Location::Guest(Incarnation(*other)) != next) {
                ctx.send(
                    Address::Guest(other),
                    SimMessage::HandoffRequest(HandoffRequest::Discard(epoch), None),
                );
            }
        }
    }

    fn send_request(&self, ctx: &mut SimContext, incarnation: u64, request: HandoffRequest) {
        let image = match request {
            HandoffRequest::Accept(..) => self.image.clone(),
            _ => None,
        };
        ctx.send(Address::Guest(incarnation), SimMessage::HandoffRequest(request, image));
    }
}

/// Returns the time that a location has to complete a request.
fn request_timeout(request: HandoffRequest) -> Duration {
    Duration::from_secs(match request {
        HandoffRequest::Prepare(_) => 5,
        HandoffRequest::Copy(_) => 10,
        _ => 2,
    })
}

/// Interval after which an unanswered request is resent.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
