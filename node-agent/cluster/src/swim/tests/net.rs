//! A single-threaded simulated network in virtual time that delays and drops datagrams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashSet};
use std::time::Duration;

use policy::balance::{NodeNumber, Random};
use policy::gossip::MESSAGE_BYTES;

use crate::swim::{Action, Datagram, Event, Start, Swim, Verdict};

/// A simulated cluster. Each node's number is its index in `nodes`.
pub(super) struct Net {
    pub(super) nodes: Vec<Option<Swim>>,
    pub(super) members: Vec<NodeNumber>,
    pub(super) now: Duration,
    /// Fraction of datagrams that are dropped.
    pub(super) lost: f64,
    /// Pairs of nodes that cannot exchange datagrams, with the lower number first.
    pub(super) cut: HashSet<(usize, usize)>,
    /// Total bytes sent.
    pub(super) bytes: usize,
    /// Reported deaths: the dead node, the reporting node and the time.
    pub(super) deaths: Vec<(usize, usize, Duration)>,
    random: Random,
    queue: BinaryHeap<Reverse<(Duration, u64)>>,
    due: BTreeMap<u64, Due>,
}

enum Due {
    Tick(usize),
    Arrival { to: usize, bytes: Vec<u8> },
}

impl Net {
    pub(super) fn new(nodes: usize, lost: f64, seed: u64) -> Net {
        let mut net = Net {
            nodes: (0..nodes).map(|_| None).collect(),
            members: (0..).take(nodes).map(NodeNumber).collect(),
            now: Duration::ZERO,
            lost,
            cut: HashSet::new(),
            bytes: 0,
            deaths: Vec::new(),
            random: Random::new(seed),
            queue: BinaryHeap::new(),
            due: BTreeMap::new(),
        };
        (0..nodes).for_each(|node| net.start(node, 1000));
        net
    }

    /// Starts a node's agent, replacing any agent that is running there.
    pub(super) fn start(&mut self, node: usize, incarnation: u32) {
        let me = Start { node: self.members[node], incarnation };
        let mut swim = Swim::new(me, self.now, self.random.bits());
        swim.step(Event::Members(&self.members));
        self.nodes[node] = Some(swim);
        self.plan(node);
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse((time, number))) = self.queue.peek().copied().filter(|next| next.0.0 <= end) {
            self.queue.pop();
            self.now = time;
            match self.due.remove(&number).unwrap() {
                // Skip a stale tick: the node may have been ticked earlier, or restarted.
                Due::Tick(node) if self.nodes[node].as_ref().is_none_or(|swim| swim.next_due() > time) => {}
                Due::Tick(node) => self.step(node, Event::Tick { now: time }),
                Due::Arrival { to, bytes } => {
                    let datagram = Datagram::decode(&bytes).unwrap();
                    self.step(to, Event::Received { now: time, datagram });
                }
            }
        }
        self.now = end;
    }

    /// Runs until `condition` holds, and returns the elapsed virtual time.
    pub(super) fn run_until(&mut self, is_so: impl Fn(&Net) -> bool) -> Duration {
        let begin = self.now;
        while !is_so(self) {
            self.run(Duration::from_millis(20));
            assert!(self.now - begin < Duration::from_secs(120), "condition not met within 120 s of virtual time");
        }
        self.now - begin
    }

    pub(super) fn verdict(&self, by: usize, of: usize) -> Option<Verdict> {
        self.nodes[by].as_ref()?.verdict(self.members[of])
    }

    /// Returns all running nodes other than `except`.
    pub(super) fn others(&self, than: usize) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |by| *by != than && self.nodes[*by].is_some())
    }

    /// Returns whether all other running nodes report the given liveness for node `subject`.
    pub(super) fn all_say(&self, of: usize, verdict: Verdict) -> bool {
        self.others(of).all(|by| self.verdict(by, of) == Some(verdict))
    }

    fn at(&mut self, time: Duration, due: Due) {
        let number = self.due.last_key_value().map_or(0, |(number, _)| number + 1);
        self.queue.push(Reverse((time, number)));
        self.due.insert(number, due);
    }

    fn plan(&mut self, node: usize) {
        if let Some(swim) = &self.nodes[node] {
            self.at(swim.next_due(), Due::Tick(node));
        }
    }

    fn step(&mut self, node: usize, event: Event<'_>) {
        let Some(swim) = &mut self.nodes[node] else { return };
        let (ticked, before) = (matches!(event, Event::Tick { .. }), swim.next_due());
        let actions = swim.step(event);
        if ticked || swim.next_due() < before {
            self.plan(node);
        }
        for action in actions {
            match action {
                Action::Send { to, bytes } => self.send(node, to.0 as usize, bytes),
                Action::Died(dead) => self.deaths.push((dead.0 as usize, node, self.now)),
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        assert!(bytes.len() <= MESSAGE_BYTES);
        self.bytes += bytes.len();
        if self.random.unit() >= self.lost && !self.cut.contains(&(from.min(to), from.max(to))) {
            let travel = Duration::from_micros(100 + self.random.below(2000) as u64);
            self.at(self.now + travel, Due::Arrival { to, bytes });
        }
    }
}
