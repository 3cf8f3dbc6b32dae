//! The discrete-event loop of a simulated cluster.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::time::Duration;

use policy::balance::{Affinity, Cause, NodeNumber, Random, RttEstimates, Tunables};
use policy::gossip::{Gossip, GossipRound, GossipSettings, LoadEntry};

use super::machine::{Job, Machine, Stage};
use super::outcome::Outcome;
use super::policy::Policy;
use super::workload::{Scenario, WARM_UP_S, Workload};
use super::{ideal, migrate, place};

mod compute;

/// Simulates a policy on a workload and returns the outcome.
#[must_use]
pub fn simulate(scenario: &Scenario, workload: &Workload, policy: Policy) -> Outcome {
    if policy == Policy::Ideal {
        return Outcome::new(workload, &ideal::finish_times_s(workload));
    }
    simulate_with(scenario, workload, policy, policy.tunables())
}

/// Like [`simulate`], but with the given tuning parameters.
#[must_use]
pub fn simulate_with(
    scenario: &Scenario,
    workload: &Workload,
    policy: Policy,
    tunables: Tunables,
) -> Outcome {
    let mut world = World { tunables, ..World::new(scenario, workload, policy) };
    world.run();
    world.outcome()
}

/// One simulated cluster.
#[derive(Debug)]
pub struct World<'a> {
    pub(super) scenario: &'a Scenario,
    pub(super) workload: &'a Workload,
    pub(super) policy: Policy,
    pub(super) tunables: Tunables,
    pub(super) distance: RttEstimates,
    pub(super) machines: Vec<Machine>,
    pub(super) jobs: Vec<Job>,
    pub(super) random: Random,
    pub(super) now_s: f64,
    events: BinaryHeap<Reverse<ScheduledEvent>>,
    next_arrival: usize,
    unfinished: usize,
    members: Vec<NodeNumber>,
    pub(super) migrations: usize,
    pub(super) returns: usize,
    pub(super) early_moves: usize,
    pub(super) departures: Vec<Vec<(usize, f64)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    Finish { node: usize, version: u64 },
    Start { job: usize },
    Balance { node: usize },
    Gossip { node: usize },
    Freeze { job: usize },
    Resume { job: usize },
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct ScheduledEvent {
    at_s: f64,
    event: Event,
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        self.at_s.total_cmp(&other.at_s).then(self.event.cmp(&other.event))
    }
}

