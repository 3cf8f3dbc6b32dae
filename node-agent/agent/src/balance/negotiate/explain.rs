//! Answers users' queries about load: the benefit of migrating a process, and the best nodes for a new program.

use cluster::membership::node_number;
use policy::balance::home_cost::Probation;
use policy::balance::placement::{self, Program};
use policy::balance::role::{BUSY_DEMAND_MIN, Role};
use policy::balance::{Affinity, NodeLoad, NodeNumber, migration};
use protocol::api::{Gain, SharedMemoryReport};
use protocol::balance::FamilyUsage;
use transport::ProcessId;

use super::home_cost::describe_cost;
use crate::balance::{Balancer, Context};

/// The balancer's part of the answer to `homing why`.
pub(crate) struct Explanation {
    pub(crate) gains: Vec<(String, Gain)>,
    pub(crate) shared_memory: Option<SharedMemoryReport>,
    pub(crate) stays_home: Option<String>,
}

impl Balancer {
    /// Explains the treatment of a process of this home. `first` is the first process of its family.
    pub(crate) fn explain(&self, context: &Context<'_>, pid: u32, first: &ProcessId) -> Explanation {
        Explanation {
            gains: self.estimate_gains(context, first),
            shared_memory: self.explain_shared_memory(context, pid, first),
            stays_home: self.explain_stay(context, first),
        }
    }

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
        let mut family = usage.as_migration_input(0, &tracked.migration_history, true);
        family.has_node_to_itself =
            !context.is_away(process) && self.has_node_to_itself(&usage, &source, context.now);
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

    /// Returns why load balancing keeps a process at home for now, if its behaviour or a failure is the reason.
    pub(crate) fn explain_stay(&self, context: &Context<'_>, process: &ProcessId) -> Option<String> {
        let measurement =
            self.meter.get(process).filter(|_| self.is_enabled() && !context.is_away(process))?;
        if let Some(Probation { cost, wait_cpu_s }) = self.probation(context, process) {
            let (cost, wait_s) = (describe_cost(cost), wait_cpu_s.ceil());
            return Some(format!(
                "away from home this program {cost}; it may try again after {wait_s} CPU seconds"
            ));
        }
        let (load, usage) = (self.load_with_reservations(context)?, self.usage_of(process)?);
        let is_too_wide = usage.demand > load.cores().max(1.0) + 0.5;
        let reason = match measurement.role {
            Role::Coordinator => "it starts or serves other processes, which migrate instead",
            Role::Loading if usage.demand >= BUSY_DEMAND_MIN => "it is still loading its libraries",
            _ if is_too_wide && self.has_node_to_itself(&usage, &load, context.now) => {
                "its threads or sharers cannot be split, so only a larger or faster node would help; fix: use processes that share little memory"
            }
            _ => {
                let failure = self.tracked_families.get(process)?.last_failure.as_ref()?;
                return Some(format!("its last migration failed: {failure}"));
            }
        };
        Some(reason.to_owned())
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
