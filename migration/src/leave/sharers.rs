//! Finds the processes that share writable memory, which must all migrate together.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use machine::pid::{KernelPid, LocalPid};
use machine::procfs::{self, MapLine};
use rustix::fs::{SealFlags, fcntl_get_seals};

use super::segments;
use crate::travel::shared;

/// A group of processes that share memory and so migrate together.
#[derive(Debug, Default)]
pub struct MemorySharers {
    /// PIDs of the group, starting with the process whose move was requested.
    pub pids: Vec<LocalPid>,
    mappings: SharedMappings,
    /// Shared memory objects that other processes could obtain, because they have a name or are open somewhere.
    openable_shm_ids: BTreeSet<u64>,
    /// Processes outside the group that have one of the objects open.
    outside_fd_holders: Vec<LocalPid>,
    /// All processes on this node at the time of the last search.
    searched_pids: BTreeSet<LocalPid>,
}

impl MemorySharers {
    /// Finds all processes that share memory with this one, directly or transitively.
    ///
    /// # Errors
    /// Fails if the process has exited and its mappings cannot be read.
    pub fn for_process(pid: LocalPid) -> io::Result<MemorySharers> {
        let mut sharers = MemorySharers { pids: vec![pid], ..MemorySharers::default() };
        sharers.search_processes(SharedMappings::for_process(pid)?)?;
        Ok(sharers)
    }

    /// Returns whether the group has any shared memory, even if only one process maps it.
    #[must_use]
    pub fn shares_memory(&self) -> bool {
        !self.mappings.mapped_shared.is_empty()
    }

    /// Adds the processes that have joined the group since the last search, and returns whether there were any. Call it
    /// while all known members are frozen.
    ///
    /// # Errors
    /// Fails if the processes cannot be listed.
    pub fn add_new_members(&mut self) -> io::Result<bool> {
        // The members have run since the last search, and may have created shared memory and children.
        let mut current = SharedMappings::default();
        for mappings in self.pids.iter().flat_map(|pid| SharedMappings::for_process(*pid)) {
            current.merge(mappings);
        }
        self.search_processes(current)
    }

    /// Adds all processes that map any of the group's memory, and returns whether there were any.
    fn search_processes(&mut self, current: SharedMappings) -> io::Result<bool> {
        // Memory that cannot be opened spreads only by fork, so a process that lacked it at the last search still lacks
        // it.
        let may_have_spread = !self.openable_shm_ids.is_empty() || !current.is_subset_of(&self.mappings);
        let (previously_searched, member_count) = (std::mem::take(&mut self.searched_pids), self.pids.len());
        self.mappings = current;
        if self.shares_memory() {
            self.searched_pids = all_pids()?;
        }
        let is_new = |pid: &LocalPid| {
            (may_have_spread || !previously_searched.contains(pid)) && !self.pids.contains(pid)
        };
        self.add_sharers(self.searched_pids.iter().copied().filter(is_new).collect());
        let has_grown = self.pids.len() > member_count;
        if may_have_spread || has_grown {
            self.find_openable_shm();
        }
        Ok(has_grown)
    }

    fn add_sharers(&mut self, others: Vec<LocalPid>) {
        // Skip processes that exit in the meantime.
        let with_mappings = |pid| Some((pid, SharedMappings::for_process(pid).ok()?));
        let mut others: BTreeMap<_, _> = others.into_iter().filter_map(with_mappings).collect();
        while let Some(next) =
            others.iter().find_map(|(pid, other)| other.shares_with(&self.mappings).then_some(*pid))
        {
            self.mappings.merge(others.remove(&next).unwrap_or_default());
            self.pids.push(next);
        }
    }

    /// Determines which of the shared objects other processes can open or have open.
    fn find_openable_shm(&mut self) {
        let SharedMappings { mapped_shared: shared, openable_shm_ids: openable, .. } = &self.mappings;
        if openable.is_empty() {
            (self.openable_shm_ids, self.outside_fd_holders) = Default::default();
            return;
        }
        let has_name = |memory: &u64| {
            let file = shared.get(memory).and_then(|memory| fs::metadata(memory).ok());
            file.is_some_and(|file| file.nlink() > 0)
        };
        self.openable_shm_ids = openable.iter().copied().filter(has_name).collect();
        // Skip this process: the warden opens the objects for the migration.
        let others = self.searched_pids.iter().filter(|pid| **pid != LocalPid::own());
        let open: Vec<LocalPid> = others.copied().filter(|pid| has_any_shm_open(*pid, openable)).collect();
        if !open.is_empty() {
            self.openable_shm_ids.extend(openable);
        }
        self.outside_fd_holders =
            open.into_iter().filter(|pid| !self.pids.contains(pid) && !is_exiting(*pid)).collect();
    }

