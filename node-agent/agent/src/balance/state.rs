//! The parts from which facts are gathered, and the figures that several of them make up.

use cluster::membership::node_number;
use machine::config::NodeDirs;
use policy::balance::facts::{Facts, Restraint};
use policy::balance::home_shared::{self, AccessLoad};
use policy::balance::{MessagePeer, NodeLoad, Tunables, Verdict, decide, payback};
use policy::gossip::LoadEntry;
use protocol::balance::FamilyUsage;
use transport::{NodeId, ProcessId};

use super::Context;
use super::adopt::HostedSlots;
use super::evict::gate::AdmissionGate;
use super::measure::cluster_load::ClusterLoad;
use super::measure::meter::{Measurement, Meter};
use super::measure::own_load::OwnLoad;
use super::negotiate::arrivals::Arrivals;
use super::negotiate::departures::Departures;
use super::negotiate::home_cost::HomeCosts;
use super::negotiate::sharers::Sharers;
use super::recorder::Recorder;
use super::records::Records;
use crate::options::BalancingOptions;

/// Only the [`Balancer`](super::Balancer) has a mutable reference to this, and changes each part by that part's methods.
#[derive(Debug)]
pub(crate) struct State {
    pub(super) tunables: Tunables,
    pub(super) meter: Meter,
    pub(super) own_load: OwnLoad,
    pub(super) gate: AdmissionGate,
    pub(super) cluster: ClusterLoad,
    pub(super) records: Records,
    pub(super) sharers: Sharers,
    pub(super) departures: Departures,
    pub(super) arrivals: Arrivals,
    pub(super) slots: HostedSlots,
    pub(super) costs: HomeCosts,
    recorder: Option<Recorder>,
}

impl State {
    pub(super) fn new(
        me: NodeId,
        tunables: Tunables,
        options: BalancingOptions,
        dirs: &NodeDirs,
        seed: u64,
    ) -> State {
        State {
            tunables,
            meter: Meter::default(),
            own_load: OwnLoad::new(&options),
            gate: AdmissionGate::new(me, options, dirs),
            cluster: ClusterLoad::new(node_number(me), seed),
            records: Records::load(dirs.profiles_file()),
            sharers: Sharers::default(),
            departures: Departures::default(),
            arrivals: Arrivals::default(),
            slots: HostedSlots::default(),
            costs: HomeCosts::default(),
            recorder: Recorder::from_environment(),
        }
    }

    /// Asks the policy where a process should be. `find_restraints` is called only if they matter.
    pub(super) fn decide(
        &self,
        pid: u32,
        facts: Facts<'_>,
        find_restraints: impl FnOnce() -> Vec<Restraint>,
    ) -> Verdict {
        let unrestrained = decide(facts, &[], &self.tunables);
        let restraints = if unrestrained.stay_reason().is_none() { find_restraints() } else { Vec::new() };
        let verdict =
            if restraints.is_empty() { unrestrained } else { decide(facts, &restraints, &self.tunables) };
        if let Some(recorder) = &self.recorder {
            recorder.write(pid, facts, &restraints, &self.tunables, verdict);
        }
        verdict
    }

    /// Returns this node's current load without reservations, or `None` until everything has been measured once.
    pub(super) fn measured_load(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let demand = self.slots.total_demand(context, &self.meter);
        let load = self.own_load.load(node_number(context.me.id), demand, context.own_sample)?;
        Some(load.with_admission(self.gate.admission(context.jobs)))
    }

    /// Returns this node's current load, plus the capacity that is reserved for incoming families.
    pub(super) fn load(&self, context: &Context<'_>) -> Option<NodeLoad> {
        Some(self.arrivals.add_to_load(&self.measured_load(context)?, context.now))
    }

    /// Returns that load as it is gossiped.
    pub(super) fn own_load_entry(&self, context: &Context<'_>) -> Option<LoadEntry> {
        Some(self.cluster.own_entry(&self.load(context)?))
    }

    /// Returns the usage of every family on this node.
    pub(super) fn usages(&self, context: &Context<'_>) -> Vec<FamilyUsage> {
        self.meter.iter().map(|(process, measured)| self.usage(context, *process, measured)).collect()
    }

    pub(super) fn usage(
        &self,
        context: &Context<'_>,
        process: ProcessId,
        measured: &Measurement,
    ) -> FamilyUsage {
        let is_own = process.home == context.me.id;
        let recent = measured.recent.filter(|_| is_own && self.sharers.leaves_alone(process.pid));
        let accesses =
            recent.map_or(0.0, |recent| home_shared::estimate_accesses_per_cpu_s(recent.writes_per_cpu_s));
        let work_s = measured.cpu_age_s * self.own_load.cpu_speed();
        FamilyUsage {
            process,
            demand: measured.demand,
            age_s: payback::age_s(work_s, measured.cpu_demanded_s, &self.tunables),
            mem_mib: measured.mem_mib,
            dirty_mib_s: self.records.get(&process).map_or(0.0, |record| record.dirty_mib_s),
            calls_per_cpu_s: measured.calls_per_cpu_s() + accesses,
            peers: if is_own { Vec::new() } else { message_peers(context, &process, measured) },
        }
    }

    /// Estimates the remote accesses of a process at home if it left. Returns `None` until it has computed for a moment.
    pub(super) fn access_load(&self, process: &ProcessId) -> Option<AccessLoad> {
        let (measured, rtt_s) = (self.meter.get(process)?, self.cluster.distance().nearest_rtt_s());
        Some(AccessLoad::estimate(measured.recent?.writes_per_cpu_s, measured.demand, rtt_s))
    }
}

/// Returns the nodes at the other ends of a guest family's direct channels, busiest first. All other traffic goes through
/// its home and counts as forwarded calls.
fn message_peers(context: &Context<'_>, process: &ProcessId, measured: &Measurement) -> Vec<MessagePeer> {
    let peer = |(name, per_s): &(String, f64)| {
        let node = node_number(context.peers.id_of(name).ok()?);
        Some(MessagePeer { node, messages_per_cpu_s: measured.rate_per_cpu_s(*per_s) })
    };
    let family = context.programs.families.hosted_by_first_process(process);
    let mut peers: Vec<_> =
        family.iter().flat_map(|family| &family.direct_channel_rates).filter_map(peer).collect();
    peers.sort_by(|one, other| other.messages_per_cpu_s.total_cmp(&one.messages_per_cpu_s));
    peers
}
