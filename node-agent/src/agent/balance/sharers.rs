//! Sorts the processes at home that share memory into those that leave alone and groups that migrate together.

use std::collections::{BTreeMap, HashMap, HashSet};

use machine::mark::RunMark;
use migration::leave::sharers::{HOME_SHARED_PAGES_MAX, WritableSharedMemory};

use crate::agent::programs::ProcessRegistry;

/// How the processes at home that map writable shared memory migrate.
#[derive(Debug, Default)]
pub(super) struct Sharers {
    /// Groups that migrate together, keyed by the oldest process, which represents the group.
    pub(super) groups: BTreeMap<u32, Vec<u32>>,
    pub(super) memory_by_pid: HashMap<u32, WritableSharedMemory>,
    /// Processes that migrate separately, and whose shared memory stays at home.
    pub(super) leaving_alone: HashSet<u32>,
    /// The objects that stay at home for processes that are away.
    home_shared_ids: HashSet<u64>,
    /// Runs with little shared memory, whose new workers may not have opened it yet.
    pub(super) runs_with_pools: HashSet<RunMark>,
}

impl Sharers {
    /// Sorts the inspected processes. If `may_split` is false, all sharers migrate together.
    pub(super) fn find(programs: &ProcessRegistry, may_split: bool) -> Sharers {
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
