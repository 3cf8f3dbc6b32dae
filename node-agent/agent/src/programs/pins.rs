//! Pins, which exclude families from automatic migration. `homing pin` pins a whole run; a manual migration pins one
//! family.

use machine::mark::RunMark;
use transport::ProcessId;

use super::ProcessRegistry;

impl ProcessRegistry {
    /// Returns whether a family is excluded from load balancing.
    pub(crate) fn is_pinned(&self, first: &ProcessId) -> bool {
        self.managed_members(first).into_iter().any(|pid| self.is_process_pinned(pid))
    }

    /// Returns whether a managed process is excluded from load balancing: by its own pin, by its run's, or by that of
    /// an ancestor that was pinned before the process started.
    pub(crate) fn is_process_pinned(&self, pid: u32) -> bool {
        let Some(own) = self.managed.get(pid) else { return false };
        own.pinned
            || self.holds.has_process(pid)
            || own.run.is_some_and(|run| self.is_run_pinned(run))
            || self.pinning_ancestors(pid).next().is_some()
    }

    /// Returns whether a family is pinned itself, rather than through its run or an ancestor. A pin excludes it from
    /// automatic migration.
    pub(crate) fn has_own_pin(&self, first: &ProcessId) -> bool {
        let members = self.managed_members(first);
        members.iter().any(|pid| self.managed.get(*pid).is_some_and(|managed| managed.pinned))
    }

    /// Excludes one family from automatic migration, or includes it again.
    pub(crate) fn pin(&mut self, first: &ProcessId, pinned: bool) {
        self.managed_members(first).into_iter().for_each(|pid| self.managed.pin(pid, pinned));
    }

    /// Excludes the run of a family from load balancing, or only the family if it is in no run. If `pinned` is false,
    /// clears every pin that applies to this family.
    pub(crate) fn pin_run(&mut self, first: &ProcessId, pinned: bool) {
        let run = self.run_of_family(first);
        if let Some(run) = run {
            self.runs.pin(run, pinned);
        }
        if !pinned {
            let members = self.managed_members(first).into_iter();
            let ancestors: Vec<u32> = members.flat_map(|pid| self.pinning_ancestors(pid)).collect();
            ancestors.into_iter().for_each(|pid| self.managed.pin(pid, false));
        }
        if !pinned || run.is_none() {
            self.pin(first, pinned);
        }
    }

    /// Returns whether the run of a family, with the runs inside it, has any managed process besides `pid`.
    pub(crate) fn has_others_in_run(&self, first: &ProcessId, pid: u32) -> bool {
        let Some(run) = self.run_of_family(first) else { return false };
        let others = self.managed.iter().filter(|(other, _)| *other != pid);
        let mut their_runs = others.filter_map(|(_, managed)| managed.run);
        their_runs.any(|inner| self.runs.enclosing_runs(inner).any(|(mark, _)| mark == run))
    }

    /// Returns whether a family's processes may separate, so that each is load-balanced on its own.
    pub(crate) fn may_members_migrate_apart(&self, first: &ProcessId) -> bool {
        self.run_of_family(first).is_some_and(|mark| self.may_run_spread(mark) && !self.is_run_pinned(mark))
            && !self.is_pinned(first)
            && !self.is_reserved_away(first)
    }

    /// Returns whether a family is a task whose memory is reserved at a guest. It migrates only with that reservation.
    pub(crate) fn is_reserved_away(&self, first: &ProcessId) -> bool {
        self.away_tasks.contains(&(first.pid, first.start_ticks))
    }

    /// Returns whether the processes of a run may migrate separately, unless they are pinned.
    pub(crate) fn may_run_spread(&self, mark: RunMark) -> bool {
        // A confined process never comes home, and splitting goes through home.
        self.runs.get(mark).is_some_and(|run| !run.is_alone) && self.runs.confinement_policy(mark).is_none()
    }

    fn is_run_pinned(&self, mark: RunMark) -> bool {
        self.runs.is_pinned(mark) || self.runs.enclosing_runs(mark).any(|(mark, _)| self.holds.has_run(mark))
    }

    fn run_of_family(&self, first: &ProcessId) -> Option<RunMark> {
        // A family that adopts processes may have none at the moment.
        self.managed_members(first)
            .into_iter()
            .find_map(|pid| self.run_of(pid))
            .or_else(|| self.away_usage.run_of(first))
    }

    fn pinning_ancestors(&self, pid: u32) -> impl Iterator<Item = u32> {
        let parent = |child: &u32| Some(self.managed.last_reading(*child)?.process.parent);
        let ancestry = std::iter::successors(Some(pid), parent).take(PIN_ANCESTORS_MAX);
        ancestry.filter_map(move |child| {
            let ancestor = parent(&child)?;
            let (parent_entry, child_entry) = (self.managed.get(ancestor)?, self.managed.get(child)?);
            let inherits_pin =
                parent_entry.pinned && parent_entry.run.is_some() && parent_entry.run == child_entry.run;
            (inherits_pin && child_entry.start_ticks > parent_entry.pinned_ticks).then_some(ancestor)
        })
    }
}

/// Maximum number of ancestors that are checked for a pin. Parent PIDs are read at different times, so a reused PID
/// could make the chain a cycle.
const PIN_ANCESTORS_MAX: usize = 64;
