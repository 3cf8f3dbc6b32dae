//! This node's part in automatic load balancing.
//!
//! Once a second the balancer measures the families that run here and gossips this node's load. Twice a second it asks the
//! [policy](policy::balance::decide) where each of them should be. Home has the last word on each migration, and its mover
//! executes it like one requested by a user.
//!
//! ```text
//! measurements, gossip, records ──▶ facts ──▶ verdict ──▶ rebalance request ──▶ negotiation ──▶ mover
//! ```
//!
//! [`Balancer`] only connects parts that own their state, and performs no I/O with other nodes. Its caller must:
//!
//! 1. call [`Balancer::tick`] at [`Balancer::next_tick_due`], and pass on messages and the results of migrations;
//! 2. after each call, execute the actions from [`Balancer::take_actions`].
//!
//! Questions that change nothing go to a [`Survey`].

use std::time::Duration;

use cluster::membership::node_number;
use machine::clock::unix_ms;
use machine::config::NodeDirs;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use policy::balance::decision::MigrationDecision;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::{NodeNumber, Random, ReturnReason, Tunables, Verdict, payback};
use protocol::balance::{CapacityReply, CapacityRequest, RebalanceRequest, SlotGrant, SlotRequest};
use protocol::control::{MoveReport, Offer};
use protocol::peer::{NodeLoadSample, PeerResponse};
use tokio::sync::oneshot;
use transport::{NodeId, ProcessId};

use crate::event::{Adoption, AdoptionMessage, BalancerMessage};
use crate::options::BalancingOptions;
use adopt::{Adopter, AdoptionAction};
use evict::eviction::Evictor;
use evict::gate::AdmissionGate;
use negotiate::departures::TargetNegotiation;
use negotiate::outcome;
use polling::PollSchedule;
use state::State;
use survey::Survey;

pub(super) use context::Context;
pub(super) use negotiate::outcome::is_superseded;
pub(super) use queries::Explanation;

pub(super) mod adopt;
mod context;
mod evict;
mod measure;
mod negotiate;
mod polling;
mod queries;
mod recorder;
mod records;
mod state;
mod survey;

/// An action that the agent performs for the balancer.
#[derive(Debug)]
pub(super) enum Action {
    /// Send an encoded load gossip message to these members, as a datagram.
    SendGossip { to: Vec<NodeNumber>, bytes: Vec<u8> },
    /// Send a rebalance request to the home of a guest process. The reply arrives as
    /// [`BalancerMessage::TargetDecided`].
    RequestRebalance(Box<RebalanceRequest>),
    /// Ask a node for capacity. The reply arrives as [`BalancerMessage::CapacityReplied`].
    RequestCapacity { node: NodeId, request: Box<CapacityRequest> },
    /// Migrate a family if that is allowed, and report the result to [`Balancer::finish_negotiation`].
    StartMigration { negotiation: Box<TargetNegotiation>, decision: Box<MigrationDecision> },
    /// Bring a family home.
    Recall { process: ProcessId, reason: ReturnReason },
    /// Perform a step of adoption for this run.
    Adoption(RunMark, AdoptionAction),
    /// Add an entry about this node to the event log.
    LogEvent(String),
    /// Log that a process was not migrated.
    LogFailure { pid: u32, failure: Failure },
}

/// Connects the parts of load balancing.
#[derive(Debug)]
pub(super) struct Balancer {
    state: State,
    adopter: Adopter,
    evictor: Evictor,
    polls: PollSchedule,
    random: Random,
    /// Time of the next check for migrations or the next gossip round, whichever is earlier.
    next_wakeup: Duration,
    actions: Vec<Action>,
}

/// The schedule and the periodic work.
impl Balancer {
    pub(super) fn new(
        me: NodeId,
        link_mbit_s: Option<u32>,
        options: BalancingOptions,
        dirs: &NodeDirs,
    ) -> Balancer {
        let seed = unix_ms() ^ u64::from(node_number(me).0) << 32;
        let tunables = link_mbit_s.map_or_else(Tunables::default, Tunables::for_link);
        Balancer {
            state: State::new(me, tunables, options, dirs, seed),
            adopter: Adopter::default(),
            evictor: Evictor::default(),
            polls: PollSchedule::default(),
            random: Random::new(seed),
            next_wakeup: Duration::ZERO,
            actions: Vec::new(),
        }
    }

