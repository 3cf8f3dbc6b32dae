//! Sorts the processes at home that share memory into those that leave alone and groups that migrate together.

use std::collections::{BTreeMap, HashMap, HashSet};

use machine::mark::RunMark;
use migration::leave::sharers::{HOME_SHARED_PAGES_MAX, WritableSharedMemory};

use crate::programs::ProcessRegistry;
use crate::programs::managed::exec_lock;

/// How the processes at home that map writable shared memory migrate.
#[derive(Debug, Default)]
pub(crate) struct Sharers {
    /// Groups that migrate together, keyed by the oldest process, which represents the group.
    pub(crate) groups: BTreeMap<u32, Vec<u32>>,
    pub(crate) memory_by_pid: HashMap<u32, WritableSharedMemory>,
    /// Processes that migrate separately, and whose shared memory stays at home.
    pub(super) leaving_alone: HashSet<u32>,
    /// The objects that stay at home for processes that are away.
    home_shared_ids: HashSet<u64>,
    /// Runs with little shared memory, whose new workers may not have opened it yet.
    pub(super) runs_with_pools: HashSet<RunMark>,
}

impl Sharers {
    /// Sorts the inspected processes. If `may_split` is false, all sharers migrate together.
    pub(crate) fn find(programs: &ProcessRegistry, may_split: bool) -> Sharers {
        let spreading_run =
            |pid| programs.run_of(pid).filter(|run| may_split && programs.may_run_spread(*run));
        let memories = programs.inspector.shared_memories().map(|(pid, memory)| (pid, memory.clone()));
        let used_away = programs.families.away_or_moving().flat_map(|family| &family.status.home_shared);
        let mut sharers = Sharers {
            memory_by_pid: memories.collect(),
            home_shared_ids: used_away.map(|usage| usage.memory).collect(),
            ..Sharers::default()
        };
        let has_memory = |pid: &u32| sharers.memory_by_pid.contains_key(pid);
        let parent = |(pid, _)| Some(programs.managed.last_reading(pid)?.process.parent);
        let parents: HashSet<u32> = programs.managed.iter().filter_map(parent).filter(has_memory).collect();
        sharers
            .sort(programs.inspector.memory_sharing_groups(), &parents, |pid| spreading_run(pid).is_some());
        let small = sharers.memory_by_pid.keys().filter(|pid| sharers.is_small(**pid));
        sharers.runs_with_pools = small.filter_map(|pid| spreading_run(*pid)).collect();
        sharers
    }

    /// Returns whether a process cannot take its shared memory along because a sharer is away alone, although it is not
    /// fit to leave alone either.
    pub(super) fn is_tied_to_home(&self, pid: u32) -> bool {
        let members = self.groups.get(&pid).map_or(std::slice::from_ref(&pid), Vec::as_slice);
        !self.leaving_alone.contains(&pid) && members.iter().any(|pid| self.has_sharer_away(*pid))
    }

    /// Returns whether a process at home might take sharers along that are not in its group yet. Their load would count
    /// as staying at home, so a migration that gains nothing would seem worthwhile.
    pub(super) fn may_have_unlisted_sharers(&self, programs: &ProcessRegistry, pid: u32) -> bool {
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
        let memory = self.memory_by_pid.get(&pid);
        memory.is_some_and(|memory| memory.object_ids.iter().any(|id| self.home_shared_ids.contains(id)))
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
