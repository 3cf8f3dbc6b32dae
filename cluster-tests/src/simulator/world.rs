//! One simulation run: the nodes with their agents and wardens, and the event loop.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use super::agent::Agent;
use super::at_guest::{End, Guest};
use super::at_home::Home;
use super::network::Network;
use super::plan::{self, Fault, Size};
use super::plant::Bug;
use super::points::Points;
use super::random::{Random, mix};
use super::stage::{Due, Stage, Time, Wish};
use super::tasks::Cluster;
use super::word::{Address, Timer, Word};
use super::{Mode, Outcome, servers};

#[derive(Debug)]
pub(super) struct Node {
    pub(super) is_up: bool,
    /// Clock speed, in thousandths of real time.
    pub(super) rate: u64,
}

pub(super) struct World {
    pub(super) stage: Stage,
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
    pub(super) last_orders: Vec<Option<usize>>,
}

impl World {
    pub(super) fn new(seed: u64, mode: Mode, bug: Option<Bug>) -> World {
        let mut random = Random::new(seed);
        let nodes = usize::try_from(random.within(2, 5)).unwrap_or(2);
        let size = Size { nodes, families: usize::try_from(random.within(1, 3)).unwrap_or(1) };
        let network = Network::new(nodes, &mut random);
        let points = Points::new(&mut random);
        // In half of the runs, one node's clock drifts by up to 10 %.
        let mut rates = vec![1000; nodes];
        if random.in_thousand(500) {
            let node = usize::try_from(random.below(nodes as u64)).unwrap_or(0);
            rates[node] = random.within(900, 1101);
        }
        let faults = plan::draw(&mut random, size, mode == Mode::Liveness);
        let threads: Vec<usize> =
            (0..size.families).map(|_| usize::try_from(random.within(1, 4)).unwrap_or(1)).collect();
        let mut stage = Stage::new(random, points, network, bug);
        for (time, fault) in faults {
            stage.put(time, Due::Fault(fault));
        }
        let mut world = World {
            stage,
            nodes: rates.into_iter().map(|rate| Node { is_up: true, rate }).collect(),
            agents: (0..nodes).map(Agent::new).collect(),
            cluster: None,
            last_orders: Vec::new(),
            homes: Vec::new(),
            guests: BTreeMap::new(),
            mode,
            trace: Trace(seed),
            events: 0,
            is_over: false,
        };
        if has_cluster(seed) {
            world.found();
        } else {
            for (family, threads) in threads.into_iter().enumerate() {
                world.begin(family % nodes, threads);
            }
        }
        world
    }

    /// Starts a program on this node and returns its family number.
    pub(super) fn begin(&mut self, node: usize, threads: usize) -> usize {
        let family = self.homes.len();
        self.stage.witness.add(threads);
        self.last_orders.push(None);
        self.homes.push(Home::new(family, node, threads));
        self.enter(Address::Home(family));
        self.homes[family].let_go(&mut self.stage);
        self.grant(Address::Home(family));
        family
    }

    /// Creates the replicated job queue and schedules some job submissions.
    fn found(&mut self) {
        self.cluster = Some(Cluster::new(self.nodes.len()));
        for node in 0..self.nodes.len() {
            let first = self.stage.random.below(servers::TICK);
            self.stage.put(first, Due::Tend(node));
        }
        for fault in plan::jobs(&mut self.stage.random) {
            self.stage.put(fault.0, Due::Fault(fault.1));
        }
    }

    pub(super) fn run(mut self) -> Outcome {
        while let Some(due) = self.stage.take() {
            self.events += 1;
            match due {
                Due::Deliver { from, to, word } => self.deliver(from, to, word),
                Due::Ring { at, life, timer } if self.life(at) == Some(life) => self.ring(at, timer),
                Due::Ring { .. } => {}
                Due::Fault(fault) => self.strike(fault),
                Due::Tend(node) => self.tend(node),
            }
            if self.stage.witness.wrong.is_some() || self.is_over || self.events > EVENTS_MAX {
                break;
            }
        }
        if self.events > EVENTS_MAX {
            self.stage.witness.complain(|| "the run exceeded the event limit".to_owned());
        }
        Outcome {
            wrong: self.stage.witness.wrong.map(|wrong| format!("at {} us: {wrong}", self.stage.now)),
            events: self.events,
            hash: self.trace.0,
            calls: self.stage.witness.calls,
            moves: self.stage.witness.moves,
            tasks: self.cluster.map_or(0, |cluster| cluster.families.len() as u64),
            hits: self.stage.points.hits,
        }
    }

    pub(super) fn node_of(&self, address: Address) -> usize {
        match address {
            Address::Agent(node) | Address::Server(node) => node,
            Address::Home(family) => self.homes[family].node,
            Address::Guest(incarnation) => self.stage.nodes_of_guests[&incarnation],
        }
    }

    /// Returns the actor's current generation, or `None` if it is not running.
    pub(super) fn life(&self, address: Address) -> Option<u64> {
        if !self.nodes[self.node_of(address)].is_up {
            return None;
        }
        match address {
            Address::Agent(node) | Address::Server(node) => {
                Some(&self.agents[node]).filter(|agent| agent.is_up).map(|agent| agent.life)
            }
            Address::Home(family) => {
                Some(&self.homes[family]).filter(|home| !home.is_gone()).map(|home| home.life)
            }
            Address::Guest(incarnation) => {
                self.guests.get(&incarnation).filter(|guest| guest.end.is_none()).map(|_| 0)
            }
        }
    }

