//! Failure detection, at a small cost per node that is independent of the cluster size. This is a state machine around
//! `foca`, which implements SWIM (Das, Gupta and Motivala, 2002). The caller supplies time, datagrams and the random
//! seed.
//!
//! ```text
//! ping ──▶ ack: alive
//! no ack in 200 ms ──▶ three other nodes ping it ──▶ ack: alive, though unreachable from this node
//! no ack in 1 s ──▶ suspect ──▶ it refutes the suspicion: alive
//! no refutation in 4 to 20 s ──▶ dead
//! ```
//!
//! Once a second each node pings another one, in shuffled round-robin order. The results are piggybacked on later
//! datagrams. A live node that was declared dead is notified by any peer that it contacts, and rejoins immediately with
//! a [new incarnation](MemberId).
//!
//! A node that receives no datagrams at all suspects no other node, and neither does a node that was paused for a
//! while.
//!
//! Liveness only informs users and the load balancer. No process is killed, frozen or restarted because of it; only
//! leases and epochs decide that.

mod datagram;
mod event;
mod numbers;
mod start;

pub use event::{Action, Event, Verdict};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, Member, Message, NoCustomBroadcast, OwnedNotification, State, Timer};
use policy::balance::{NodeNumber, Random};

use datagram::Layout;
pub use datagram::{Datagram, DatagramError, VERSION};
use numbers::{PERIOD, config, suspicion};
pub use start::Start;

/// The SWIM failure detector of one node.
pub struct Swim {
    foca: Foca<Start, Layout, Random, NoCustomBroadcast>,
    random: Random,
    /// The other members, sorted.
    members: Vec<NodeNumber>,
    /// Datagrams, timers and notifications that `foca` has queued.
    wanted: AccumulatingRuntime<Start>,
    alarms: BTreeMap<(Duration, u64), Alarm>,
    alarms_set: u64,
    /// Virtual time. It follows the node's clock, but skips periods in which the node was paused.
    clock: Duration,
    last_now: Duration,
    /// Virtual time at which the last datagram was received.
    last_heard: Duration,
    /// Timers deferred until the next datagram arrives, because this node may itself be the one that is cut off.
    put_off: Vec<Timer<Start>>,
}

#[derive(Clone, Debug)]
enum Alarm {
    Foca(Timer<Start>),
    /// Time to announce this node to a member that is not known to be alive.
    Knock,
}

impl Swim {
    /// Creates a failure detector that knows no members yet.
    #[must_use]
    pub fn new(me: Start, now: Duration, seed: u64) -> Swim {
        let mut random = Random::new(seed);
        let foca = Foca::new(me, config(0), Random::new(random.bits()), Layout);
        let mut swim = Swim {
            foca,
            members: Vec::new(),
            wanted: AccumulatingRuntime::new(),
            alarms: BTreeMap::new(),
            alarms_set: 0,
            clock: now,
            last_now: now,
            last_heard: now,
            put_off: Vec::new(),
            random,
        };
        // Start at a random phase, so that nodes that start together do not all send at once.
        let first = PERIOD.mul_f64(swim.random.unit());
        swim.set(Alarm::Knock, first);
        swim
    }

    /// Returns the liveness of another node, or `None` if SWIM has no record of it, as for an agent of an older
    /// version.
    #[must_use]
    pub fn verdict(&self, node: NodeNumber) -> Option<Verdict> {
        Some(match self.known(node)?.state() {
            State::Alive => Verdict::Lives,
            State::Suspect => Verdict::Suspect,
            State::Down => Verdict::Dead,
        })
    }

    /// Returns the time at which the caller must send the next tick.
    #[must_use]
    pub fn next_due(&self) -> Duration {
        let next = self.alarms.keys().next().map_or(self.clock + PERIOD, |(due, _)| *due);
        self.last_now + next.saturating_sub(self.clock)
    }

    /// Handles an event and returns the resulting actions. This is the only method that changes the state.
    pub fn step(&mut self, event: Event<'_>) -> Vec<Action> {
        match event {
            Event::Members(members) => self.belong(members),
            Event::Tick { now } => {
                self.pass(now);
                while let Some(alarm) = self.alarms.first_entry().filter(|alarm| alarm.key().0 <= self.clock)
                {
                    match alarm.remove() {
                        Alarm::Foca(
                            timer @ (Timer::ProbeRandomMember(_) | Timer::ChangeSuspectToDown { .. }),
                        ) if self.is_alone() => self.put_off.push(timer),
                        Alarm::Foca(timer) => note(self.foca.handle_timer(timer, &mut self.wanted)),
                        Alarm::Knock => self.knock(),
                    }
                    self.take_alarms();
                }
            }
            Event::Received { now, datagram } => {
                self.pass(now);
                self.received(datagram);
            }
        }
        self.take_alarms();
        self.actions()
    }

    fn known(&self, node: NodeNumber) -> Option<&Member<Start>> {
        self.foca.iter_membership_state().find(|member| member.id().node == node)
    }

