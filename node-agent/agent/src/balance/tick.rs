//! The balancer's periodic work, and its handling of messages from other nodes.

use std::collections::HashSet;
use std::time::Duration;

use cluster::membership::node_number;
use machine::procfs;
use policy::balance::role::Descendants;
use policy::balance::{MessagePeer, NodeLoad, NodeNumber, payback};
use transport::ProcessId;

use super::measure::meter::{FamilyToMeasure, Measurement};
use super::measure::tree;
use super::{Balancer, Context};
use crate::event::BalancerMessage;
use crate::programs::families::Family;

impl Balancer {
    /// Does the periodic work that is due: measures and gossips this node's load, and searches for better nodes for its
    /// families.
    pub(crate) fn tick(&mut self, context: &Context<'_>) {
        let now = context.now;
        let is_poll_due = self.is_poll_due(now);
        if is_poll_due {
            let jitter = 1.0 + POLL_JITTER_FRACTION * (2.0 * self.random.next_fraction() - 1.0);
            self.polls.on_poll(now, self.tunables.balance_interval, jitter);
            let have_groups_changed = self.update_sharers(context);
            if have_groups_changed
                || self.own_load.is_measurement_due(now)
                || self.is_enabled() && self.meter.has_loading_process()
                || context.programs.proc_scanner.has_new_processes()
            {
                self.measure(context);
            }
        }
        self.gossip_if_due(context);
        if is_poll_due {
            // A drain or reclaim evicts processes regardless of load.
            self.run_eviction(context);
            self.update_warm_families(context);
            self.request_migrations(context);
            self.recall_overloading_family(context);
            self.recall_costly_families(context);
        }
        // A gossip round that could not be sent waits for the next poll.
        let round = self.gossip.next_round_at().filter(|round| *round > now);
        self.next_wakeup = round.unwrap_or(Duration::MAX).min(self.polls.next_at());
    }

    pub(crate) fn handle_message(&mut self, context: &Context<'_>, update: BalancerMessage) {
        let now = context.now;
        match update {
            BalancerMessage::Gossip { mut message } => {
                // Peers may send stale entries for dead nodes, or entries for nodes that do not exist.
                let members: HashSet<u32> =
                    context.peers.members.iter().map(|member| node_number(member.id).0).collect();
                message.entries.retain(|entry| {
                    members.contains(&entry.node) && !context.peers.is_dead(NodeNumber(entry.node))
                });
                self.gossip.receive(now, &message);
            }
            BalancerMessage::CapacityReplied { process, reply } => {
                self.on_capacity_reply(context, process, reply)
            }
            BalancerMessage::TargetDecided { process, to } => self.on_target_decided(process, to, now),
        }
    }

    /// Forgets the load of a node that is disconnected or dead, so that nothing migrates there.
    pub(crate) fn forget_node(&mut self, node: NodeNumber) {
        self.gossip.remove_node(node);
    }

    fn measure(&mut self, context: &Context<'_>) {
        let now = context.now;
        let families = self.families_to_measure(context);
        let connections = context.peers.connections();
        self.rtt_estimates
            .update(connections.map(|(id, connection)| (node_number(id), connection.rtt().as_secs_f64())));
        self.meter.measure(now, &families);
        let guests =
            context.programs.families.hosted().filter(|family| !family.direct_channel_rates.is_empty());
        let peers_of = |family: &Family| {
            let process = family.status.process;
            let measurement = self.meter.get(&process)?;
            Some((process, communication_peers(context, &family.direct_channel_rates, measurement)))
        };
        self.direct_channel_peers = guests.filter_map(peers_of).collect();
        if self.own_load.is_measurement_due(now) {
            let calls_per_s: f32 =
                context.programs.families.away_or_moving().map(|family| family.calls_per_s).sum();
            let forwarded_call_cores = f64::from(calls_per_s) * payback::FORWARDED_CALL_CPU_S;
            let runnable = self.meter.runnable_threads_max(self.own_load.threads());
            self.own_load.measure(now, runnable.max(self.demand_with_slots(context)), forwarded_call_cores);
        }
        self.update_arrivals_and_departures(context);
        if let Some(load) = self.measured_load(context) {
            for (process, measurement) in self.meter.iter() {
                let tracked = self.tracked_families.entry(*process).or_default();
                tracked.contention.observe(measurement.demand, &load, now);
            }
        }
        self.profiles.save_if_due(now);
    }

