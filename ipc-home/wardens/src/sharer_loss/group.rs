//! Decides which processes are terminated with a lost family. Root acts for the family's user here, so this must never
//! select a process that the user could not kill.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::SystemTime;

use machine::mark::RunMark;
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::runs;
use machine::sys::pidfd;
use migration::pinned::PinnedFile;
use migration::travel::shared;
use serde::{Deserialize, Serialize};

use crate::loss_notice::AffectedRuns;

/// The processes of one user and run that share memory with a family, directly or through each other. In a run that
/// fails fast, all processes count as sharers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SharingGroup {
    /// A process of the family, for messages.
    pub(super) lost_pid: u32,
    pub(crate) uid: u32,
    /// The family's run. Without one, the members may belong to any run.
    run: Option<RunMark>,
    /// Whether the node lets privileged processes migrate.
    allow_root: bool,
    /// The memory of the family and of the members that have been found.
    memory: SharedMappings,
    #[serde(default)]
    pub(super) runs: AffectedRuns,
    /// PID and start time of the members that were found in a run that fails fast.
    #[serde(skip)]
    run_members: BTreeSet<(u32, u64)>,
}

/// The shared memory that one or more processes have mapped.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SharedMappings {
    mapped: BTreeSet<MemoryObject>,
    /// The objects that are mapped writable. The others tie no processes together.
    writable: BTreeSet<MemoryObject>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct MemoryObject {
    id: u64,
    /// Distinguishes the object from a later one with the same device and inode number.
    created: Option<SystemTime>,
}

impl SharingGroup {
    /// Describes the group of a family, of whose processes those in `sharing` have left shared memory at home. Returns
    /// `None` if its loss concerns neither a sharer nor a run.
    pub(crate) fn of_family(
        runs: AffectedRuns,
        family: &[Process],
        sharing: &[LocalPid],
        allow_root: bool,
    ) -> Option<SharingGroup> {
        let first =
            sharing.iter().find_map(|pid| procfs::process(*pid)).or_else(|| family.first().cloned())?;
        let mut memory = SharedMappings::default();
        sharing.iter().for_each(|pid| memory.merge(SharedMappings::read(*pid)));
        let (lost_pid, uid, run) = (first.pid, first.uids[0], RunMark::read(first.pid));
        let run_members = BTreeSet::new();
        let is_needed = !memory.mapped.is_empty() || !runs.is_empty();
        is_needed.then_some(SharingGroup { lost_pid, uid, run, allow_root, memory, runs, run_members })
    }

    /// Returns whether a whole run ends with the family.
    pub(crate) fn fails_fast(&self) -> bool {
        self.runs.failing_fast().next().is_some()
    }

    /// Returns whether any other process may have to end with the family.
    pub(crate) fn may_have_members(&self) -> bool {
        self.fails_fast() || !self.memory.mapped.is_empty()
    }

    /// Returns the group with at most `count` memory objects, preferring the writable ones.
    pub(super) fn truncated(&self, count: usize) -> SharingGroup {
        let SharedMappings { mapped, writable } = &self.memory;
        let writable: BTreeSet<MemoryObject> = writable.iter().take(count).copied().collect();
        let mapped = writable.iter().chain(mapped.difference(&writable)).take(count).copied().collect();
        SharingGroup { memory: SharedMappings { mapped, writable }, ..self.clone() }
    }

    /// Returns the current members, oldest first, except those that this process traces.
    pub(super) fn find_members(&mut self, wardens: &Path) -> Vec<Process> {
        let own = std::process::id();
        let others =
            procfs::processes().into_iter().filter(|process| process.pid != own && process.tracer != own);
        let (mut members, others): (Vec<_>, Vec<_>) =
            others.partition(|process| self.is_in_failing_run(wardens, process));
        self.run_members.extend(members.iter().map(|process| (process.pid, process.start_ticks)));
        let candidates = others.into_iter().filter(|process| self.is_eligible(process));
        let candidates =
            candidates.map(|process| (SharedMappings::read(LocalPid::new(process.pid)), process));
        let candidates: Vec<_> = candidates.collect();
        members.extend(self.memory.absorb_sharers(candidates));
        members.sort_by_key(|process| (process.start_ticks, process.pid));
        members
    }

    /// Returns whether a process that was found earlier still has its PID, and is still a member.
    pub(super) fn contains(&self, found: &Process) -> bool {
        let is_same =
            |current: Process| current.start_ticks == found.start_ticks && self.is_eligible(&current);
        (self.run_members.contains(&(found.pid, found.start_ticks))
            || self.memory.is_tied_to(&SharedMappings::read(LocalPid::new(found.pid))))
            && procfs::process(found.pid).is_some_and(is_same)
    }

    /// Sends SIGKILL to a process if it is still a member.
    pub(super) fn kill_member(&self, found: &Process) {
        // The pidfd is opened before the check, so that it cannot refer to a later process with the same PID.
        if let Ok(handle) = pidfd::open(found.pid)
            && self.contains(found)
        {
            // This fails only if the process has exited.
            let _ = pidfd::send_signal(handle.as_fd(), libc::SIGKILL);
        }
    }