impl<'a> World<'a> {
    fn new(scenario: &'a Scenario, workload: &'a Workload, policy: Policy) -> World<'a> {
        let mut random = Random::new(scenario.seed ^ SEED_SALT);
        let interval = Duration::from_secs_f64(scenario.gossip_s);
        let settings = GossipSettings { interval, ..GossipSettings::default() };
        let nodes = workload.nodes.iter().enumerate();
        let machines = nodes.map(|(number, spec)| {
            let seed = random.next_bits();
            let gossip = policy.uses_gossip().then(|| Gossip::new(settings, node_number(number), 1, seed));
            Machine::new(number, *spec, gossip)
        });
        let machines: Vec<Machine> = machines.collect();
        let job = |work_s| Job {
            stage: Stage::Pending,
            node: 0,
            remaining_s: work_s,
            age_s: 0.0,
            slowdown: 1.0,
            peers: Vec::new(),
            journey: policy::balance::migration_history::MigrationHistory::default(),
            cause: Cause::Benefit,
            moved_s: None,
            finished_s: 0.0,
        };
        World {
            scenario,
            workload,
            policy,
            tunables: policy.tunables(),
            distance: RttEstimates::new(node_number(0), RTT_S),
            jobs: workload.jobs.iter().map(|spec| job(spec.work_s)).collect(),
            random,
            now_s: 0.0,
            events: BinaryHeap::new(),
            next_arrival: 0,
            unfinished: workload.jobs.len(),
            members: (0..machines.len()).map(node_number).collect(),
            machines,
            migrations: 0,
            returns: 0,
            early_moves: 0,
            departures: vec![Vec::new(); workload.jobs.len()],
        }
    }

    fn run(&mut self) {
        for node in 0..self.machines.len() {
            if self.policy.uses_gossip() {
                self.gossip(node);
            }
            if self.policy.migrates() {
                let at_s =
                    WARM_UP_S + self.random.next_fraction() * self.tunables.balance_interval.as_secs_f64();
                self.schedule(at_s, Event::Balance { node });
            }
        }
        while self.unfinished > 0 {
            let arrival_s = self.workload.jobs.get(self.next_arrival).map(|job| job.arrival_s);
            let due_s = self.events.peek().map(|Reverse(due)| due.at_s);
            match (arrival_s, due_s) {
                (Some(arrival_s), due_s) if due_s.is_none_or(|due_s| arrival_s <= due_s) => {
                    self.now_s = arrival_s;
                    self.next_arrival += 1;
                    place::place(self, self.next_arrival - 1);
                }
                _ => match self.events.pop() {
                    Some(Reverse(due)) => {
                        self.now_s = due.at_s;
                        self.handle(due.event);
                    }
                    None => unreachable!("an unfinished job always has a scheduled event"),
                },
            }
        }
    }

    fn outcome(self) -> Outcome {
        let finishes: Vec<f64> = self.jobs.iter().map(|job| job.finished_s).collect();
        let overcommit_s: f64 = self.machines.iter().map(|machine| machine.overcommit_s).sum();
        #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
        let node_time_s = self.machines.len() as f64 * self.scenario.window_s;
        Outcome {
            migrations: self.migrations,
            returns: self.returns,
            early_moves: self.early_moves,
            overcommit: overcommit_s / node_time_s,
            ..Outcome::new(self.workload, &finishes)
        }
    }

    pub(super) fn schedule(&mut self, at_s: f64, event: Event) {
        self.events.push(Reverse(ScheduledEvent { at_s, event }));
    }

    /// Returns the simulated time as the `Duration` that the policy code expects.
    pub(super) fn now(&self) -> Duration {
        Duration::from_secs_f64(self.now_s)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Finish { node, version } => {
                if self.machines[node].version == version {
                    self.finish(node);
                }
            }
            Event::Start { job } => {
                let node = self.jobs[job].node;
                let key = (self.home(job), job as u64);
                self.machines[node].reservations.release(key);
                self.add_to_node(job, node);
            }
            Event::Balance { node } => {
                migrate::balance(self, node);
                let jitter = self.random.jitter();
                self.schedule(
                    self.now_s + jitter * self.tunables.balance_interval.as_secs_f64(),
                    Event::Balance { node },
                );
            }
            Event::Gossip { node } => self.gossip(node),
            Event::Freeze { job } => self.freeze(job),
            Event::Resume { job } => self.resume_on_target(job),
        }
    }

    pub(super) fn home(&self, job: usize) -> NodeNumber {
        node_number(self.workload.jobs[job].home)
    }

    /// Returns the home and peers of a job, with the call rate as its home would measure it.
    pub(super) fn ties(&self, job: usize) -> Affinity<'_> {
        let calls_per_cpu_s = self.workload.jobs[job].calls_per_cpu_s;
        Affinity { home: self.home(job), calls_per_cpu_s, peers: &self.jobs[job].peers }
    }

    /// Starts a job on `node`: immediately at home, after `REMOTE_START_S` elsewhere.
    pub(super) fn start(&mut self, job: usize, node: usize) {
        self.jobs[job].node = node;
        self.jobs[job].stage = Stage::Starting;
        if node == self.workload.jobs[job].home {
            self.add_to_node(job, node);
        } else {
            self.schedule(self.now_s + REMOTE_START_S, Event::Start { job });
        }
    }

    pub(super) fn add_to_node(&mut self, job: usize, node: usize) {
        self.account(node);
        let machine = &mut self.machines[node];
        machine.jobs.push(job);
        machine.mem_mib += self.workload.jobs[job].mem_mib;
        self.jobs[job].node = node;
        self.jobs[job].stage = Stage::Running;
        self.update_peers(job);
        self.reschedule(node);
    }

    pub(super) fn remove_from_node(&mut self, job: usize) {
        let node = self.jobs[job].node;
        self.account(node);
        let machine = &mut self.machines[node];
        machine.jobs.retain(|one| *one != job);
        machine.mem_mib = (machine.mem_mib - self.workload.jobs[job].mem_mib).max(0.0);
        self.reschedule(node);
    }

    fn gossip(&mut self, node: usize) {
        let now = self.now();
        let machine = &mut self.machines[node];
        let own_load = LoadEntry::from_load(&machine.reservations.add_to_load(&machine.measured_load(), now));
        let Some(gossip) = &mut machine.gossip else { return };
        let round = gossip.tick(now, own_load, &self.members);
        let next_s = gossip.next_round_at().map_or(self.now_s + 1.0, |next| next.as_secs_f64());
        self.schedule(next_s.max(self.now_s), Event::Gossip { node });
        if let Some(GossipRound { recipients: to, message }) = round {
            for peer in to {
                if let Some(peer) = &mut self.machines[peer.0 as usize].gossip {
                    peer.receive(now, &message);
                }
            }
        }
    }
}

/// Converts a node's index to its node number.
pub(super) fn node_number(index: usize) -> NodeNumber {
    NodeNumber(u32::try_from(index).expect("the node index must fit a u32"))
}

/// Round-trip time between any two nodes, in seconds.
pub(super) const RTT_S: f64 = 100e-6;

/// Time to start a job on another node, in seconds.
const REMOTE_START_S: f64 = 0.02;

/// Remaining work below this many seconds is treated as a rounding error.
const WORK_EPSILON_S: f64 = 1e-9;

/// XORed into the seed so that the simulation's random numbers differ from the workload generator's.
const SEED_SALT: u64 = 0x5eed_0fc4_a4ce_0001;
