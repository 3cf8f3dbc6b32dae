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
mod member_id;
mod params;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foca::{AccumulatingRuntime, Foca, Member, Message, NoCustomBroadcast, OwnedNotification, Timer};
use policy::balance::{NodeNumber, Random};

use datagram::WireCodec;
pub use datagram::{Datagram, DatagramError, VERSION};
pub use event::{Action, Event};
/// Liveness of a node according to SWIM. A suspect node is down if it does not refute the suspicion in time.
pub use foca::State as Liveness;
pub use member_id::MemberId;
use params::{PROBE_PERIOD, foca_config, suspicion_timeout};

/// The SWIM failure detector of one node.
#[derive(derive_more::Debug)]
#[debug("Swim({:?})", foca.identity())]
pub struct Swim {
    foca: Foca<MemberId, WireCodec, Random, NoCustomBroadcast>,
    random: Random,
    /// The other members, sorted.
    members: Vec<NodeNumber>,
    /// Datagrams, timers and notifications that `foca` has queued.
    foca_output: AccumulatingRuntime<MemberId>,
    /// Pending timers, by due time on the `virtual_time` clock and then by order of creation.
    alarms: BTreeMap<(Duration, u64), Alarm>,
    next_alarm_number: u64,
    /// The failure detector's clock. It follows the node's clock, but skips periods in which the node was paused.
    virtual_time: Duration,
    /// The node's monotonic clock at the latest event.
    last_real_time: Duration,
    /// Value of `virtual_time` when the last SWIM datagram was received.
    last_datagram_at: Duration,
    /// Timers deferred until the next datagram arrives, because this node may itself be the one that is cut off.
    deferred_timers: Vec<Timer<MemberId>>,
}

/// A pending timer of the failure detector.
#[derive(Clone, Debug)]
enum Alarm {
    Foca(Timer<MemberId>),
    /// Time to announce this node to a member that is not known to be alive.
    Announce,
}

impl Swim {
    /// Creates a failure detector that knows no members yet.
    #[must_use]
    pub fn new(me: MemberId, now: Duration, seed: u64) -> Swim {
        let mut random = Random::new(seed);
        let foca = Foca::new(me, foca_config(0), Random::new(random.next_bits()), WireCodec);
        let mut swim = Swim {
            foca,
            members: Vec::new(),
            foca_output: AccumulatingRuntime::new(),
            alarms: BTreeMap::new(),
            next_alarm_number: 0,
            virtual_time: now,
            last_real_time: now,
            last_datagram_at: now,
            deferred_timers: Vec::new(),
            random,
        };
        // Start at a random phase, so that nodes that start together do not all send at once.
        let first = PROBE_PERIOD.mul_f64(swim.random.next_fraction());
        swim.set_alarm(Alarm::Announce, first);
        swim
    }

    /// Returns the liveness of another node, or `None` if SWIM has no record of it, as for an agent of an older
    /// version.
    #[must_use]
    pub fn liveness(&self, node: NodeNumber) -> Option<Liveness> {
        self.find_member(node).map(Member::state)
    }

    /// Returns the time at which the caller must send the next tick.
    #[must_use]
    pub fn next_tick_at(&self) -> Duration {
        let next = self.alarms.keys().next().map_or(self.virtual_time + PROBE_PERIOD, |(due, _)| *due);
        self.last_real_time + next.saturating_sub(self.virtual_time)
    }

    /// Handles an event and returns the resulting actions. This is the only method that changes the state.
    pub fn step(&mut self, event: Event<'_>) -> Vec<Action> {
        match event {
            Event::MemberList(members) => self.set_members(members),
            Event::Tick { now } => {
                self.advance_clock(now);
                self.fire_due_alarms();
            }
            Event::Received { now, datagram } => {
                self.advance_clock(now);
                self.handle_datagram(datagram);
            }
        }
        self.schedule_foca_timers();
        self.drain_actions()
    }

    /// Runs the timers that are due. While this node seems cut off, those that would suspect a peer are deferred.
    fn fire_due_alarms(&mut self) {
        while let Some(alarm) = self.alarms.first_entry().filter(|alarm| alarm.key().0 <= self.virtual_time) {
            match alarm.remove() {
                Alarm::Foca(timer @ (Timer::ProbeRandomMember(_) | Timer::ChangeSuspectToDown { .. }))
                    if self.is_isolated() =>
                {
                    self.deferred_timers.push(timer)
                }
                Alarm::Foca(timer) => log_foca_error(self.foca.handle_timer(timer, &mut self.foca_output)),
                Alarm::Announce => self.announce_to_missing_member(),
            }
            self.schedule_foca_timers();
        }
    }

    fn find_member(&self, node: NodeNumber) -> Option<&Member<MemberId>> {
        self.foca.iter_membership_state().find(|member| member.id().node == node)
    }

