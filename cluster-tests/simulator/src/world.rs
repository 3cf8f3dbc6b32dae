//! One simulation run: the nodes with their agents and wardens, and the event loop.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use super::agent::Agent;
use super::bugs::Bug;
use super::context::{Effect, SimContext, SimEvent, Time};
use super::fail_points::FailPoints;
use super::guest_driver::{Guest, GuestExit};
use super::home_driver::Home;
use super::messages::{Address, SimMessage, Timer};
use super::network::Network;
use super::plan::{self, Fault, Size};
use super::random::{Random, mix};
use super::tasks::Cluster;
use super::{Mode, Outcome, servers};

#[derive(Debug)]
pub(super) struct Node {
    pub(super) is_up: bool,
    /// Clock speed, in thousandths of real time.
    pub(super) clock_rate: u64,
}

pub(super) struct World {
    pub(super) ctx: SimContext,
    pub(super) nodes: Vec<Node>,
    pub(super) agents: Vec<Agent>,
    /// The replicated job queue, in runs where families are tasks.
    pub(super) cluster: Option<Cluster>,
    pub(super) homes: Vec<Home>,
    pub(super) guests: BTreeMap<u64, Guest>,
    pub(super) mode: Mode,
    pub(super) trace: Trace,
    events: u64,
    pub(super) is_over: bool,
    /// Target node of each family's final migration after healing.
    pub(super) final_move_targets: Vec<Option<usize>>,
}

impl World {
    pub(super) fn new(seed: u64, mode: Mode, bug: Option<Bug>) -> World {
        let mut random = Random::new(seed);
        let nodes = usize::try_from(random.in_range(2, 5)).unwrap_or(2);
        let size = Size { nodes, families: usize::try_from(random.in_range(1, 3)).unwrap_or(1) };
        let network = Network::new(nodes, &mut random);
        let points = FailPoints::new(&mut random);
        // In half of the runs, one node's clock drifts by up to 10 %.
        let mut rates = vec![1000; nodes];
        if random.with_permille(500) {
            let node = usize::try_from(random.below(nodes as u64)).unwrap_or(0);
            rates[node] = random.in_range(900, 1101);
        }
        let faults = plan::generate_faults(&mut random, size, mode == Mode::Liveness);
        let threads: Vec<usize> =
            (0..size.families).map(|_| usize::try_from(random.in_range(1, 4)).unwrap_or(1)).collect();
        let mut ctx = SimContext::new(random, points, network, bug);
        ctx.has_recovery = seed / 2 % 4 == 1;
        for (time, fault) in faults {
            ctx.schedule(time, SimEvent::Fault(fault));
        }
        let mut world = World {
            ctx,
            nodes: rates.into_iter().map(|clock_rate| Node { is_up: true, clock_rate }).collect(),
            agents: (0..nodes).map(Agent::new).collect(),
            cluster: None,
            final_move_targets: Vec::new(),
            homes: Vec::new(),
            guests: BTreeMap::new(),
            mode,
            trace: Trace(seed),
            events: 0,
            is_over: false,
        };
        if has_cluster(seed) {
            world.create_cluster();
        } else {
            for (family, threads) in threads.into_iter().enumerate() {
                world.start_program(family % nodes, threads);
            }
        }
        world
    }

    /// Starts a program on this node and returns its family number.
    pub(super) fn start_program(&mut self, node: usize, threads: usize) -> usize {
        let family = self.homes.len();
        self.ctx.checker.add_family(threads);
        self.final_move_targets.push(None);
        self.homes.push(Home::new(family, node, threads));
        self.use_clock_of(Address::Home(family));
        self.homes[family].resume_threads(&mut self.ctx);
        self.apply_effects(Address::Home(family));
        family
    }

    /// Creates the replicated job queue and schedules some job submissions.
    fn create_cluster(&mut self) {
        self.cluster = Some(Cluster::new(self.nodes.len()));
        for node in 0..self.nodes.len() {
            let first = self.ctx.random.below(servers::TICK);
            self.ctx.schedule(first, SimEvent::ClusterTick(node));
        }
        for fault in plan::generate_job_events(&mut self.ctx.random) {
            self.ctx.schedule(fault.0, SimEvent::Fault(fault.1));
        }
    }