    /// Switches the context to the clock of this actor's node.
    pub(super) fn enter(&mut self, address: Address) {
        self.stage.rate = self.nodes[self.node_of(address)].rate;
    }

    fn deliver(&mut self, from: Address, to: Address, word: Word) {
        (self.stage.now, 0u8, from, to, &word).hash(&mut self.trace);
        let node = self.node_of(to);
        let to = self.misled(to);
        if self.life(to).is_none() {
            let is_question = !matches!(word, Word::Nobody(_));
            if self.nodes[node].is_up && self.agents[node].is_up && is_question {
                // The node's agent replies that the actor does not exist.
                self.transmit(node, to, from, Word::Nobody(to));
            }
            return;
        }
        self.enter(to);
        match to {
            Address::Agent(node) => self.agents[node].hear(&mut self.stage, from, word),
            Address::Server(node) => {
                if let Word::Raft(message) = word {
                    self.confer(node, &message);
                }
            }
            Address::Home(family) => self.homes[family].hear(&mut self.stage, from, word),
            Address::Guest(incarnation) => {
                if let Some(guest) = self.guests.get_mut(&incarnation) {
                    guest.hear(&mut self.stage, word);
                }
            }
        }
        self.grant(to);
        self.look_at(to);
    }

    /// Injects [`Bug::AnyIncarnationHears`]: redirects a message for a dead warden to a live one on the same node.
    fn misled(&self, to: Address) -> Address {
        let Address::Guest(incarnation) = to else { return to };
        if !self.stage.has(Bug::AnyIncarnationHears) || self.life(to).is_some() {
            return to;
        }
        let node = self.stage.nodes_of_guests[&incarnation];
        let present = self.guests.values().rev().find(|guest| guest.node == node && guest.end.is_none());
        present.map_or(to, |guest| Address::Guest(guest.incarnation))
    }

    fn ring(&mut self, at: Address, timer: Timer) {
        (self.stage.now, 1u8, at, timer).hash(&mut self.trace);
        self.enter(at);
        match at {
            Address::Agent(node) => self.agents[node].ring(&mut self.stage),
            Address::Server(_) => {}
            Address::Home(family) => self.homes[family].ring(&mut self.stage, timer),
            Address::Guest(incarnation) => {
                if let Some(guest) = self.guests.get_mut(&incarnation) {
                    guest.ring(&mut self.stage, timer);
                }
            }
        }
        self.grant(at);
        self.look_at(at);
    }

    /// Applies the effects that an actor queued during its step.
    pub(super) fn grant(&mut self, actor: Address) {
        let node = self.node_of(actor);
        let mut dies = false;
        for wish in std::mem::take(&mut self.stage.wishes) {
            match wish {
                Wish::Send(to, word) => self.transmit(node, actor, to, word),
                Wish::Ring(time, timer) => {
                    if let Some(life) = self.life(actor) {
                        self.stage.put(time, Due::Ring { at: actor, life, timer });
                    }
                }
                Wish::Spawn(incarnation, family) => self.spawn(incarnation, node, family),
                Wish::Die => dies = true,
            }
        }
        if dies {
            self.kill(actor);
        }
    }

    pub(super) fn transmit(&mut self, node: usize, from: Address, to: Address, word: Word) {
        let target = self.node_of(to);
        let Stage { network, random, now, .. } = &mut self.stage;
        let now = *now;
        for delay in network.carry(node, target, random).into_iter().flatten() {
            self.stage.put(now + delay, Due::Deliver { from, to, word: word.clone() });
        }
    }

    fn spawn(&mut self, incarnation: u64, node: usize, family: usize) {
        self.stage.nodes_of_guests.insert(incarnation, node);
        let guest = Guest::new(&mut self.stage, incarnation, node, family);
        self.guests.insert(incarnation, guest);
        for wish in std::mem::take(&mut self.stage.wishes) {
            if let Wish::Ring(time, timer) = wish {
                self.stage.put(time, Due::Ring { at: Address::Guest(incarnation), life: 0, timer });
            }
        }
    }

    pub(super) fn kill(&mut self, actor: Address) {
        self.enter(actor);
        match actor {
            Address::Agent(node) | Address::Server(node) => {
                self.agents[node].die();
                let back = self.stage.now + AGENT_PAUSE_US;
                self.stage.put(back, Due::Fault(Fault::AgentReturns(node)));
            }
            Address::Home(family) => {
                self.homes[family].die(&mut self.stage);
                self.grant(actor);
            }
            Address::Guest(incarnation) => self.end_guest(incarnation),
        }
    }

    /// Kills a guest warden; the family's init process then kills the body.
    pub(super) fn end_guest(&mut self, incarnation: u64) {
        let outlives = self.stage.has(Bug::BodyOutlivesWarden);
        if let Some(guest) = self.guests.get_mut(&incarnation) {
            if outlives && guest.is_computing() {
                self.stage
                    .witness
                    .complain(|| format!("the body of warden {incarnation} outlived it"));
            }
            guest.end.get_or_insert(End::Crashed);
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
const AGENT_PAUSE_US: Time = 2_000_000;

/// Maximum number of events in one run.
const EVENTS_MAX: u64 = 100_000;