    pub(super) fn survey<'a>(&'a self, context: &'a Context<'a>) -> Survey<'a> {
        Survey { context, state: &self.state, adopter: &self.adopter }
    }

    pub(super) fn gate(&self) -> &AdmissionGate {
        &self.state.gate
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        self.actions.drain(..).chain(self.adopter.take_actions()).collect()
    }

    /// Returns when [`Balancer::tick`] is next due, relative to the start of the agent.
    pub(super) fn next_tick_due(&self) -> Duration {
        self.next_wakeup.min(self.polls.next_at())
    }

    pub(super) fn polls(&mut self) -> &mut PollSchedule {
        &mut self.polls
    }

    /// Replaces the machine's cores and memory in `sample` by what this node's cgroup limits and options allow.
    pub(super) fn apply_capacity_limits(&self, sample: &mut NodeLoadSample) {
        self.state.own_load.apply_capacity_limits(sample);
    }

    /// Does the periodic work that is due: measures and gossips this node's load, and decides where its families belong.
    pub(super) fn tick(&mut self, context: &Context<'_>) {
        let (now, state) = (context.now, &mut self.state);
        let is_poll_due = now >= self.polls.next_at();
        if is_poll_due {
            self.polls.on_poll(now, state.tunables.balance_interval, self.random.jitter());
            // A drained home takes no process back, so its pools leave with their memory.
            let have_groups_changed =
                state.sharers.sort_again(context, state.gate.can_rebalance(context.jobs));
            state.sharers.sum_trips(context, &state.records, &state.departures, state.cluster.distance());
            if have_groups_changed
                || state.own_load.is_measurement_due(now)
                || state.gate.is_enabled() && state.meter.has_loading_process()
                || context.programs.proc_scanner.has_new_processes()
            {
                self.measure(context);
            }
        }
        self.gossip(context, false);
        if is_poll_due {
            self.evict(context);
            self.update_warm_families(context);
            self.request_migrations(context);
            self.recall_families(context);
        }
        // A gossip round that could not be sent waits for the next poll.
        let round = self.state.cluster.next_round_at();
        self.next_wakeup = if round > now { round } else { Duration::MAX };
    }

    fn measure(&mut self, context: &Context<'_>) {
        let (now, state) = (context.now, &mut self.state);
        state.cluster.measure_distance(context);
        state.meter.measure(now, &measure::families::to_measure(context, state));
        if state.own_load.is_measurement_due(now) {
            let away = context.programs.families.away_or_moving();
            let calls_per_s: f32 = away.map(|family| family.calls_per_s).sum();
            let runnable = state.meter.runnable_threads_max(state.own_load.threads());
            let managed = runnable.max(state.slots.total_demand(context, &state.meter));
            state.own_load.measure(now, managed, f64::from(calls_per_s) * payback::FORWARDED_CALL_CPU_S);
        }
        state.records.add_new(context, &state.meter, &state.arrivals);
        state.arrivals.release_finished(context, &state.meter, &state.tunables);
        for process in state.departures.take_stalled_guests(context, &state.meter) {
            // Home accepted the request but never started the migration. Let other families go first.
            state.records.back_off(process, now + MOVE_REFUSED_BACKOFF);
        }
        let (usages, load) = (state.usages(context), state.measured_load(context));
        state.records.update(context, &state.meter, &state.sharers, usages, load);
    }

    fn gossip(&mut self, context: &Context<'_>, is_urgent: bool) {
        if let Some(own) = self.state.own_load_entry(context) {
            self.actions.extend(self.state.cluster.gossip(context, own, is_urgent));
        }
    }

    pub(super) fn handle_message(&mut self, context: &Context<'_>, message: BalancerMessage) {
        match message {
            BalancerMessage::Gossip { message } => self.state.cluster.receive(context, message),
            BalancerMessage::CapacityReplied { process, reply } => {
                self.on_capacity_reply(context, process, reply)
            }
            BalancerMessage::TargetDecided { process, to: None } => {
                self.cancel_departure(process, context.now)
            }
            BalancerMessage::TargetDecided { process, to: Some(to) } => {
                if let Some(measurement) = self.state.meter.get(&process) {
                    self.state.cluster.record_sent(to, measurement, context.now);
                }
            }
        }
    }

    /// Forgets the load of a node that is disconnected or dead, so that nothing migrates there.
    pub(super) fn forget_node(&mut self, node: NodeNumber) {
        self.state.cluster.forget(node);
    }
}

