//! Answers users' queries about load: the benefit of migrating a process, and the best nodes for a new program.

use cluster::membership::node_number;
use policy::balance::placement::{self, Program};
use policy::balance::{Affinity, NodeLoad, NodeNumber, migration};
use protocol::api::Gain;
use protocol::balance::FamilyUsage;
use transport::ProcessId;

use crate::balance::{Balancer, Context};

impl Balancer {
    /// Returns the estimated benefit of migrating a process of this home to each other node, based on the loads known
    /// here.
    pub(crate) fn estimate_gains(&self, context: &Context<'_>, process: &ProcessId) -> Vec<(String, Gain)> {
        let Some(usage) = self.usage_of(process) else { return Vec::new() };
        let Some(tracked) = self.tracked_families.get(process) else { return Vec::new() };
        let location = context.peers.id_of(&context.programs.current_node(process.pid)).map(node_number);
        let Some(source) = location.ok().and_then(|location| self.load_of(context, location)) else {
            return Vec::new();
        };
        let Balancer { tunables, rtt_estimates: round_trips, .. } = self;
        let family = usage.as_migration_input(0, &tracked.migration_history, true);
        let members =
            context.peers.members.iter().map(|member| member.id).chain([context.me.id]).map(node_number);
        let others = members.filter(|node| *node != source.node);
        let gain = |node: NodeNumber| {
            let target = self.load_of(context, node)?.with_speed_if_similar(&source);
            let estimate =
                migration::estimate(&family, &source, &target, round_trips, tunables.benefit_min_s, tunables);
            let gain = Gain { saves_s: estimate.benefit_s, needed_s: estimate.threshold_s };
            Some((context.peers.name_of_number(node), gain))
        };
        others.filter_map(gain).collect()
    }

    /// Returns the nodes on which a single-threaded program would run fastest, best first. This node may be among them.
    ///
    /// No capacity is reserved: a caller that starts the program on another node must request it there.
    pub(crate) fn best_nodes(&mut self, context: &Context<'_>, memory_bytes: Option<u64>) -> Vec<String> {
        let now = context.now;
        let me = node_number(context.me.id);
        let Some(home) = self.load_of(context, me) else { return Vec::new() };
        let tunables = self.tunables;
        let mem_mib = memory_bytes.map_or(tunables.default_memory_mib, crate::balance::to_mib);
        let program = Program { demand: 1.0, mem_mib, affinity: Affinity::home_only(me) };
        let mut others = self.gossiped_loads(now);
        others.retain(|other| !context.runs_another_version(other.node));
        let offers =
            placement::rank(&program, &home, &others, &self.rtt_estimates, &mut self.random, &tunables);
        let fits = home.plus_load(0.0, mem_mib).memory_used_fraction() <= tunables.memory_admit_max;
        let home = (fits && !home.admission.draining).then_some(me);
        let nodes = offers.iter().map(|offer| offer.node.node).chain(home);
        nodes.map(|node| context.peers.name_of_number(node)).collect()
    }

    /// Returns a family's usage as measured here, or else as its guest reported at its last migration.
    fn usage_of(&self, process: &ProcessId) -> Option<FamilyUsage> {
        let measured = self.family_usages().into_iter().find(|usage| usage.process == *process);
        measured.or_else(|| self.tracked_families.get(process)?.last_usage.clone())
    }

    /// Returns this node's current load, or another node's load from gossip.
    fn load_of(&self, context: &Context<'_>, node: NodeNumber) -> Option<NodeLoad> {
        if node == node_number(context.me.id) {
            return self.load_with_reservations(context);
        }
        self.gossip.table().get(node, context.now)?.load().ok()
    }
}