    pub(super) fn run(mut self) -> Outcome {
        while let Some(event) = self.ctx.next_event() {
            self.events += 1;
            match event {
                SimEvent::Deliver { from, to, msg } => self.deliver(from, to, msg),
                SimEvent::TimerFires { at, generation, timer } if self.generation(at) == Some(generation) => {
                    self.fire_timer(at, timer)
                }
                SimEvent::TimerFires { .. } => {}
                SimEvent::Fault(fault) => self.inject_fault(fault),
                SimEvent::ClusterTick(node) => self.cluster_tick(node),
            }
            if self.ctx.checker.violation.is_some() || self.is_over || self.events > EVENTS_MAX {
                break;
            }
        }
        if self.events > EVENTS_MAX {
            self.ctx.checker.report_violation(|| "the run exceeded the event limit".to_owned());
        }
        Outcome {
            violation: self
                .ctx
                .checker
                .violation
                .map(|violation| format!("at {} us: {violation}", self.ctx.now)),
            events: self.events,
            hash: self.trace.0,
            calls: self.ctx.checker.calls,
            moves: self.ctx.checker.moves,
            recoveries: self.ctx.checker.recoveries,
            tasks: self.cluster.map_or(0, |cluster| cluster.families.len() as u64),
            hits: self.ctx.points.hits,
        }
    }

    pub(super) fn node_of(&self, address: Address) -> usize {
        match address {
            Address::Agent(node) | Address::Server(node) => node,
            Address::Home(family) => self.homes[family].node,
            Address::Guest(incarnation) => self.ctx.nodes_of_guests[&incarnation],
        }
    }

    /// Returns the actor's current generation, or `None` if it is not running.
    pub(super) fn generation(&self, address: Address) -> Option<u64> {
        if !self.nodes[self.node_of(address)].is_up {
            return None;
        }
        match address {
            Address::Agent(node) | Address::Server(node) => {
                Some(&self.agents[node]).filter(|agent| agent.is_up).map(|agent| agent.generation)
            }
            Address::Home(family) => {
                Some(&self.homes[family]).filter(|home| !home.is_gone()).map(|home| home.generation)
            }
            Address::Guest(incarnation) => {
                self.guests.get(&incarnation).filter(|guest| guest.exit.is_none()).map(|_| 0)
            }
        }
    }

    /// Switches the context to the clock of this actor's node.
    pub(super) fn use_clock_of(&mut self, address: Address) {
        self.ctx.clock_rate = self.nodes[self.node_of(address)].clock_rate;
    }

    fn deliver(&mut self, from: Address, to: Address, msg: SimMessage) {
        (self.ctx.now, 0u8, from, to, &msg).hash(&mut self.trace);
        let node = self.node_of(to);
        let to = self.apply_misdelivery_bug(to);
        if self.generation(to).is_none() {
            let expects_reply = !matches!(msg, SimMessage::NoSuchActor(_));
            if self.nodes[node].is_up && self.agents[node].is_up && expects_reply {
                // The node's agent replies that the actor does not exist.
                self.transmit(node, to, from, SimMessage::NoSuchActor(to));
            }
            return;
        }
        self.use_clock_of(to);
        match to {
            Address::Agent(node) => self.agents[node].on_message(&mut self.ctx, from, msg),
            Address::Server(node) => {
                if let SimMessage::Raft(message) = msg {
                    self.deliver_raft_message(node, &message);
                }
            }
            Address::Home(family) => self.homes[family].on_message(&mut self.ctx, from, msg),
            Address::Guest(incarnation) => {
                if let Some(guest) = self.guests.get_mut(&incarnation) {
                    guest.on_message(&mut self.ctx, msg);
                }
            }
        }
        self.apply_effects(to);
        self.check_invariants(to);
    }

    /// Injects [`Bug::AnyIncarnationReceives`]: redirects a message for a dead warden to a live one on the same node.
    fn apply_misdelivery_bug(&self, to: Address) -> Address {
        let Address::Guest(incarnation) = to else { return to };
        if !self.ctx.has_bug(Bug::AnyIncarnationReceives) || self.generation(to).is_some() {
            return to;
        }
        let node = self.ctx.nodes_of_guests[&incarnation];
        let live_guest = self.guests.values().rev().find(|guest| guest.node == node && guest.exit.is_none());
        live_guest.map_or(to, |guest| Address::Guest(guest.incarnation))
    }