/// Departures and recalls.
impl Balancer {
    /// Requests the best migrations, up to this node's limit on concurrent outgoing ones.
    fn request_migrations(&mut self, context: &Context<'_>) {
        if !self.gate().is_enabled() || self.evictor.is_active() {
            return;
        }
        // A request that is refused immediately also frees its slot immediately, so the loop needs a bound.
        for _ in 0..MOVE_REQUESTS_PER_PASS_MAX {
            match self.survey(context).best_request() {
                Some(Ok(request)) => self.submit_request(context, request),
                Some(Err(process)) => self.state.records.back_off(process, context.now + PREMATURE_BACKOFF),
                None => return,
            }
        }
    }

    /// Sends a rebalance request to the family's home, or handles it directly if that is this node.
    fn submit_request(&mut self, context: &Context<'_>, request: RebalanceRequest) {
        let process = request.usage.process;
        self.state.departures.start(process, context.now);
        if process.home != context.me.id {
            return self.actions.push(Action::RequestRebalance(Box::new(request)));
        }
        self.state.sharers.reserve_trips(process, self.state.access_load(&process));
        self.start_negotiation(context, context.me.id, request, None);
    }

    /// Cancels a family's planned departure, and delays the next request for it.
    pub(super) fn cancel_departure(&mut self, process: ProcessId, now: Duration) {
        self.state.departures.finish(&process);
        self.state.records.back_off(process, now + MOVE_REFUSED_BACKOFF);
    }

    /// Brings home the families that cost more than they compute, and at most one whose processes should spread.
    fn recall_families(&mut self, context: &Context<'_>) {
        if !self.gate().is_enabled() {
            return;
        }
        let (mut returning_mib, mut has_split) = (self.state.costs.returning_mib(context), false);
        for family in context.programs.families.running_away() {
            let (process, state) = (family.status.process, &mut self.state);
            let loss = state.costs.observe(context, &state.records, family, &state.tunables);
            let verdict = self.survey(context).judge_away(family, loss, returning_mib);
            let Some(Verdict::Return(reason)) = verdict else { continue };
            match reason {
                ReturnReason::Costly(cost) => {
                    returning_mib += self.state.costs.on_recall(context, family, cost)
                }
                ReturnReason::Crowded { .. } if std::mem::replace(&mut has_split, true) => continue,
                ReturnReason::Crowded { .. } => self.state.records.on_split(process, context.now),
            }
            self.actions.push(Action::Recall { process, reason });
        }
        self.state.costs.settle(context, &self.state.meter);
    }

    /// Handles the completed migration of a process of this home, whether automatic or requested by a user.
    pub(super) fn on_move_completed(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        is_manual: bool,
    ) {
        outcome::update_cost_model(&mut self.state.tunables, report);
        self.state.departures.finish(&process);
        self.state.records.on_move_completed(process, report);
        let history = self.state.records.history_mut(process);
        if is_manual {
            // The history of automatic migrations no longer applies.
            *history = MigrationHistory::default();
        } else if let Ok(from) = context.peers.id_of(from) {
            history.record_migration(node_number(from), context.now);
        }
        if from == context.me.name {
            self.state.meter.remove_family(&process);
        }
        if from == context.me.name && !is_manual {
            self.polls.expect_new_workers(context.now);
            // A migration slot has become free.
            self.request_migrations(context);
        }
    }

