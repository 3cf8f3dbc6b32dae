//! Sorts the processes at home that share memory into those that leave alone and groups that migrate together, and counts
//! the trips to the [memory that stays at home](policy::balance::home_shared).

use std::collections::{BTreeMap, HashMap, HashSet};

use cluster::membership::node_number;
use machine::mark::RunMark;
use migration::leave::sharers::{HOME_SHARED_PAGES_MAX, WritableSharedMemory};
use policy::balance::facts::SharedMemory;
use policy::balance::home_shared::{self, AccessLoad, MemoryLoads};
use policy::balance::{RttEstimates, StayReason};
use protocol::api::{SharedMemoryReport, SharedMemoryState};
use transport::ProcessId;

use super::departures::Departures;
use crate::balance::Context;
use crate::balance::records::Records;
use crate::programs::ProcessRegistry;
use crate::programs::managed::exec_lock;

/// How the processes at home that map writable shared memory migrate.
#[derive(Debug, Default)]
pub(crate) struct Sharers {
    /// Groups that migrate together, keyed by the oldest process, which represents the group.
    groups: BTreeMap<u32, Vec<u32>>,
    memory_by_pid: HashMap<u32, WritableSharedMemory>,
    /// Processes that migrate separately, and whose shared memory stays at home.
    leaving_alone: HashSet<u32>,
    /// The objects that stay at home for processes that are away.
    home_shared_ids: HashSet<u64>,
    /// Runs with little shared memory, whose new workers may not have opened it yet.
    runs_with_pools: HashSet<RunMark>,
    /// The trips for each object that stays here, including those of processes that are about to leave.
    loads: MemoryLoads,
    /// The objects of each process that has asked to leave alone, and the accesses that it was expected to make.
    expected: BTreeMap<ProcessId, (Vec<u64>, AccessLoad)>,
}

impl Sharers {
    /// Sorts the inspected processes. If `may_split` is false, all sharers migrate together. Returns whether the groups
    /// have changed.
    pub(crate) fn sort_again(&mut self, Context { programs, .. }: &Context<'_>, may_split: bool) -> bool {
        let spreading_run =
            |pid| programs.run_of(pid).filter(|run| may_split && programs.may_run_spread(*run));
        let used_away = programs.families.away_or_moving().flat_map(|family| &family.status.home_shared);
        self.home_shared_ids = used_away.map(|usage| usage.memory).collect();
        self.memory_by_pid =
            programs.inspector.shared_memories().map(|(pid, memory)| (pid, memory.clone())).collect();
        let parent = |(pid, _)| Some(programs.managed.last_reading(pid)?.process.parent);
        let parents =
            programs.managed.iter().filter_map(parent).filter(|pid| self.memory_by_pid.contains_key(pid));
        let (parents, earlier_groups) = (parents.collect(), std::mem::take(&mut self.groups));
        self.leaving_alone.clear();
        self.sort(programs.inspector.memory_sharing_groups(), &parents, |pid| spreading_run(pid).is_some());
        let small = self.memory_by_pid.keys().filter(|pid| self.is_small(**pid));
        self.runs_with_pools = small.filter_map(|pid| spreading_run(*pid)).collect();
        self.groups != earlier_groups
    }

    /// Sums the measured and the expected trips for each object.
    pub(crate) fn sum_trips(
        &mut self,
        context: &Context<'_>,
        records: &Records,
        departures: &Departures,
        distance: &RttEstimates,
    ) {
        let (families, me) = (&context.programs.families, node_number(context.me.id));
        self.loads = MemoryLoads::default();
        for family in families.away_or_moving() {
            for (id, per_s) in family.remote_access_rates.iter().flatten() {
                let rtt_s = context
                    .peers
                    .id_of(&family.status.at)
                    .map_or(0.0, |at| distance.rtt_s(me, node_number(at)));
                self.loads.add(*id, AccessLoad::at_rate(f64::from(*per_s), rtt_s));
            }
        }
        self.expected.retain(|process, _| records.get(process).is_some());
        for (process, (object_ids, load)) in &self.expected {
            let family = families.by_first_process(process);
            if family.map_or(departures.contains(process), |family| family.remote_access_rates.is_none()) {
                object_ids.iter().for_each(|id| self.loads.add(*id, *load));
            }
        }
    }