    /// Returns the families that run here: managed local processes, each with the sharers that migrate with it, and guest
    /// families.
    fn families_to_measure(&self, context: &Context<'_>) -> Vec<FamilyToMeasure> {
        let reported = |process: &ProcessId| self.arrivals.get(process).map(|arrival| arrival.reported_usage);
        let non_leading_sharers: HashSet<u32> =
            self.sharers.groups.values().flat_map(|group| &group[1..]).copied().collect();
        let at_home =
            context.programs.pids_at_home().into_iter().filter(|pid| !non_leading_sharers.contains(pid));
        let descendants = tree::descendants(context.programs, &self.meter, context.me.id);
        let local_families = at_home.filter_map(|pid| {
            let start_ticks = context.programs.managed.get(pid)?.start_ticks;
            let process = ProcessId { home: context.me.id, pid, start_ticks };
            let reported = reported(&process);
            // The age of a process that has come home says nothing about how long it has run here.
            let lifetime = procfs::process_age(start_ticks).filter(|_| reported.is_none());
            let pids = self.sharers.groups.get(&pid).cloned().unwrap_or_else(|| vec![pid]);
            let readings = || pids.iter().map(|pid| context.programs.managed.last_reading(*pid));
            let is_idle = readings().all(|reading| reading.is_some_and(|reading| !reading.has_changed()));
            let idle_until = readings().map(|reading| reading?.last_idle_at).min().flatten();
            Some(FamilyToMeasure {
                process,
                pids,
                calls_per_s: None,
                previous_node_usage: reported,
                process_age: lifetime,
                is_idle,
                descendants: descendants.get(&pid).copied().unwrap_or_default(),
                idle_ended_at: idle_until.map(|until| until.saturating_duration_since(context.started_at)),
            })
        });
        let guests = context.programs.families.hosted().filter(|family| !family.status.processes.is_empty());
        let guests = guests.map(|family| FamilyToMeasure {
            process: family.status.process,
            pids: family.status.processes.iter().map(|process| process.local_pid).collect(),
            calls_per_s: Some(f64::from(family.calls_per_s)),
            previous_node_usage: reported(&family.status.process),
            process_age: None,
            descendants: Descendants::default(),
            is_idle: family.activity.is_idle(),
            idle_ended_at: family
                .activity
                .last_idle_at
                .map(|until| until.saturating_duration_since(context.started_at)),
        });
        local_families.chain(guests).collect()
    }

    /// Returns this node's current load without reservations, or `None` until everything has been measured once.
    pub(super) fn measured_load(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let load = self.own_load.load(
            node_number(context.me.id),
            self.demand_with_slots(context),
            context.own_sample,
        )?;
        Some(load.with_admission(self.admission_state(context)))
    }

    /// Returns this node's current load, plus the capacity that is reserved for incoming families.
    pub(super) fn load_with_reservations(&self, context: &Context<'_>) -> Option<NodeLoad> {
        Some(self.reservations.add_to_load(&self.measured_load(context)?, context.now))
    }
}

fn communication_peers(
    context: &Context<'_>,
    partners: &[(String, f64)],
    measurement: &Measurement,
) -> Vec<MessagePeer> {
    let peer = |(name, per_s): &(String, f64)| {
        let id = context.peers.id_of(name).ok()?;
        Some(MessagePeer { node: node_number(id), messages_per_cpu_s: measurement.rate_per_cpu_s(*per_s) })
    };
    let mut peers: Vec<MessagePeer> = partners.iter().filter_map(peer).collect();
    peers.sort_by(|one, other| other.messages_per_cpu_s.total_cmp(&one.messages_per_cpu_s));
    peers
}

/// Maximum random deviation of a balancing pass from its schedule, as a fraction of the interval, so that nodes do not
/// balance at the same moment.
const POLL_JITTER_FRACTION: f64 = 0.1;