    /// Handles a failed load-balancing migration of a process of this home.
    pub(super) fn on_move_failed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
        now: Duration,
    ) {
        self.cancel_departure(process, now);
        let State { records, tunables, .. } = &mut self.state;
        if !is_superseded(failure) && records.on_move_failed(process, failure, refused_by, now, tunables) {
            self.actions.push(Action::LogFailure { pid: process.pid, failure: failure.clone() });
        }
    }

    /// Handles the exit of a warden of this node, which usually means that its family has ended or left.
    pub(super) fn on_warden_exited(&mut self, context: &Context<'_>, process: ProcessId) {
        if process.home == context.me.id {
            // `make` and `xargs` start the next worker when one has ended.
            self.polls.expect_new_workers(context.now);
        } else if !context.is_arriving(&process) {
            self.state.arrivals.on_warden_exited(&process);
            self.state.meter.remove_family(&process);
            self.state.cluster.request_report_to(node_number(process.home));
            self.next_wakeup = self.next_wakeup.min(self.state.cluster.next_round_at());
        }
    }
}

/// The negotiation between home and the targets.
impl Balancer {
    /// Handles a rebalance request from node `from`, which must host the body, by asking the targets one after another.
    pub(super) fn start_negotiation(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        mut request: RebalanceRequest,
        reply: Option<oneshot::Sender<PeerResponse>>,
    ) {
        let (process, cause) = (request.usage.process, request.cause);
        let is_valid = request.usage.is_valid() && context.is_hosted_by(from, &process);
        if is_valid && self.survey(context).may_migrate(&process, cause) {
            self.state.records.on_request(&mut request.usage, from != context.me.id);
            self.survey(context).keep_allowed_targets(&mut request);
        } else {
            request.targets.clear();
        }
        self.ask_next_target(context, TargetNegotiation::new(request, reply, &self.state.tunables));
    }

    /// Asks the next target for capacity. If there is none, the family stays.
    fn ask_next_target(&mut self, context: &Context<'_>, mut negotiation: TargetNegotiation) {
        let process = negotiation.process();
        let Some((node, request)) = negotiation.next_request(context, &self.state.records) else {
            return self.finish_negotiation(negotiation, None, context.now);
        };
        self.state.departures.await_reply(negotiation);
        if node != context.me.id {
            return self.actions.push(Action::RequestCapacity { node, request: Box::new(request) });
        }
        let reply = self.on_capacity_request(context, node, &request);
        self.on_capacity_reply(context, process, reply);
    }

    fn on_capacity_reply(&mut self, context: &Context<'_>, process: ProcessId, reply: Option<CapacityReply>) {
        let Some(mut negotiation) = self.state.departures.take_negotiation(&process) else { return };
        let Some(reply) = reply.filter(|reply| negotiation.is_asking(NodeNumber(reply.load.node))) else {
            return self.ask_next_target(context, negotiation);
        };
        self.state.cluster.record_load(reply.load, context.now);
        if reply.result.is_err() {
            negotiation.on_refusal(&reply, self.state.cluster.distance(), &self.state.tunables);
            return self.ask_next_target(context, negotiation);
        }
        // The family may have been pinned or moved while waiting for the reply.
        match negotiation.decision(&reply).map(Box::new) {
            Some(decision) if self.survey(context).may_migrate(&process, decision.cause) => {
                self.actions.push(Action::StartMigration { negotiation: Box::new(negotiation), decision })
            }
            _ => self.finish_negotiation(negotiation, None, context.now),
        }
    }

    /// Ends the search for a target node: the family migrates to `to`, or stays if that is `None`.
    pub(super) fn finish_negotiation(
        &mut self,
        negotiation: TargetNegotiation,
        to: Option<NodeNumber>,
        now: Duration,
    ) {
        let process = negotiation.process();
        if !negotiation.reply_to_guest(to) && to.is_none() {
            self.cancel_departure(process, now);
        }
    }

    /// Records the version of a family's wardens from their offer, so that nodes of another version are not asked.
    pub(super) fn record_warden_version(&mut self, offer: &Offer) {
        self.state.records.on_offer(offer);
    }

    /// Handles a capacity request from a family's home.
    pub(super) fn on_capacity_request(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &CapacityRequest,
    ) -> Option<CapacityReply> {
        let measured = self.state.measured_load(context)?;
        let State { arrivals, cluster, tunables, .. } = &mut self.state;
        let result = arrivals.reserve(context, from, request, measured, cluster.distance(), tunables);
        Some(CapacityReply { load: self.state.own_load_entry(context)?, result })
    }