    fn is_eligible(&self, process: &Process) -> bool {
        self.may_terminate(process)
            && (self.run_members.contains(&(process.pid, process.start_ticks))
                || self.run.is_none_or(|run| RunMark::read(process.pid) == Some(run)))
    }

    fn is_in_failing_run(&self, wardens: &Path, process: &Process) -> bool {
        let is_failing = |(mark, _)| self.runs.failing_fast().any(|failing| failing == mark);
        self.fails_fast()
            && !process.zombie
            && self.may_terminate(process)
            && runs::runs_of(wardens, process).into_iter().any(is_failing)
    }

    fn may_terminate(&self, process: &Process) -> bool {
        process.belongs_to(self.uid) && (self.allow_root || process.extra_privileges().is_none())
    }
}

impl SharedMappings {
    /// Reads the shared mappings of a process. It has none once it has exited.
    fn read(pid: LocalPid) -> SharedMappings {
        let mut mappings = SharedMappings::default();
        let Ok((tid, maps)) = shared::maps_of_live_thread(pid) else { return mappings };
        for map in maps {
            let Some(id) = shared::id_of_mapping(tid, &map) else { continue };
            let file = PinnedFile::from_mapping(tid, map.start..map.end).ok().filter(PinnedFile::is_on_tmpfs);
            let Some(metadata) = file.and_then(|file| file.metadata().ok()) else { continue };
            let object = MemoryObject { id, created: metadata.created().ok() };
            mappings.mapped.insert(object);
            if map.is_writable() {
                mappings.writable.insert(object);
            }
        }
        mappings
    }

    /// Returns whether both map an object that at least one of them can write.
    fn is_tied_to(&self, other: &SharedMappings) -> bool {
        !self.writable.is_disjoint(&other.mapped) || !self.mapped.is_disjoint(&other.writable)
    }

    fn merge(&mut self, mut other: SharedMappings) {
        self.mapped.append(&mut other.mapped);
        self.writable.append(&mut other.writable);
    }

    /// Adds the memory of the candidates that are tied to this memory, directly or through each other, and returns them.
    fn absorb_sharers<T>(&mut self, mut candidates: Vec<(SharedMappings, T)>) -> Vec<T> {
        let mut sharers = Vec::new();
        loop {
            let tied: Vec<_> = candidates.extract_if(.., |(mappings, _)| self.is_tied_to(mappings)).collect();
            if tied.is_empty() {
                return sharers;
            }
            for (mappings, sharer) in tied {
                self.merge(mappings);
                sharers.push(sharer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mappings(writable: &[u64], read_only: &[u64]) -> SharedMappings {
        let object = |id: &u64| MemoryObject { id: *id, created: None };
        SharedMappings {
            mapped: writable.iter().chain(read_only).map(object).collect(),
            writable: writable.iter().map(object).collect(),
        }
    }

    #[test]
    fn sharing_is_transitive_and_needs_a_writer() {
        let mut recreated = mappings(&[], &[]);
        recreated.mapped.insert(MemoryObject { id: 1, created: Some(SystemTime::UNIX_EPOCH) });
        let candidates = vec![
            (mappings(&[], &[2]), "reader of the parent's memory"),
            (mappings(&[1, 2], &[9]), "parent"),
            (mappings(&[3], &[9]), "reader of the same file"),
            (recreated, "user of a reused inode number"),
        ];
        assert_eq!(
            mappings(&[1], &[9]).absorb_sharers(candidates),
            ["parent", "reader of the parent's memory"]
        );
    }

    #[test]
    fn a_truncated_group_keeps_its_writable_objects() {
        let memory = mappings(&[8, 9], &[1, 2]);
        let group = SharingGroup { lost_pid: 1, uid: 1000, memory, ..SharingGroup::default() };
        for (count, expected) in [(1, mappings(&[8], &[])), (3, mappings(&[8, 9], &[1]))] {
            let SharedMappings { mapped, writable } = group.truncated(count).memory;
            assert_eq!((mapped, writable), (expected.mapped, expected.writable));
        }
    }

    #[test]
    fn only_unprivileged_processes_of_the_user_and_run_are_eligible() {
        let own = procfs::process(std::process::id()).unwrap();
        let plain = Process { uids: [1000; 3], gids: [1000; 3], has_capabilities: false, ..own };
        let memory = SharedMappings::default();
        let group = SharingGroup { lost_pid: 1, uid: 1000, memory, ..SharingGroup::default() };
        assert!(group.is_eligible(&plain));
        for other in [
            Process { uids: [1001; 3], ..plain.clone() },
            Process { uids: [1000, 0, 0], ..plain.clone() },
            Process { gids: [1000, 5, 5], ..plain.clone() },
            Process { has_capabilities: true, ..plain.clone() },
        ] {
            assert!(!group.is_eligible(&other), "{other:?}");
        }
        assert!(!SharingGroup { run: Some(RunMark::new(1, 1)), ..group }.is_eligible(&plain));
    }
}
