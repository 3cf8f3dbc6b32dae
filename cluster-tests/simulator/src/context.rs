//! State that all actors share: time, randomness, the network and the invariant checker. An actor queues its effects
//! here, and the world applies them after the actor's step.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use super::bugs::Bug;
use super::checker::InvariantChecker;
use super::fail_points::{FailPoint, FailPoints};
use super::messages::{Address, SimMessage, Timer};
use super::network::Network;
use super::plan::Fault;
use super::random::Random;

/// Simulation time, in microseconds since the start of the run.
pub(super) type Time = u64;

#[derive(Clone, Debug)]
pub(super) enum SimEvent {
    Deliver {
        from: Address,
        to: Address,
        msg: SimMessage,
    },
    /// A timer, which is valid only for this generation of its actor.
    TimerFires {
        at: Address,
        generation: u64,
        timer: Timer,
    },
    Fault(Fault),
    /// A periodic tick on a node that is part of a cluster.
    ClusterTick(usize),
}

/// A side effect that an actor requests during its step.
#[derive(Debug)]
pub(super) enum Effect {
    Send(Address, SimMessage),
    SetTimer(Time, Timer),
    /// Spawn a guest warden with this incarnation for this family.
    Spawn(u64, usize),
    /// The actor dies at this point.
    Die,
}

#[derive(Debug)]
pub(super) struct SimContext {
    pub(super) now: Time,
    pub(super) random: Random,
    pub(super) points: FailPoints,
    pub(super) bug: Option<Bug>,
    pub(super) network: Network,
    pub(super) checker: InvariantChecker,
    pub(super) lease: Duration,
    pub(super) has_recovery: bool,
    pub(super) effects: Vec<Effect>,
    /// Clock speed of the current actor's node, in thousandths of real time.
    pub(super) clock_rate: u64,
    pub(super) incarnations: u64,
    pub(super) nodes_of_guests: std::collections::BTreeMap<u64, usize>,
    base: Instant,
    queue: BinaryHeap<Reverse<(Time, u64)>>,
    /// Scheduled events; `queue` refers to them by slot.
    entries: Vec<Option<SimEvent>>,
    free_slots: Vec<usize>,
    sequence: u64,
}

impl SimContext {
    pub(super) fn new(random: Random, points: FailPoints, network: Network, bug: Option<Bug>) -> SimContext {
        SimContext {
            now: 0,
            random,
            points,
            bug,
            network,
            checker: InvariantChecker::default(),
            lease: LEASE,
            has_recovery: false,
            effects: Vec::new(),
            clock_rate: 1000,
            incarnations: 0,
            nodes_of_guests: std::collections::BTreeMap::new(),
            base: Instant::now(),
            queue: BinaryHeap::new(),
            entries: Vec::new(),
            free_slots: Vec::new(),
            sequence: 0,
        }
    }

    pub(super) fn send(&mut self, to: Address, msg: SimMessage) {
        self.effects.push(Effect::Send(to, msg));
    }

    /// Sets a timer that fires after `delay` on the actor's own clock.
    pub(super) fn set_timer(&mut self, delay: Duration, timer: Timer) {
        let delay_us = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX / 2000);
        self.effects.push(Effect::SetTimer(self.now + delay_us * 1000 / self.clock_rate, timer));
    }

    /// Returns the time on the actor's own clock.
    pub(super) fn clock(&self) -> Instant {
        self.base + Duration::from_micros(self.now * self.clock_rate / 1000)
    }

    pub(super) fn should_fail(&mut self, point: FailPoint) -> bool {
        self.points.hit(point, &mut self.random)
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Returns a random duration between `start` and `end` milliseconds.
    pub(super) fn random_duration_ms(&mut self, start: u64, end: u64) -> Duration {
        Duration::from_micros(self.random.in_range(start * 1000, end * 1000))
    }

    /// Schedules an event. Events with the same time keep their insertion order.
    pub(super) fn schedule(&mut self, time: Time, event: SimEvent) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });
        self.entries[slot] = Some(event);
        self.sequence += 1;
        self.queue.push(Reverse((time, self.sequence << SLOT_BITS | slot as u64)));
    }

    pub(super) fn next_event(&mut self) -> Option<SimEvent> {
        let Reverse((time, number)) = self.queue.pop()?;
        let slot = usize::try_from(number & ((1 << SLOT_BITS) - 1)).ok()?;
        self.now = time;
        self.free_slots.push(slot);
        self.entries[slot].take()
    }
}

/// Bits of a queue key that hold the slot, which limits the number of pending events to 2 to this power.
const SLOT_BITS: u32 = 20;

/// Lease duration, the same as in the tests of the real wardens.
pub(super) const LEASE: Duration = Duration::from_secs(5);