    /// Advances the virtual clock, but never past the next timer: a node that was paused has received nothing in that
    /// time and must not suspect its peers because of it.
    fn advance_clock(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.last_real_time);
        self.last_real_time += elapsed;
        let due = self.alarms.keys().next().map_or(Duration::MAX, |(due, _)| *due);
        self.virtual_time = (self.virtual_time + elapsed).min(due.max(self.virtual_time));
    }

    /// Returns whether this node has received nothing for so long that it is probably cut off itself.
    fn is_isolated(&self) -> bool {
        self.virtual_time.saturating_sub(self.last_datagram_at) >= ISOLATION_TIMEOUT
    }

    /// Replaces the list of nodes to monitor, and makes `foca` forget those that are no longer in it.
    fn set_members(&mut self, members: &[NodeNumber]) {
        let me = self.foca.identity().node;
        let mut members: Vec<NodeNumber> = members.iter().copied().filter(|node| *node != me).collect();
        members.sort_unstable();
        if members == self.members {
            return;
        }
        self.members = members;
        let removed = |member: &&Member<MemberId>| self.members.binary_search(&member.id().node).is_err();
        let removed: Vec<Member<MemberId>> =
            self.foca.iter_membership_state().filter(removed).cloned().collect();
        for member in removed {
            // `foca` can only forget members that are down.
            let dead = Member::new(*member.id(), member.incarnation(), Liveness::Down);
            log_foca_error(self.foca.apply_many(std::iter::once(dead), false, &mut self.foca_output));
            log_foca_error(self.foca.handle_timer(Timer::RemoveDown(*member.id()), &mut self.foca_output));
        }
        log_foca_error(self.foca.set_config(foca_config(self.members.len())));
    }

    /// Announces this node to a random member that is not known to be alive: a new node, a restarted one, or one on the
    /// other side of a healed network partition.
    fn announce_to_missing_member(&mut self) {
        self.set_alarm(Alarm::Announce, PROBE_PERIOD);
        let living = self.foca.iter_members().map(|member| member.id().node);
        let living: BTreeSet<NodeNumber> = living.filter(|_| !self.is_isolated()).collect();
        let others: Vec<NodeNumber> =
            self.members.iter().copied().filter(|node| !living.contains(node)).collect();
        if others.is_empty() {
            return;
        }
        let node = others[self.random.below(others.len())];
        let member_id =
            self.find_member(node).map_or(MemberId { node, incarnation: 0 }, |member| *member.id());
        log_foca_error(self.foca.announce(member_id, &mut self.foca_output));
    }

    fn handle_datagram(&mut self, mut datagram: Datagram) {
        if self.members.binary_search(&datagram.sender()).is_err() {
            return;
        }
        self.last_datagram_at = self.virtual_time;
        for timer in std::mem::take(&mut self.deferred_timers) {
            let is_suspicion_timeout = matches!(timer, Timer::ChangeSuspectToDown { .. });
            let after =
                if is_suspicion_timeout { suspicion_timeout(self.members.len()) } else { PROBE_PERIOD };
            self.set_alarm(Alarm::Foca(timer), after);
        }
        let me = *self.foca.identity();
        let mut mentioned_ids =
            datagram.updates.iter().map(|update| *update.id()).chain([datagram.header.dst]);
        let is_newer = |member_id: &MemberId| member_id.incarnation != 0 && member_id.is_after(me);
        if let Some(former) = mentioned_ids.find(is_newer) {
            // The clock went back between two agent starts, and peers still know the earlier start's higher
            // incarnation.
            log_foca_error(self.foca.change_identity(former.next(), &mut self.foca_output));
        }
        let me = *self.foca.identity();
        if me.is_after(datagram.header.dst) && datagram.header.message != Message::Announce {
            // The sender still addresses this node's previous incarnation, which will never reply.
            log_foca_error(self.foca.announce(datagram.header.src, &mut self.foca_output));
        }
        datagram.updates.retain(|update| {
            let member_id = update.id();
            *member_id == me
                || member_id.node != me.node && self.members.binary_search(&member_id.node).is_ok()
        });
        match datagram.encode() {
            Ok(bytes) => {
                log_foca_error(self.foca.handle_data(&bytes[size_of_val(&VERSION)..], &mut self.foca_output))
            }
            Err(error) => tracing::debug!("cannot re-encode a received SWIM datagram: {error}"),
        }
    }

    fn set_alarm(&mut self, alarm: Alarm, after: Duration) {
        self.next_alarm_number += 1;
        self.alarms.insert((self.virtual_time + after, self.next_alarm_number), alarm);
    }

    fn schedule_foca_timers(&mut self) {
        while let Some((after, timer)) = self.foca_output.to_schedule() {
            self.set_alarm(Alarm::Foca(timer), after);
        }
    }

    fn drain_actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        while let Some((to, content)) = self.foca_output.to_send() {
            actions.push(Action::Send { to: to.node, bytes: [&VERSION.to_le_bytes(), &*content].concat() });
        }
        while let Some(notification) = self.foca_output.to_notify() {
            if let OwnedNotification::MemberDown(member_id) = notification {
                actions.push(Action::Died(member_id.node));
            }
        }
        actions
    }
}

/// Logs a `foca` error at debug level. Peers may send invalid data, so such errors are not fatal.
fn log_foca_error(result: Result<(), foca::Error>) {
    if let Err(error) = result {
        tracing::debug!("SWIM failure detector: {error}");
    }
}

/// Time without any datagram after which this node considers itself cut off: three missed acks.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