    /// Records that the memory transfer of an incoming family has started.
    pub(super) fn on_transfer_started(&mut self, process: ProcessId, now: Duration) {
        self.state.arrivals.on_transfer_started(&process, now);
    }
}

/// Adoption.
impl Balancer {
    /// Opens the families that may adopt now, and closes the others.
    pub(super) fn update_warm_families(&mut self, context: &Context<'_>) {
        self.adopter.update(context, &self.state);
    }

    pub(super) fn on_adoption_message(
        &mut self,
        context: &Context<'_>,
        mark: RunMark,
        message: AdoptionMessage,
    ) {
        match &message {
            AdoptionMessage::Adopted(Adoption { process, family, .. }) => {
                self.state.meter.remove_family(process);
                self.state.records.on_adoption(process, *family);
                self.state.costs.on_adoption(family);
            }
            AdoptionMessage::Ended(adoption, outcome) => self.state.records.on_task_ended(adoption, outcome),
            _ => {}
        }
        self.adopter.on_message(context, &self.state, mark, message);
    }

    /// Answers the slot request of the home `from`.
    pub(super) fn grant_slots(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        request: &SlotRequest,
    ) -> Option<SlotGrant> {
        let own = self.state.slots.record(context, from, request);
        self.state.slots.grant(context, &self.state, &own)
    }
}

/// Closing and emptying this node.
impl Balancer {
    /// Migrates processes away, a few at a time, while this node is drained, reclaimed or shutting down.
    fn evict(&mut self, context: &Context<'_>) {
        self.state.gate.poll_owner(context);
        if self.gate().is_shutting_down() {
            // A shutdown waits only a few seconds. A home refuses a repeated request for a family that is migrating.
            self.polls.expect_new_workers(context.now);
            self.state.departures.forget_older_than(SHUTDOWN_RETRY_INTERVAL, context.now);
            self.state.records.limit_backoffs(context.now + SHUTDOWN_RETRY_INTERVAL);
        }
        let survey = Survey { context, state: &self.state, adopter: &self.adopter };
        for request in self.evictor.step(&survey, &mut self.actions) {
            self.submit_request(context, request);
        }
    }

    /// Persists whether this node is being drained, according to the replicated state.
    pub(super) fn persist_drain(&mut self, context: &Context<'_>) {
        let is_draining = context.cluster_state.drains.get(context.me.id).is_some();
        if is_draining || context.jobs.is_cluster_state_current() {
            self.state.gate.persist_drain(is_draining);
        }
    }

    /// Handles `homing reclaim`, with which the machine's owner takes it back from guest processes.
    pub(super) fn reclaim_for_owner(&mut self, context: &Context<'_>) {
        self.state.gate.reclaim_for_owner(context.now);
        self.gossip(context, true);
        self.evict(context);
    }

    /// Closes the node until the agent exits, and starts evicting the guest processes.
    pub(super) fn close_for_shutdown(&mut self, context: &Context<'_>) {
        self.state.gate.close_for_shutdown();
        self.gossip(context, true);
        self.evict(context);
    }

    /// Blocks or unblocks new guest processes. Those already here stay.
    ///
    /// # Errors
    /// Fails if the setting cannot be saved to disk, since it would be lost on restart.
    pub(super) fn set_blocked(&mut self, context: &Context<'_>, blocked: bool) -> Result<(), Failure> {
        let summary = if blocked { "cannot block guest processes" } else { "cannot unblock guest processes" };
        self.state
            .gate
            .set_blocked(blocked)
            .map_err(|error| Failure::new(ExitCode::Failed, summary, error))?;
        self.gossip(context, true);
        Ok(())
    }
}

fn to_mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Maximum number of migrations that this node requests in one balancing pass.
const MOVE_REQUESTS_PER_PASS_MAX: usize = 64;

/// Delay before this node again requests a migration for a family whose last request was refused, so that other
/// families get their turn.
const MOVE_REFUSED_BACKOFF: Duration = Duration::from_secs(2);

/// Delay before a process is considered again whose sharers are still being inspected, or that has yet to execute its
/// program.
const PREMATURE_BACKOFF: Duration = Duration::from_millis(100);

const SHUTDOWN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
