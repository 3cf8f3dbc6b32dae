//! Derives a sample of a run from what the agent has already read of its processes.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cluster::State as ClusterState;
use machine::procfs::{self, Process};
use machine::reason::Reason;
use policy::balance::role::Role;
use protocol::api::runs::ForwardedCalls;
use protocol::control::RecoveryStatus;
use transport::ProcessId;

use super::RunConditions;
use super::calls::CallsByFamily;
use super::meter::Sample;
use super::obstacle::{BusyProcess, RunLoad};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::families::Family;
use crate::programs::managed::ProcReading;

/// The latest readings of a run's processes, by PID.
pub(super) type Readings<'a> = BTreeMap<u32, &'a ProcReading>;

/// The state of the agent from which all runs are sampled.
pub(super) struct Sampler<'a> {
    pub(super) programs: &'a ProcessRegistry,
    pub(super) peers: &'a Peers,
    pub(super) cluster_state: &'a ClusterState,
    pub(super) conditions: &'a RunConditions,
}

impl Sampler<'_> {
    /// `away_cores` is the recent rate of CPU time at guests, which includes processes that are too short to be listed.
    pub(super) fn sample(
        &self,
        age: Duration,
        away_cores: f64,
        readings: &Readings<'_>,
        last_failure: Option<Reason>,
    ) -> Sample {
        let at_home = readings.iter().filter(|(pid, _)| self.programs.families.by_home_pid(**pid).is_none());
        let mut demands: Vec<_> =
            at_home.map(|(_, reading)| (self.demand(reading), &reading.process)).collect();
        demands.retain(|(demand, _)| *demand >= BUSY_CORES_MIN);
        let home_demand = demands.iter().map(|(demand, _)| demand).sum();
        let busiest = demands.into_iter().max_by(|one, other| one.0.total_cmp(&other.0));
        let (computing, waiting) = self.threads_away(readings);
        let computing = computing.max(away_cores);
        let call_wait = waiting / f64::max(home_demand + computing + waiting, 1.0);
        let is_allowed = |node: &str| {
            readings
                .keys()
                .next()
                .is_some_and(|pid| self.programs.job_allows_node(self.cluster_state, *pid, node))
        };
        let mut guests = self.conditions.free_guest_cores.iter();
        let reaped_ticks: u64 = readings.values().map(|reading| reading.process.children_cpu_ticks).sum();
        let load = RunLoad {
            reaped_cpu_s: reaped_ticks as f64 / procfs::TICKS_PER_S as f64,
            home_demand,
            last_failure,
            busiest: busiest.map(|(demand, process)| self.describe(demand, process)),
            has_process_away: readings.keys().any(|pid| self.programs.families.by_home_pid(*pid).is_some()),
            has_work_away: computing >= BUSY_CORES_MIN,
            call_wait,
            has_free_guest_core: guests.any(|(node, cores)| *cores > 0 && is_allowed(node)),
        };
        Sample {
            age,
            cpu_ms_by_tree: cpu_ms_by_tree(readings),
            call_wait,
            obstacle: load.obstacle(self.conditions),
            point_ages_ms: self.point_ages_ms(readings),
            calls: self.calls(readings),
        }
    }

    fn families_away(&self, readings: &Readings<'_>) -> BTreeMap<ProcessId, &Family> {
        let families = readings.keys().filter_map(|pid| self.programs.families.by_home_pid(*pid));
        families.map(|family| (family.status.process, family)).collect()
    }

    fn calls(&self, readings: &Readings<'_>) -> CallsByFamily {
        let of_family = |(process, Family { status, .. }): (ProcessId, &Family)| {
            ((process, status.pid), ForwardedCalls::new(status.calls, &status.frequent_calls))
        };
        self.families_away(readings).into_iter().map(of_family).collect()
    }

    fn point_ages_ms(&self, readings: &Readings<'_>) -> Vec<Option<u64>> {
        let statuses = self.families_away(readings).into_values().flat_map(|family| &family.status.recovery);
        let age = |status: &RecoveryStatus| match status {
            RecoveryStatus::CoveredSince(unix_ms) => Some(machine::clock::unix_ms().saturating_sub(*unix_ms)),
            RecoveryStatus::Uncovered(_) => None,
        };
        statuses.map(age).collect()
    }

    /// Returns the cores that a process at home demands. The balancer has not measured one that is new.
    fn demand(&self, reading: &ProcReading) -> f64 {
        let load = self.conditions.loads.get(&reading.process.pid).copied().unwrap_or_default();
        load.demand.max(f64::from(reading.busy_polls > 0 && load.role != Role::Coordinator))
    }

    /// Returns the mean numbers of threads that compute at guests, and that wait there for the network.
    fn threads_away(&self, readings: &Readings<'_>) -> (f64, f64) {
        let (mut computing, mut waiting) = (0.0, 0.0);
        for (id, family) in self.families_away(readings) {
            let bodies = self.peers.bodies_at(&family.status.at).iter().filter(|body| body.family == id);
            computing += bodies.map(|body| body.cpu_percent / 100.0).sum::<f32>();
            let guest = self.peers.members.by_name(&family.status.at);
            let rtt_ms = guest.and_then(|guest| self.peers.get(guest.id)?.rtt_ms()).unwrap_or(0.0);
            waiting += (family.calls_per_s * rtt_ms / 1000.0).min(family.pids().count() as f32);
        }
        (computing.into(), waiting.into())
    }

    fn describe(&self, demand: f64, process: &Process) -> BusyProcess {
        let pid = process.pid;
        BusyProcess {
            demand,
            cpu_s: process.cpu_ticks as f64 / procfs::TICKS_PER_S as f64,
            stay_reason: self.conditions.loads.get(&pid).and_then(|load| load.stay_reason),
            is_pinned: self.programs.is_process_pinned(pid),
            is_grouped: self.conditions.grouped_pids.contains(&pid),
            refusal: self
                .programs
                .migration_obstacle(pid)
                .map(|reason| reason.map(|text| format!("{}: {text}", process.comm))),
        }
    }
}

fn cpu_ms_by_tree(readings: &Readings<'_>) -> HashMap<(u32, u64), u64> {
    let mut trees = HashMap::new();
    for ProcReading { process, .. } in readings.values() {
        let ancestors =
            std::iter::successors(Some(process), |child| Some(&readings.get(&child.parent)?.process));
        let root = ancestors.take(TREE_DEPTH_MAX).last().unwrap_or(process);
        *trees.entry((root.pid, root.start_ticks)).or_default() +=
            (process.cpu_ticks + process.children_cpu_ticks) * (1000 / procfs::TICKS_PER_S);
    }
    trees
}

/// The CPU demand from which a process counts as busy, in cores.
const BUSY_CORES_MIN: f64 = 0.1;

/// Maximum number of ancestors that are searched for the root of a process tree.
const TREE_DEPTH_MAX: usize = 64;