    /// Returns the reasons, if any, why the shared memory itself cannot migrate.
    #[must_use]
    pub fn obstacles(&self) -> Vec<String> {
        let SharedMappings { mapped_shared: shared, private_map_ids: private, .. } = &self.mappings;
        let mut reasons = Vec::new();
        if private.iter().any(|memory| shared.contains_key(memory)) {
            reasons.push("one process has a private mapping of memory that others share".to_owned());
        }
        for memory in self.openable_shm_ids.iter().filter_map(|memory| shared.get(memory)) {
            // An object that has disappeared by now is noticed when the processes are frozen.
            let seals = File::open(memory).ok().and_then(|file| fcntl_get_seals(file).ok());
            if seals.is_some_and(|seals| seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE)) {
                reasons.push("its shared memory is sealed (F_SEAL_WRITE)".to_owned());
            }
        }
        reasons.extend(self.outside_fd_holders.iter().map(|outsider| {
            let name = procfs::command(*outsider).unwrap_or_default();
            format!("process {outsider} ({name}) has its shared memory open as a file")
        }));
        reasons
    }

    /// Returns the number of bytes allocated to the shared memory.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        let sizes = self.mappings.mapped_shared.values().filter_map(|memory| fs::metadata(memory).ok());
        sizes.map(|file| file.blocks() * STAT_BLOCK_BYTES).sum()
    }
}

/// Returns the identifiers of the shared memory that a process has mapped. Processes with one in common migrate
/// together.
///
/// # Errors
/// If its mappings cannot be read.
pub fn shared_memory_ids(pid: impl KernelPid) -> io::Result<Vec<u64>> {
    let pid = pid.local();
    Ok(SharedMappings::for_process(pid)?.mapped_shared.into_keys().collect())
}

/// Returns whether a process has exited, or is exiting and has already released its memory.
#[must_use]
pub fn is_exiting(pid: LocalPid) -> bool {
    // A process whose main thread has exited shows no memory either, so check its thread count too.
    procfs::status_value(&pid.to_string(), "VmSize").is_err()
        && procfs::threads(pid).map_or(true, |threads| threads.len() <= 1)
}

/// Returns whether any process other than `members` has this shared object mapped or open.
#[must_use]
pub fn is_used_by_others(memory: u64, members: &[LocalPid]) -> bool {
    let others = all_pids().unwrap_or_default().into_iter();
    let mut others = others.filter(|pid| !members.contains(pid) && *pid != LocalPid::own());
    let has_mapped = |pid| {
        SharedMappings::for_process(pid)
            .is_ok_and(|it| it.mapped_shared.contains_key(&memory) || it.private_map_ids.contains(&memory))
    };
    others.any(|pid| has_mapped(pid) || has_any_shm_open(pid, &BTreeSet::from([memory])))
}

/// The shareable memory objects that one or more processes have mapped.
#[derive(Debug, Default)]
struct SharedMappings {
    /// Objects mapped shared, by ID, each with a path through which it can be opened.
    mapped_shared: BTreeMap<u64, PathBuf>,
    /// Those of the shared objects that a process can have open as a file.
    openable_shm_ids: BTreeSet<u64>,
    /// Objects mapped privately, so that other processes do not see the writes.
    private_map_ids: BTreeSet<u64>,
}

impl SharedMappings {
    fn for_process(pid: LocalPid) -> io::Result<SharedMappings> {
        let mut mappings = SharedMappings::default();
        let is_comparable =
            |map: &MapLine| map.sysv_segment_id().is_none() || segments::is_in_our_ipc_namespace(pid);
        for map in procfs::maps(pid)?.into_iter().filter(is_comparable) {
            if let Some(memory) = shared::id_of_mapping(pid, &map) {
                let path = format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end);
                mappings.mapped_shared.insert(memory, path.into());
                if shared::is_openable_as_file(&map) {
                    mappings.openable_shm_ids.insert(memory);
                }
            } else if let Some(memory) = shared::id_of_mapping(pid, &MapLine { shared: true, ..map }) {
                mappings.private_map_ids.insert(memory);
            }
        }
        Ok(mappings)
    }

    /// Returns whether either set of mappings includes a memory object that the other maps with `MAP_SHARED`.
    fn shares_with(&self, other: &SharedMappings) -> bool {
        let sees = |one: &SharedMappings, other: &SharedMappings| {
            let mut all = one.mapped_shared.keys().chain(&one.private_map_ids);
            all.any(|memory| other.mapped_shared.contains_key(memory))
        };
        sees(self, other) || sees(other, self)
    }

    fn is_subset_of(&self, other: &SharedMappings) -> bool {
        self.mapped_shared.keys().all(|memory| other.mapped_shared.contains_key(memory))
            && self.private_map_ids.is_subset(&other.private_map_ids)
    }

    fn merge(&mut self, mut other: SharedMappings) {
        self.mapped_shared.append(&mut other.mapped_shared);
        self.openable_shm_ids.append(&mut other.openable_shm_ids);
        self.private_map_ids.append(&mut other.private_map_ids);
    }
}

/// Returns whether a process has one of these shared objects open as a file.
#[must_use]
pub fn has_any_shm_open(pid: LocalPid, memories: &BTreeSet<u64>) -> bool {
    open_memory_ids(pid).any(|number| memories.contains(&number))
}

/// Returns the IDs of the shared memory objects that a process has open as files.
pub fn open_memory_ids(pid: LocalPid) -> impl Iterator<Item = u64> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let is_memory = |link: &PathBuf| {
        fs::read_link(link).is_ok_and(|target| shared::is_shared_memory_path(&target.to_string_lossy()))
    };
    let links = entries.map(|entry| entry.path()).filter(is_memory);
    links.filter_map(|link| shared::id_of_file(&fs::metadata(link).ok()?))
}

pub(super) fn all_pids() -> io::Result<BTreeSet<LocalPid>> {
    let names = fs::read_dir("/proc")?.flatten().map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).collect())
}

/// Unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

#[cfg(test)]
mod tests;
