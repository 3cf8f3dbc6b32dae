//! Answers the questions of users and of run reports about load.

use std::collections::BTreeMap;

use cluster::membership::node_number;
use policy::balance::facts::SharedMemory;
use policy::balance::placement::{self, Program};
use policy::balance::{Affinity, NodeLoad, NodeNumber, Random, StayReason, migration};
use protocol::api::runs::UsableCores;
use protocol::api::{Gain, SharedMemoryReport};
use protocol::balance::FamilyUsage;
use protocol::control::Sharing;
use protocol::peer::NodeLoadSample;
use protocol::view::NodeState;
use transport::ProcessId;

use super::survey::Survey;
use super::{adopt, to_mib};
use crate::access::Caller;
use crate::programs::run_report::{ProcessLoad, RunConditions};

/// The balancer's part of the answer to `homing why`.
pub(crate) struct Explanation {
    pub(crate) gains: Vec<(String, Gain)>,
    pub(crate) shared_memory: Option<SharedMemoryReport>,
    /// Why load balancing keeps the process at home, if it does.
    pub(crate) stay_reason: Option<StayReason>,
    /// Why its last migration from home failed, if no inspection would show that.
    pub(crate) last_failure: Option<String>,
}

impl Survey<'_> {
    /// Explains the treatment of a process of this home. `first` is the first process of its family.
    pub(crate) fn explain(&self, pid: u32, first: &ProcessId) -> Explanation {
        let Survey { context, state, .. } = *self;
        let measured = state.meter.get(first).map(|measured| state.usage(context, *first, measured));
        let (record, mut stay_reason, mut last_failure) = (state.records.get(first), None, None);
        if measured.is_some() && state.gate.is_enabled() && !context.is_away(first) {
            stay_reason =
                self.stay_reasons().find(|(usage, _)| usage.process == *first).and_then(|(_, reason)| reason);
            last_failure = record.and_then(|record| record.last_failure.clone());
        }
        // The usage of a family that is away is what its guest reported at its last migration.
        let usage = measured.or_else(|| record?.last_usage.clone());
        let gains = usage.and_then(|usage| self.estimate_gains(&usage)).unwrap_or_default();
        let last_pages = record.and_then(|record| record.shared_pages);
        let shared_memory = state.sharers.describe(context, pid, first, last_pages, state.access_load(first));
        Explanation { gains, shared_memory, stay_reason, last_failure }
    }

    /// Judges all families here together, as a balancing pass does, because they compete to relieve memory.
    fn stay_reasons(&self) -> impl Iterator<Item = (FamilyUsage, Option<StayReason>)> {
        let usages = self.state.usages(self.context);
        let mut verdicts = self.judge(&usages).map(|(.., verdicts)| verdicts).unwrap_or_default().into_iter();
        usages
            .into_iter()
            .map(move |usage| (usage, verdicts.next().and_then(|verdict| verdict.stay_reason())))
    }

    /// Returns the estimated benefit of migrating a process of this home to each other node.
    fn estimate_gains(&self, usage: &FamilyUsage) -> Option<Vec<(String, Gain)>> {
        let (Survey { context, state, .. }, tunables) = (*self, &self.state.tunables);
        let load_of = |id| {
            if id == context.me.id {
                state.load(context)
            } else {
                state.cluster.get(node_number(id), context.now)
            }
        };
        let location = context.peers.id_of(&context.programs.current_node(usage.process.pid)).ok()?;
        let (resident, source) = (self.resident(usage), self.surroundings(load_of(location)?, &[]));
        let mut family = resident.as_process(0, &source);
        // Only its guest knows what competes with a family there.
        family.has_node_to_itself &= location == context.me.id;
        let gain = |id| {
            let target = load_of(id)?.with_speed_if_similar(&source.load);
            let estimate = migration::estimate(&family, &source.load, &target, &source.distance, tunables);
            let gain = Gain { saves_s: estimate.benefit_s, needed_s: estimate.threshold_s };
            Some((context.peers.name_of_number(node_number(id)), gain))
        };
        let members = context.peers.members.iter().map(|member| member.id).chain([context.me.id]);
        Some(members.filter(|id| *id != location).filter_map(gain).collect())
    }

    /// Returns the nodes on which a single-threaded program would run fastest, best first. This node may be among them.
    ///
    /// No capacity is reserved: a caller that starts the program on another node must request it there.
    pub(crate) fn best_nodes(&self, memory_bytes: Option<u64>) -> Vec<String> {
        let (Survey { context, state, .. }, tunables) = (*self, &self.state.tunables);
        let Some(home) = state.load(context) else { return Vec::new() };
        let mem_mib = memory_bytes.map_or(tunables.default_memory_mib, to_mib);
        let program = Program { demand: 1.0, mem_mib, affinity: Affinity::home_only(home.node) };
        let (mut others, mut random) =
            (state.cluster.all(context.now), Random::new(context.now.subsec_nanos().into()));
        others.retain(|other| !context.runs_another_version(other.node));
        let offers =
            placement::rank(&program, &home, &others, state.cluster.distance(), &mut random, tunables);
        let fits = home.plus_load(0.0, mem_mib).memory_used_fraction() <= tunables.memory_admit_max;
        let home: Option<NodeNumber> = (fits && !home.admission.draining).then_some(home.node);
        offers
            .iter()
            .map(|(load, _)| load.node)
            .chain(home)
            .map(|node| context.peers.name_of_number(node))
            .collect()
    }

    /// Returns how load balancing sends a process away from this home.
    pub(crate) fn sharing_of(&self, process: &ProcessId) -> Sharing {
        match self.state.sharers.memory_of(self.context, process.pid) {
            SharedMemory::StaysHome(_) | SharedMemory::Expected if !self.context.is_away(process) => {
                Sharing::Alone
            }
            _ => Sharing::Together,
        }
    }

    /// Returns whether a family may still adopt, after whatever has happened since the last check.
    pub(crate) fn may_adopt(&self, first: &ProcessId) -> bool {
        let family = self.context.programs.families.by_first_process(first);
        family.is_some_and(|family| {
            adopt::run_and_guest_if_eligible(self.context, self.state, &family.status).is_some()
        })
    }

    /// Answers `homing nproc`.
    pub(crate) fn usable_cores(&self, caller: Caller) -> UsableCores {
        let (context, programs) = (self.context, self.context.programs);
        let may_leave = caller.uid != 0 || programs.supervisor.allow_root;
        let mut nodes = self.free_guest_cores();
        nodes.retain(|node, _| {
            may_leave
                && caller.pid.is_none_or(|pid| programs.job_allows_node(context.cluster_state, pid, node))
        });
        nodes.insert(
            context.me.name.clone(),
            free_cores(&context.own_sample, self.state.measured_load(context)),
        );
        UsableCores { cores: nodes.values().copied().fold(0, u32::saturating_add).max(1), nodes }
    }

    pub(crate) fn run_conditions(&self) -> RunConditions {
        let Survey { context, state, .. } = *self;
        let home = state.measured_load(context);
        let relative_speed = |load: NodeLoad| {
            let speed = load.with_speed_if_similar(&home?).speed() / home?.speed();
            Some((context.peers.name_of_number(load.node), speed))
        };
        let own = self.stay_reasons().filter(|(usage, _)| usage.process.home == context.me.id);
        let loads = own.map(|(usage, stay_reason)| {
            let role = state.meter.get(&usage.process).map(|measured| measured.role).unwrap_or_default();
            (usage.process.pid, ProcessLoad { demand: usage.demand, role, stay_reason })
        });
        RunConditions {
            is_balancing: state.gate.is_enabled(),
            home_cores: state.own_load.threads(),
            free_guest_cores: self.free_guest_cores(),
            speeds: state.cluster.all(context.now).into_iter().filter_map(relative_speed).collect(),
            loads: loads.collect(),
            grouped_pids: state.sharers.groups().flatten().copied().collect(),
        }
    }

    fn free_guest_cores(&self) -> BTreeMap<String, u32> {
        let (context, peers, own) = (self.context, self.context.peers, self.context.own_sample.abilities);
        if !self.state.gate.is_enabled() || own.cannot_send {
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
            let load = self.state.cluster.get(number, context.now);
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