    fn fire_timer(&mut self, at: Address, timer: Timer) {
        (self.ctx.now, 1u8, at, timer).hash(&mut self.trace);
        self.use_clock_of(at);
        match at {
            Address::Agent(node) => self.agents[node].on_timer(&mut self.ctx),
            Address::Server(_) => {}
            Address::Home(family) => self.homes[family].on_timer(&mut self.ctx, timer),
            Address::Guest(incarnation) => {
                if let Some(guest) = self.guests.get_mut(&incarnation) {
                    guest.on_timer(&mut self.ctx, timer);
                }
            }
        }
        self.apply_effects(at);
        self.check_invariants(at);
    }

    /// Applies the effects that an actor queued during its step.
    pub(super) fn apply_effects(&mut self, actor: Address) {
        let node = self.node_of(actor);
        let mut dies = false;
        for effect in std::mem::take(&mut self.ctx.effects) {
            match effect {
                Effect::Send(to, msg) => self.transmit(node, actor, to, msg),
                Effect::SetTimer(time, timer) => {
                    if let Some(generation) = self.generation(actor) {
                        self.ctx.schedule(time, SimEvent::TimerFires { at: actor, generation, timer });
                    }
                }
                Effect::Spawn(incarnation, family) => self.spawn(incarnation, node, family),
                Effect::Die => dies = true,
            }
        }
        if dies {
            self.kill(actor);
        }
    }

    pub(super) fn transmit(&mut self, node: usize, from: Address, to: Address, msg: SimMessage) {
        let target = self.node_of(to);
        let SimContext { network, random, now, .. } = &mut self.ctx;
        let now = *now;
        for delay in network.delivery_delays(node, target, random).into_iter().flatten() {
            self.ctx.schedule(now + delay, SimEvent::Deliver { from, to, msg: msg.clone() });
        }
    }

    fn spawn(&mut self, incarnation: u64, node: usize, family: usize) {
        self.ctx.nodes_of_guests.insert(incarnation, node);
        let guest = Guest::new(&mut self.ctx, incarnation, node, family);
        self.guests.insert(incarnation, guest);
        for effect in std::mem::take(&mut self.ctx.effects) {
            if let Effect::SetTimer(time, timer) = effect {
                self.ctx.schedule(
                    time,
                    SimEvent::TimerFires { at: Address::Guest(incarnation), generation: 0, timer },
                );
            }
        }
    }

    pub(super) fn kill(&mut self, actor: Address) {
        self.use_clock_of(actor);
        match actor {
            Address::Agent(node) | Address::Server(node) => {
                self.agents[node].die();
                let restart_time = self.ctx.now + AGENT_RESTART_DELAY_US;
                self.ctx.schedule(restart_time, SimEvent::Fault(Fault::AgentRestarts(node)));
            }
            Address::Home(family) => {
                self.homes[family].die(&mut self.ctx);
                self.apply_effects(actor);
            }
            Address::Guest(incarnation) => self.kill_guest(incarnation),
        }
    }

    /// Kills a guest warden; the family's init process then kills the body.
    pub(super) fn kill_guest(&mut self, incarnation: u64) {
        let outlives = self.ctx.has_bug(Bug::BodyOutlivesWarden);
        if let Some(guest) = self.guests.get_mut(&incarnation) {
            if outlives && guest.is_computing() {
                self.ctx.checker.report_violation(|| format!("the body of warden {incarnation} outlived it"));
            }
            guest.exit.get_or_insert(GuestExit::Crashed);
        }
    }
}

/// A running hash of all events, so that identical runs have identical hashes.
pub(super) struct Trace(u64);

impl Hasher for Trace {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.0 = mix(self.0, u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = mix(self.0, word);
    }
}

/// Returns whether this seed's run has a job queue. Such runs are expensive, so only a few do.
fn has_cluster(seed: u64) -> bool {
    seed % 64 >= 62
}

/// Delay before a killed agent is restarted.
const AGENT_RESTART_DELAY_US: Time = 2_000_000;

/// Maximum number of events in one run.
const EVENTS_MAX: u64 = 100_000;
