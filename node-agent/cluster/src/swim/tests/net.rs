//! A single-threaded simulated network in virtual time that delays and drops datagrams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};
use std::time::Duration;

use policy::balance::{NodeNumber, Random};
use policy::gossip::MESSAGE_BYTES_MAX;

use crate::swim::{Action, Datagram, Event, Liveness, MemberId, Swim};

/// A simulated cluster. Each node's number is its index in `nodes`.
pub(super) struct Net {
    pub(super) nodes: Vec<Option<Swim>>,
    pub(super) members: Vec<NodeNumber>,
    pub(super) now: Duration,
    /// Fraction of datagrams that are dropped.
    pub(super) loss_rate: f64,
    /// Pairs of nodes that cannot exchange datagrams, with the lower number first.
    pub(super) blocked_links: HashSet<(usize, usize)>,
    /// Total bytes sent.
    pub(super) bytes_sent: usize,
    /// Reported deaths: the dead node, the reporting node and the time.
    pub(super) deaths: Vec<(usize, usize, Duration)>,
    random: Random,
    queue: BinaryHeap<Reverse<(Duration, u64)>>,
    scheduled: BTreeMap<u64, ScheduledEvent>,
}

enum ScheduledEvent {
    Tick(usize),
    Arrival { to: usize, bytes: Vec<u8> },
}

impl Net {
    pub(super) fn new(nodes: usize, loss_rate: f64, seed: u64) -> Net {
        let mut net = Net {
            nodes: (0..nodes).map(|_| None).collect(),
            members: (0..).take(nodes).map(NodeNumber).collect(),
            now: Duration::ZERO,
            loss_rate,
            blocked_links: HashSet::new(),
            bytes_sent: 0,
            deaths: Vec::new(),
            random: Random::new(seed),
            queue: BinaryHeap::new(),
            scheduled: BTreeMap::new(),
        };
        (0..nodes).for_each(|node| net.start(node, 1000));
        net
    }

    /// Starts a node's agent, replacing any agent that is running there.
    pub(super) fn start(&mut self, node: usize, incarnation: u32) {
        let me = MemberId { node: self.members[node], incarnation };
        let mut swim = Swim::new(me, self.now, self.random.next_bits());
        swim.step(Event::MemberList(&self.members));
        self.nodes[node] = Some(swim);
        self.schedule_tick(node);
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse((time, number))) = self.queue.peek().copied().filter(|next| next.0.0 <= end) {
            self.queue.pop();
            self.now = time;
            match self.scheduled.remove(&number).unwrap() {
                // Skip a stale tick: the node may have been ticked earlier, or restarted.
                ScheduledEvent::Tick(node)
                    if self.nodes[node].as_ref().is_none_or(|swim| swim.next_tick_at() > time) => {}
                ScheduledEvent::Tick(node) => self.step(node, Event::Tick { now: time }),
                ScheduledEvent::Arrival { to, bytes } => {
                    let datagram = Datagram::decode(&bytes).unwrap();
                    self.step(to, Event::Received { now: time, datagram });
                }
            }
        }
        self.now = end;
    }

    /// Runs until `condition` holds, and returns the elapsed virtual time.
    pub(super) fn run_until(&mut self, condition: impl Fn(&Net) -> bool) -> Duration {
        let begin = self.now;
        while !condition(self) {
            self.run(Duration::from_millis(20));
            assert!(
                self.now - begin < Duration::from_secs(120),
                "condition not met within 120 s of virtual time"
            );
        }
        self.now - begin
    }

    pub(super) fn liveness(&self, observer: usize, subject: usize) -> Option<Liveness> {
        self.nodes[observer].as_ref()?.liveness(self.members[subject])
    }

    /// Returns all running nodes other than `except`.
    pub(super) fn others(&self, except: usize) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |observer| *observer != except && self.nodes[*observer].is_some())
    }

    /// Returns whether all other running nodes report the given liveness for node `subject`.
    pub(super) fn all_report(&self, subject: usize, liveness: Liveness) -> bool {
        self.others(subject).all(|observer| self.liveness(observer, subject) == Some(liveness))
    }

    fn schedule(&mut self, time: Duration, scheduled: ScheduledEvent) {
        let number = self.scheduled.last_key_value().map_or(0, |(number, _)| number + 1);
        self.queue.push(Reverse((time, number)));
        self.scheduled.insert(number, scheduled);
    }

    fn schedule_tick(&mut self, node: usize) {
        if let Some(swim) = &self.nodes[node] {
            self.schedule(swim.next_tick_at(), ScheduledEvent::Tick(node));
        }
    }

    fn step(&mut self, node: usize, event: Event<'_>) {
        let Some(swim) = &mut self.nodes[node] else { return };
        let (ticked, before) = (matches!(event, Event::Tick { .. }), swim.next_tick_at());
        let actions = swim.step(event);
        if ticked || swim.next_tick_at() < before {
            self.schedule_tick(node);
        }
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.send(node, to.0 as usize, bytes),
                Action::Died(dead) => self.deaths.push((dead.0 as usize, node, self.now)),
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        assert!(bytes.len() <= MESSAGE_BYTES_MAX);
        self.bytes_sent += bytes.len();
        if self.random.next_fraction() >= self.loss_rate
            && !self.blocked_links.contains(&(from.min(to), from.max(to)))
        {
            let latency = Duration::from_micros(100 + self.random.below(2000) as u64);
            self.schedule(self.now + latency, ScheduledEvent::Arrival { to, bytes });
        }
    }
}
