//! Derives the cores that runs can use from the balancer's measurements.

use std::collections::{BTreeMap, HashMap, HashSet};

use cluster::membership::node_number;
use policy::balance::NodeLoad;
use policy::balance::role::Role;
use protocol::api::runs::UsableCores;
use protocol::peer::NodeLoadSample;
use protocol::view::NodeState;

use super::{Balancer, Context};
use crate::access::Caller;

/// The state of the cluster against which runs are judged.
#[derive(Debug, Default)]
pub(crate) struct RunConditions {
    pub(crate) is_balancing: bool,
    /// Home's hardware threads, or its CPU quota.
    pub(crate) home_cores: f64,
    /// The free cores of each node that would accept a process of this home.
    pub(crate) free_guest_cores: BTreeMap<String, u32>,
    /// The speed of each other node's cores, relative to home's.
    pub(crate) speeds: HashMap<String, f64>,
    /// The load of this home's processes that run here, by PID. One process stands for a group of sharers.
    pub(crate) loads: HashMap<u32, ProcessLoad>,
    /// The processes that migrate only together with others.
    pub(crate) grouped_pids: HashSet<u32>,
}

/// The balancer's view of a process at home.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessLoad {
    pub(crate) demand: f64,
    pub(crate) calls_per_cpu_s: f64,
    pub(crate) role: Role,
    /// Whether its program stays at home because it has cost home too much while away.
    pub(crate) is_on_probation: bool,
}

impl Balancer {
    /// Answers `homing nproc`.
    pub(crate) fn usable_cores(&self, context: &Context<'_>, caller: Caller) -> UsableCores {
        let programs = context.programs;
        let may_leave = caller.uid != 0 || programs.supervisor.allow_root;
        let mut nodes = self.free_guest_cores(context);
        nodes.retain(|node, _| {
            may_leave
                && caller.pid.is_none_or(|pid| programs.job_allows_node(context.cluster_state, pid, node))
        });
        nodes.insert(context.me.name.clone(), free_cores(&context.own_sample, self.measured_load(context)));
        UsableCores { cores: nodes.values().copied().fold(0, u32::saturating_add).max(1), nodes }
    }

    pub(crate) fn run_conditions(&self, context: &Context<'_>) -> RunConditions {
        let home = self.measured_load(context);
        let relative_speed = |load: NodeLoad| {
            Some((
                context.peers.name_of_number(load.node),
                load.with_speed_if_similar(&home?).speed() / home?.speed(),
            ))
        };
        let own_usages = self.family_usages().into_iter().filter(|usage| usage.process.home == self.home);
        let loads = own_usages.map(|usage| {
            let load = ProcessLoad {
                demand: usage.demand,
                calls_per_cpu_s: usage.calls_per_cpu_s,
                role: self.meter.get(&usage.process).map(|measurement| measurement.role).unwrap_or_default(),
                is_on_probation: self.probation(context, &usage.process).is_some(),
            };
            (usage.process.pid, load)
        });
        RunConditions {
            is_balancing: self.is_enabled(),
            home_cores: self.own_load.threads(),
            free_guest_cores: self.free_guest_cores(context),
            speeds: self.gossiped_loads(context.now).into_iter().filter_map(relative_speed).collect(),
            loads: loads.collect(),
            grouped_pids: self.sharers.groups.values().flatten().copied().collect(),
        }
    }

    fn free_guest_cores(&self, context: &Context<'_>) -> BTreeMap<String, u32> {
        let (peers, own) = (context.peers, context.own_sample.abilities);
        if !self.is_enabled() || own.cannot_send {
            return BTreeMap::new();
        }
        let reachable = peers.members.iter().filter(|member| peers.state_of(member.id) == NodeState::Ok);
        let open = reachable.filter_map(|member| {
            let (number, sample) = (node_number(member.id), &peers.report(member.id)?.sample);
            let mut features = own.cpu_features.into_iter().zip(sample.abilities.lacking_cpu_features);
            let refuses = sample.closed.is_some()
                || sample.is_balancing_off
                || sample.abilities.cannot_host
                || features.any(|(used, lacking)| used & lacking != 0)
                || context.runs_another_version(number);
            let load = self.gossip.table().get(number, context.now).and_then(|entry| entry.load().ok());
            (!refuses).then(|| (member.name.clone(), free_cores(sample, load)))
        });
        open.collect()
    }
}

/// Returns how many more processes a node can run without making any wait. In a large cluster, gossip may not have
/// brought its `load`.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the cast saturates, so an overloaded node has no free core"
)]
fn free_cores(sample: &NodeLoadSample, load: Option<NodeLoad>) -> u32 {
    let cpus = f64::from(sample.cpus);
    let demand = load.map_or(cpus * f64::from(sample.cpu_percent) / 100.0, |load| load.demand());
    (cpus - demand).round() as u32
}
