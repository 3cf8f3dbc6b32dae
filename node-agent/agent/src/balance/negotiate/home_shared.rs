//! Applies the [rules for shared memory that stays at home](policy::balance::home_shared) to this home's processes,
//! and explains the result.

use cluster::membership::node_number;
use migration::leave::sharers::HOME_SHARED_PAGES_MAX;
use policy::balance::NodeRtt;
use policy::balance::home_shared::{self, AccessLoad, MemoryLoads, StayReason};
use protocol::api::{SharedMemoryReport, SharedMemoryState};
use protocol::control::Sharing;
use transport::ProcessId;

use super::sharers::Sharers;
use crate::balance::measure::meter::Measurement;
use crate::balance::{Balancer, Context};
use crate::programs::families::Family;

/// The shared memory of a process that leaves home alone, and the accesses that it is expected to make.
#[derive(Debug)]
pub(crate) struct ExpectedAccesses {
    object_ids: Vec<u64>,
    load: AccessLoad,
}

impl Balancer {
    /// Sorts the sharers at home again, and sums the trips for each object. Returns whether the groups that migrate
    /// together have changed.
    pub(crate) fn update_sharers(&mut self, context: &Context<'_>) -> bool {
        // A drained home takes no process back, so its pools leave with their memory.
        let sharers = Sharers::find(context.programs, self.can_rebalance_from_home(context.jobs));
        let has_changed = sharers.groups != self.sharers.groups;
        self.sharers = sharers;
        self.memory_loads = self.sum_memory_loads(context);
        has_changed
    }

    /// Returns how load balancing sends a process away from this home.
    pub(crate) fn sharing_of(&self, context: &Context<'_>, process: &ProcessId) -> Sharing {
        let is_alone =
            self.sharers.leaving_alone.contains(&process.pid) || self.may_join_pool(context, process);
        if is_alone && !context.is_away(process) { Sharing::Alone } else { Sharing::Together }
    }

    /// Returns the remote accesses per CPU-second that a process at home would add to its calls if it left.
    pub(super) fn expected_accesses_per_cpu_s(&self, process: &ProcessId, measurement: &Measurement) -> f64 {
        let recent = measurement.recent.filter(|_| self.is_lone_sharer(process));
        recent.map_or(0.0, |recent| home_shared::estimate_accesses_per_cpu_s(recent.writes_per_cpu_s))
    }

    /// Returns whether a process of this home shares memory, and would leave without it.
    pub(super) fn is_lone_sharer(&self, process: &ProcessId) -> bool {
        process.home == self.home && self.sharers.leaving_alone.contains(&process.pid)
    }

    /// Returns whether its shared memory, if it has any, lets a process at home leave for load.
    pub(super) fn shared_memory_allows_leaving(&self, context: &Context<'_>, process: &ProcessId) -> bool {
        if !self.is_lone_sharer(process) {
            let is_starting_worker = self.may_join_pool(context, process) && self.is_starting(process);
            return !is_starting_worker && !self.sharers.is_tied_to_home(process.pid);
        }
        let busiest = self.memory_loads.highest(self.object_ids(process.pid));
        let load = self.estimate_load(process).filter(|_| !self.is_starting(process));
        load.is_some_and(|load| home_shared::reason_to_stay(load, busiest).is_none())
    }

    /// Counts the expected accesses of a process that is about to leave, until its warden reports the real ones.
    pub(super) fn reserve_trips(&mut self, process: ProcessId) {
        let Some(load) = self.estimate_load(&process).filter(|_| self.is_lone_sharer(&process)) else {
            return;
        };
        let object_ids = self.object_ids(process.pid).to_vec();
        object_ids.iter().for_each(|id| self.memory_loads.add(*id, load));
        self.tracked_family(process).expected_accesses = Some(ExpectedAccesses { object_ids, load });
    }