    /// Counts the expected accesses of a process that is about to leave, until its warden reports the real ones.
    pub(crate) fn reserve_trips(&mut self, process: ProcessId, load: Option<AccessLoad>) {
        let Some(load) = load.filter(|_| self.leaves_alone(process.pid)) else { return };
        let object_ids = self.object_ids(process.pid).to_vec();
        object_ids.iter().for_each(|id| self.loads.add(*id, load));
        self.expected.insert(process, (object_ids, load));
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Vec<u32>> {
        self.groups.values()
    }

    /// Iterates over the group that a process represents, if any, starting with that process.
    pub(crate) fn group_of(&self, pid: u32) -> impl Iterator<Item = u32> {
        self.groups.get(&pid).into_iter().flatten().copied()
    }

    pub(crate) fn leaves_alone(&self, pid: u32) -> bool {
        self.leaving_alone.contains(&pid)
    }

    pub(crate) fn pages_of(&self, pid: u32) -> Option<u64> {
        self.memory_by_pid.get(&pid).map(|memory| memory.pages)
    }

    /// Returns what would become of the shared memory of a process at home.
    pub(crate) fn memory_of(&self, context: &Context<'_>, pid: u32) -> SharedMemory {
        match context.programs.run_of(pid) {
            _ if self.leaves_alone(pid) => SharedMemory::StaysHome(self.loads.highest(self.object_ids(pid))),
            _ if self.is_tied_to_home(pid) => SharedMemory::TiedToHome,
            Some(run) if self.pages_of(pid).is_none() && self.runs_with_pools.contains(&run) => {
                SharedMemory::Expected
            }
            _ => SharedMemory::Portable,
        }
    }

    /// Describes the shared memory of a process of this home, if it affects the process's migration. `first` is the first
    /// process of its family, which had `last_pages` when it left, or would make the `expected` accesses if it left now.
    pub(crate) fn describe(
        &self,
        context: &Context<'_>,
        pid: u32,
        first: &ProcessId,
        last_pages: Option<u64>,
        expected: Option<AccessLoad>,
    ) -> Option<SharedMemoryReport> {
        let percent = |fraction: f64| 100.0 * fraction.min(1.0);
        let report = |state, pages, load: Option<AccessLoad>, object_ids: &[u64]| SharedMemoryReport {
            state,
            pages,
            pages_max: HOME_SHARED_PAGES_MAX,
            accesses_per_s: load.map(|load| load.accesses_per_s),
            trip_percent: load.map(|load| percent(load.trip_fraction)),
            sharers_trip_percent: percent(self.loads.highest(object_ids)),
            cooldown_s: None,
            move_processes: None,
        };
        let family = context.programs.families.by_first_process(first);
        if let Some(family) = family.filter(|_| context.is_away(first)) {
            let object_ids: Vec<u64> = family.status.home_shared.iter().map(|usage| usage.memory).collect();
            let load = family.remote_access_rates.as_ref().map(|rates| AccessLoad {
                accesses_per_s: rates.iter().map(|(_, per_s)| f64::from(*per_s)).sum(),
                trip_fraction: f64::from(family.status.remote_access_percent) / 100.0,
            });
            return (!object_ids.is_empty())
                .then(|| report(SharedMemoryState::Away, last_pages, load, &object_ids));
        }
        let (pages, object_ids) = (self.pages_of(pid), self.object_ids(pid));
        if let Some(cooldown) = context.programs.cooldown(first)
            && let Some(cost) = cooldown.trip_cost
        {
            return Some(SharedMemoryReport {
                accesses_per_s: Some(f64::from(cost.accesses_per_s)),
                trip_percent: Some(f64::from(cost.percent)),
                cooldown_s: Some(cooldown.remaining_s),
                ..report(SharedMemoryState::Returned, pages, None, object_ids)
            });
        }
        pages?;
        if !self.leaves_alone(pid) {
            let group = self.groups().find(|group| group.contains(&pid));
            let members = group.map_or(std::slice::from_ref(&pid), Vec::as_slice);
            let state = match self.is_tied_to_home(members[0]) {
                true => SharedMemoryState::SharerAway,
                false => group.map(|_| SharedMemoryState::Together)?,
            };
            return Some(report(
                state,
                members.iter().filter_map(|pid| self.pages_of(*pid)).max(),
                None,
                object_ids,
            ));
        }
        let state =
            match expected.and_then(|own| home_shared::reason_to_stay(own, self.loads.highest(object_ids))) {
                None => SharedMemoryState::Alone,
                Some(StayReason::ShortTasks) => SharedMemoryState::ShortTasks,
                Some(_) => SharedMemoryState::BusyMemory,
            };
        Some(report(state, pages, expected, object_ids))
    }

    /// Returns whether a process cannot take its shared memory along because a sharer is away alone, although it is not
    /// fit to leave alone either.
    fn is_tied_to_home(&self, pid: u32) -> bool {
        let members = self.groups.get(&pid).map_or(std::slice::from_ref(&pid), Vec::as_slice);
        !self.leaving_alone.contains(&pid) && members.iter().any(|pid| self.has_sharer_away(*pid))
    }

    /// Returns whether a process at home might take sharers along that are not in its group yet. Their load would count
    /// as staying at home, so a migration that gains nothing would seem worthwhile.
    pub(crate) fn may_have_unlisted_sharers(&self, programs: &ProcessRegistry, pid: u32) -> bool {
        let last_read = |pid: u32| programs.managed.last_reading(pid).map(|reading| &reading.process);
        // The inspector relies on the last reading, which may be from before the pool was created.
        let has_new_memory = |pid: u32| {
            last_read(pid).is_none_or(|process| process.shmem_bytes == 0)
                && exec_lock::unlocked_process(pid).is_some_and(|process| process.shmem_bytes > 0)
        };
        let parent_of = |pid: u32| last_read(pid).map(|process| process.parent);
        let possible = self.possible_sharers(pid, programs.pids_at_home(), parent_of);
        possible
            .into_iter()
            .any(|pid| !programs.inspector.is_memory_sharing_known(pid) || has_new_memory(pid))
    }

    /// Returns the processes whose inspection can change what migrates with `pid`. If it takes shared memory along, those
    /// are the members of its group, and their parents, children and siblings.
    fn possible_sharers(
        &self,
        pid: u32,
        mut at_home: Vec<u32>,
        parent_of: impl Fn(u32) -> Option<u32>,
    ) -> Vec<u32> {
        if self.leaving_alone.contains(&pid) {
            return Vec::new();
        }
        if !self.memory_by_pid.contains_key(&pid) {
            return vec![pid];
        }
        let with_parent = |pid: u32| std::iter::once(pid).chain(parent_of(pid));
        let members = self.groups.get(&pid).map_or(std::slice::from_ref(&pid), Vec::as_slice);
        let members_and_parents: HashSet<u32> = members.iter().copied().flat_map(with_parent).collect();
        at_home.retain(|other| with_parent(*other).any(|pid| members_and_parents.contains(&pid)));
        at_home
    }

    /// `connected` lists the processes that share memory with others at home, directly or transitively.
    /// `parents` have children, which may be workers that have not opened the memory yet.
    fn sort(&mut self, connected: Vec<Vec<u32>>, parents: &HashSet<u32>, may_spread: impl Fn(u32) -> bool) {
        let grouped: HashSet<u32> = connected.iter().flatten().copied().collect();
        let pids = self.memory_by_pid.keys().copied();
        let only_at_home = pids
            .filter(|pid| !grouped.contains(pid) && (self.has_sharer_away(*pid) || parents.contains(pid)));
        let only_at_home: Vec<Vec<u32>> = only_at_home.map(|pid| vec![pid]).collect();
        for group in connected.into_iter().chain(only_at_home) {
            // An object is at home for all its sharers or for none, so one unfit process ties the whole group.
            if group.iter().all(|pid| self.is_small(*pid) && may_spread(*pid)) {
                self.leaving_alone.extend(group);
            } else if group.len() > 1 {
                self.groups.insert(group[0], group);
            }
        }
    }

    fn is_small(&self, pid: u32) -> bool {
        self.memory_by_pid.get(&pid).is_some_and(|memory| memory.pages <= HOME_SHARED_PAGES_MAX)
    }

    fn has_sharer_away(&self, pid: u32) -> bool {
        self.object_ids(pid).iter().any(|id| self.home_shared_ids.contains(id))
    }

    fn object_ids(&self, pid: u32) -> &[u64] {
        self.memory_by_pid.get(&pid).map_or(&[], |memory| &memory.object_ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the PID, object and pages of each process.
    fn sharers(processes: &[(u32, u64, u64)]) -> Sharers {
        let entry = |&(pid, id, pages)| (pid, WritableSharedMemory { object_ids: vec![id], pages });
        Sharers { memory_by_pid: processes.iter().map(entry).collect(), ..Sharers::default() }
    }

    #[test]
    fn a_group_splits_only_if_all_its_processes_are_fit() {
        let mut all =
            sharers(&[(1, 7, 64), (2, 7, 4), (3, 8, 4), (4, 8, 65), (5, 9, 4), (6, 9, 4), (7, 10, 4)]);
        all.sort(vec![vec![1, 2], vec![3, 4], vec![5, 6]], &HashSet::new(), |pid| pid != 6);
        assert_eq!(all.leaving_alone, HashSet::from([1, 2]));
        assert_eq!(all.groups, BTreeMap::from([(3, vec![3, 4]), (5, vec![5, 6])]));
        assert!((1..=7).all(|pid| !all.is_tied_to_home(pid)));
    }

    #[test]
    fn a_partly_inspected_pool_waits_for_its_other_processes() {
        // Process 2 has the workers 3, 4 and 5. Process 9 is unrelated.
        let parents = HashMap::from([(2, 1), (3, 2), (4, 2), (5, 2), (9, 8)]);
        let awaited = |inspected: &[u32], pages: u64, pid: u32| {
            let mut all = sharers(&inspected.iter().map(|pid| (*pid, 7, pages)).collect::<Vec<_>>());
            all.sort(vec![inspected.to_vec()], &HashSet::new(), |_| true);
            all.possible_sharers(pid, vec![2, 3, 4, 5, 9], |pid| parents.get(&pid).copied())
        };
        for inspected in [vec![2], vec![3], vec![2, 3], vec![3, 4]] {
            assert_eq!(awaited(&inspected, 65, inspected[0]), [2, 3, 4, 5], "{inspected:?}");
        }
        assert_eq!(awaited(&[2, 3], 65, 9), [9]);
        assert!(awaited(&[2, 3], 64, 3).is_empty(), "a worker that leaves alone need not wait");
    }

    #[test]
    fn a_parent_leaves_its_semaphores_at_home_for_its_children() {
        let mut all = sharers(&[(1, 7, 4), (2, 8, 4), (3, 9, 65)]);
        all.sort(Vec::new(), &HashSet::from([1, 3]), |_| true);
        assert_eq!(all.leaving_alone, HashSet::from([1]));
        assert!(all.groups.is_empty());
    }

    #[test]
    fn sharers_of_a_process_that_is_away_leave_alone_or_not_at_all() {
        let mut all = sharers(&[(1, 7, 4), (2, 8, 100), (3, 9, 100), (4, 9, 4)]);
        all.home_shared_ids = HashSet::from([7, 8, 9]);
        all.sort(vec![vec![3, 4]], &HashSet::new(), |_| true);
        assert_eq!(all.leaving_alone, HashSet::from([1]));
        assert_eq!([1, 2, 3].map(|pid| all.is_tied_to_home(pid)), [false, true, true]);
    }
}