    /// Advances the virtual clock, but never past the next timer: a node that was paused has received nothing in that
    /// time and must not suspect its peers because of it.
    fn pass(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.last_now);
        self.last_now += passed;
        let due = self.alarms.keys().next().map_or(Duration::MAX, |(due, _)| *due);
        self.clock = (self.clock + passed).min(due.max(self.clock));
    }

    /// Returns whether this node has received nothing for so long that it is probably cut off itself.
    fn is_alone(&self) -> bool {
        self.clock.saturating_sub(self.last_heard) >= ALONE_AFTER
    }

    fn belong(&mut self, members: &[NodeNumber]) {
        let me = self.foca.identity().node;
        let mut members: Vec<NodeNumber> = members.iter().copied().filter(|node| *node != me).collect();
        members.sort_unstable();
        if members == self.members {
            return;
        }
        self.members = members;
        let gone = |member: &&Member<Start>| self.members.binary_search(&member.id().node).is_err();
        let gone: Vec<Member<Start>> = self.foca.iter_membership_state().filter(gone).cloned().collect();
        for member in gone {
            // `foca` can only forget members that are down.
            let dead = Member::new(*member.id(), member.incarnation(), State::Down);
            note(self.foca.apply_many(std::iter::once(dead), false, &mut self.wanted));
            note(self.foca.handle_timer(Timer::RemoveDown(*member.id()), &mut self.wanted));
        }
        note(self.foca.set_config(config(self.members.len())));
    }

    /// Announces this node to a random member that is not known to be alive: a new node, a restarted one, or one on the
    /// other side of a healed network partition.
    fn knock(&mut self) {
        self.set(Alarm::Knock, PERIOD);
        let living = self.foca.iter_members().map(|member| member.id().node);
        let mut living: Vec<NodeNumber> = living.filter(|_| !self.is_alone()).collect();
        living.sort_unstable();
        let others = self.members.iter().filter(|node| living.binary_search(node).is_err());
        let others: Vec<NodeNumber> = others.copied().collect();
        if others.is_empty() {
            return;
        }
        let node = others[self.random.below(others.len())];
        let start = self.known(node).map_or(Start { node, incarnation: 0 }, |member| *member.id());
        note(self.foca.announce(start, &mut self.wanted));
    }

    fn received(&mut self, mut datagram: Datagram) {
        if self.members.binary_search(&datagram.sender()).is_err() {
            return;
        }
        self.last_heard = self.clock;
        for timer in std::mem::take(&mut self.put_off) {
            let is_verdict = matches!(timer, Timer::ChangeSuspectToDown { .. });
            let after = if is_verdict { suspicion(self.members.len()) } else { PERIOD };
            self.set(Alarm::Foca(timer), after);
        }
        let me = *self.foca.identity();
        let named = datagram.updates.iter().map(|update| *update.id()).chain([datagram.header.dst]);
        if let Some(former) = named.filter(|start| start.incarnation != 0).find(|start| start.is_after(me)) {
            // The clock went back between two agent starts, and peers still know the earlier start's higher
            // incarnation.
            note(self.foca.change_identity(former.next(), &mut self.wanted));
        }
        let me = *self.foca.identity();
        if me.is_after(datagram.header.dst) && datagram.header.message != Message::Announce {
            // The sender still addresses this node's previous incarnation, which will never reply.
            note(self.foca.announce(datagram.header.src, &mut self.wanted));
        }
        datagram.updates.retain(|update| {
            let start = update.id();
            *start == me || start.node != me.node && self.members.binary_search(&start.node).is_ok()
        });
        match datagram.encode() {
            Ok(bytes) => note(self.foca.handle_data(&bytes[size_of_val(&VERSION)..], &mut self.wanted)),
            Err(error) => tracing::debug!("cannot re-encode a received SWIM datagram: {error}"),
        }
    }

    fn set(&mut self, alarm: Alarm, after: Duration) {
        self.alarms_set += 1;
        self.alarms.insert((self.clock + after, self.alarms_set), alarm);
    }

    fn take_alarms(&mut self) {
        while let Some((after, timer)) = self.wanted.to_schedule() {
            self.set(Alarm::Foca(timer), after);
        }
    }

    fn actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        while let Some((to, content)) = self.wanted.to_send() {
            actions.push(Action::Send { to: to.node, bytes: [&VERSION.to_le_bytes(), &*content].concat() });
        }
        while let Some(notification) = self.wanted.to_notify() {
            if let OwnedNotification::MemberDown(start) = notification {
                actions.push(Action::Died(start.node));
            }
        }
        actions
    }
}

impl fmt::Debug for Swim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Swim").field("me", self.foca.identity()).finish_non_exhaustive()
    }
}

/// Logs a `foca` error at debug level. Peers may send invalid data, so such errors are not fatal.
fn note(result: Result<(), foca::Error>) {
    if let Err(error) = result {
        tracing::debug!("SWIM failure detector: {error}");
    }
}

/// Time without any datagram after which this node considers itself cut off: three missed acks.
const ALONE_AFTER: Duration = Duration::from_secs(3);

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