    /// Describes the shared memory of a process of this home for `homing why`, if it affects the process's migration.
    /// `first` is the first process of its family.
    pub(crate) fn explain_shared_memory(
        &self,
        context: &Context<'_>,
        pid: u32,
        first: &ProcessId,
    ) -> Option<SharedMemoryReport> {
        let percent = |fraction: f64| 100.0 * fraction.min(1.0);
        let report = |state, pages, load: Option<AccessLoad>, object_ids: &[u64]| SharedMemoryReport {
            state,
            pages,
            pages_max: HOME_SHARED_PAGES_MAX,
            accesses_per_s: load.map(|load| load.accesses_per_s),
            trip_percent: load.map(|load| percent(load.trip_fraction)),
            sharers_trip_percent: percent(self.memory_loads.highest(object_ids)),
            cooldown_s: None,
            move_processes: None,
        };
        if let Some(family) =
            context.programs.families.by_first_process(first).filter(|_| context.is_away(first))
        {
            let object_ids: Vec<u64> = family.status.home_shared.iter().map(|usage| usage.memory).collect();
            let load = family.remote_access_rates.as_ref().map(|rates| AccessLoad {
                accesses_per_s: rates.iter().map(|(_, per_s)| f64::from(*per_s)).sum(),
                trip_fraction: f64::from(family.status.remote_access_percent) / 100.0,
            });
            let pages = self.tracked_families.get(first).and_then(|tracked| tracked.shared_pages);
            return (!object_ids.is_empty())
                .then(|| report(SharedMemoryState::Away, pages, load, &object_ids));
        }
        let memory = self.sharers.memory_by_pid.get(&pid);
        if let Some(cooldown) = context.programs.cooldown(first).filter(|_| !context.is_away(first))
            && let Some(cost) = cooldown.trip_cost
        {
            let object_ids = self.object_ids(pid);
            return Some(SharedMemoryReport {
                accesses_per_s: Some(f64::from(cost.accesses_per_s)),
                trip_percent: Some(f64::from(cost.percent)),
                cooldown_s: Some(cooldown.remaining_s),
                ..report(SharedMemoryState::Returned, memory.map(|memory| memory.pages), None, object_ids)
            });
        }
        let memory = memory?;
        if !self.sharers.leaving_alone.contains(&pid) {
            let group = self.sharers.groups.values().find(|group| group.contains(&pid));
            let members = group.map_or(std::slice::from_ref(&pid), Vec::as_slice);
            let pages =
                members.iter().filter_map(|pid| Some(self.sharers.memory_by_pid.get(pid)?.pages)).max();
            let state = match self.sharers.is_tied_to_home(members[0]) {
                true => SharedMemoryState::SharerAway,
                false => group.map(|_| SharedMemoryState::Together)?,
            };
            return Some(report(state, pages, None, &memory.object_ids));
        }
        let (load, busiest) = (self.estimate_load(first), self.memory_loads.highest(&memory.object_ids));
        let state = match load.and_then(|load| home_shared::reason_to_stay(load, busiest)) {
            None => SharedMemoryState::Alone,
            Some(StayReason::ShortTasks) => SharedMemoryState::ShortTasks,
            Some(StayReason::BusyMemory) => SharedMemoryState::BusyMemory,
        };
        Some(report(state, Some(memory.pages), load, &memory.object_ids))
    }

    /// Returns whether a process has no shared memory, but may open that of a pool in its run. It leaves alone, so that
    /// it need not come home for that.
    fn may_join_pool(&self, context: &Context<'_>, process: &ProcessId) -> bool {
        !self.sharers.memory_by_pid.contains_key(&process.pid)
            && context
                .programs
                .run_of(process.pid)
                .is_some_and(|run| self.sharers.runs_with_pools.contains(&run))
    }

    /// Returns whether a process seems to be loading its modules, so that the length of its tasks is still unknown.
    fn is_starting(&self, process: &ProcessId) -> bool {
        self.meter.get(process).is_none_or(|measurement| {
            measurement.cpu_age_s < WORKER_STARTUP_CPU_S
                && measurement
                    .recent
                    .is_none_or(|recent| recent.calls_per_cpu_s >= STARTUP_CALLS_PER_CPU_S_MIN)
        })
    }

    fn object_ids(&self, pid: u32) -> &[u64] {
        self.sharers.memory_by_pid.get(&pid).map_or(&[], |memory| &memory.object_ids)
    }

    /// Estimates the load of a process at home if it left. Returns `None` until it has computed for a moment.
    fn estimate_load(&self, process: &ProcessId) -> Option<AccessLoad> {
        let measurement = self.meter.get(process)?;
        let rtt_s = self.rtt_estimates.nearest_rtt_s();
        Some(AccessLoad::estimate(measurement.recent?.writes_per_cpu_s, measurement.demand, rtt_s))
    }

    fn sum_memory_loads(&self, context: &Context<'_>) -> MemoryLoads {
        let mut loads = MemoryLoads::default();
        for family in context.programs.families.away_or_moving() {
            for (id, per_s) in family.remote_access_rates.iter().flatten() {
                loads.add(*id, AccessLoad::at_rate(f64::from(*per_s), self.rtt_to_guest_s(context, family)));
            }
        }
        for (process, tracked) in &self.tracked_families {
            let Some(ExpectedAccesses { object_ids, load }) = &tracked.expected_accesses else { continue };
            let is_unmeasured = match context.programs.families.by_first_process(process) {
                Some(family) => family.remote_access_rates.is_none(),
                None => self.leaving_since.contains_key(process),
            };
            object_ids.iter().filter(|_| is_unmeasured).for_each(|id| loads.add(*id, *load));
        }
        loads
    }

    fn rtt_to_guest_s(&self, context: &Context<'_>, family: &Family) -> f64 {
        let guest = context.peers.id_of(&family.status.at);
        guest.map_or(0.0, |guest| self.rtt_estimates.rtt_s(node_number(self.home), node_number(guest)))
    }
}

/// CPU-seconds within which a new worker is assumed to have opened its pool's shared memory.
const WORKER_STARTUP_CPU_S: f64 = 1.0;

/// Call rate from which a new worker is assumed to be still starting. Python's imports make several times as many.
const STARTUP_CALLS_PER_CPU_S_MIN: f64 = 500.0;
