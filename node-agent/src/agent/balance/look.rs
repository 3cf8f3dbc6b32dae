//! The balancer's periodic work, and its handling of messages from other nodes.

use std::collections::HashSet;

use cluster::membership::node_number;
use machine::proc;
use policy::balance::{NodeLoad, NodeNumber, Peer, payback};
use policy::gossip;
use transport::ProcessId;

use super::meter::{Appetite, Subject};
use super::{Balancer, Context, EAGER_TICK, News};

impl Balancer {
    /// Does the periodic work that is due: measures and gossips this node's load, and searches for better nodes for its
    /// families.
    pub(in crate::agent) fn tick(&mut self, context: &Context<'_>) {
        let now = context.now;
        let looks = self.is_due_to_look(now);
        if looks {
            let jitter = 1.0 + LOOK_JITTER * (2.0 * self.random.unit() - 1.0);
            let tick = if now < self.eager_until { EAGER_TICK } else { self.tunables.tick };
            self.next_look = now + tick.mul_f64(jitter);
            if self.own_load.is_due(now) || context.programs.scanner.has_newcomers() {
                self.measure(context);
            }
        }
        self.tell_load(context);
        if looks {
            // A drain or reclaim evicts processes regardless of load.
            self.empty(context);
        }
        if looks {
            self.seek(context);
            self.split_crowded(context);
        }
        // A gossip round that could not be sent waits for the next poll.
        let round = self.gossip.next_round().filter(|round| *round > now);
        self.due = round.map_or(self.next_look, |round| round.min(self.next_look));
    }

    /// Handles a message from another node.
    pub(in crate::agent) fn hear(&mut self, context: &Context<'_>, news: News) {
        let now = context.now;
        match news {
            News::Gossip { mut message } => {
                // Peers may send stale entries for dead nodes, or entries for nodes that do not exist.
                let members: HashSet<u32> =
                    context.peers.members.iter().map(|member| node_number(member.id).0).collect();
                message.entries.retain(|entry| {
                    members.contains(&entry.node) && !context.peers.is_dead(NodeNumber(entry.node))
                });
                self.gossip.step(gossip::Event::Received { now, message: &message });
            }
            News::Room { process, answer } => self.on_room_answer(context, process, answer),
            News::Decided { process, to } => self.on_decided(process, to, now),
        }
    }

    /// Forgets the load of a node that is disconnected or dead, so that nothing migrates there.
    pub(in crate::agent) fn lose_sight(&mut self, node: NodeNumber) {
        self.gossip.step(gossip::Event::Left(node));
    }

    fn measure(&mut self, context: &Context<'_>) {
        let now = context.now;
        self.sharers =
            context.programs.inspector.groups().into_iter().map(|group| (group[0], group)).collect();
        let subjects = self.subjects(context);
        let connections = context.peers.connections();
        self.round_trips
            .look(connections.map(|(id, connection)| (node_number(id), connection.rtt().as_secs_f64())));
        self.meter.look(now, &subjects);
        let guests = context.programs.families.guests();
        self.peers = guests
            .filter_map(|family| {
                Some((
                    family.status.process,
                    peers(context, &family.partners, self.meter.get(&family.status.process)?),
                ))
            })
            .collect();
        if self.own_load.is_due(now) {
            let calls_per_s: f32 = context.programs.families.homes().map(|family| family.calls_per_s).sum();
            self.own_load.measure(now, self.meter.demand(), f64::from(calls_per_s) * payback::CALL_S);
        }
        self.settle(context);
        self.history.keep(now);
    }

    /// Returns the families that run here: managed local processes, each with those that share its memory, and guest
    /// families.
    fn subjects(&self, context: &Context<'_>) -> Vec<Subject> {
        let told = |process: &ProcessId| self.arrivals.get(process).map(|arrival| arrival.told);
        let followers: HashSet<u32> = self.sharers.values().flat_map(|group| &group[1..]).copied().collect();
        let at_home = context.programs.plain_pids().into_iter().filter(|pid| !followers.contains(pid));
        let natives = at_home.filter_map(|pid| {
            let start_ticks = context.programs.care.get(pid)?.start_ticks;
            let process = ProcessId { home: context.me.id, pid, start_ticks };
            let told = told(&process);
            // The age of a process that has come home says nothing about how long it has run here.
            let lived = proc::age(start_ticks).filter(|_| told.is_none());
            let pids = self.sharers.get(&pid).cloned().unwrap_or_else(|| vec![pid]);
            let readings = || pids.iter().map(|pid| context.programs.care.seen(*pid));
            let rests = readings().all(|seen| seen.is_some_and(|seen| !seen.is_news()));
            let rested_until = readings().map(|seen| seen?.rested_until).min().flatten();
            let rested_until = rested_until.map(|until| until.saturating_duration_since(context.started));
            Some(Subject { process, pids, calls_per_s: None, told, lived, rests, rested_until })
        });
        let guests = context.programs.families.guests().filter(|family| !family.status.processes.is_empty());
        let guests = guests.map(|family| Subject {
            process: family.status.process,
            pids: family.status.processes.iter().map(|process| process.local_pid).collect(),
            calls_per_s: Some(f64::from(family.calls_per_s)),
            told: told(&family.status.process),
            lived: None,
            rests: false,
            rested_until: None,
        });
        natives.chain(guests).collect()
    }

    /// Returns this node's current load without reservations, or `None` until everything has been measured once.
    pub(super) fn load(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let load = self.own_load.load(node_number(context.me.id), self.meter.demand(), context.sample)?;
        Some(load.with_doors(self.doors(context)))
    }
}

fn peers(context: &Context<'_>, partners: &[(String, f64)], appetite: &Appetite) -> Vec<Peer> {
    let peer = |(name, per_s): &(String, f64)| {
        let id = if *name == context.me.name { context.me.id } else { context.peers.id_of(name).ok()? };
        Some(Peer { node: node_number(id), messages_per_cpu_s: appetite.per_cpu_s(*per_s) })
    };
    let mut peers: Vec<Peer> = partners.iter().filter_map(peer).collect();
    peers.sort_by(|one, other| other.messages_per_cpu_s.total_cmp(&one.messages_per_cpu_s));
    peers
}

/// Maximum deviation of a poll from its schedule, as a fraction of the interval, so that nodes do not poll in step.
const LOOK_JITTER: f64 = 0.1;
