//! Finds the processes that share writable memory. They all migrate together, unless that memory stays at home.

mod mappings;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use machine::pid::{KernelPid, LocalPid};
use machine::procfs::{self, MapLine};
use rustix::fs::{SealFlags, fcntl_get_seals};

use self::mappings::{SharedMappings, comparable_mappings, is_traced_by_other};
use crate::pinned::PinnedFile;
use crate::travel::home_shared::SharedMemoryPlan;
use crate::travel::pages::PAGE;
use crate::travel::shared;
use crate::travel::shared_space::Allowance;
use crate::travel::shared_space::{self, STAT_BLOCK_BYTES};

/// A group of processes that share memory and so migrate together.
#[derive(Debug, Default)]
pub struct MemorySharers {
    /// PIDs of the group, starting with the process whose move was requested.
    pub pids: Vec<LocalPid>,
    /// Whether the only member leaves without its shared memory, so that other processes do not matter.
    is_alone: bool,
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
        sharers.search_processes(SharedMappings::for_process(pid)?.separate_read_only_files(pid))?;
        Ok(sharers)
    }

    /// Returns the group of a process that leaves alone. No other process is inspected, now or later.
    ///
    /// # Errors
    /// Fails if the process has exited and its mappings cannot be read.
    pub fn alone(pid: LocalPid) -> io::Result<MemorySharers> {
        let mut sharers = MemorySharers { pids: vec![pid], is_alone: true, ..MemorySharers::default() };
        sharers.search_processes(SharedMappings::for_process(pid)?.separate_read_only_files(pid))?;
        Ok(sharers)
    }

    /// Returns whether the process leaves alone.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Returns the plan for the group's shared memory, as of the last search.
    #[must_use]
    pub fn plan(&self) -> SharedMemoryPlan {
        let read_only_files = self.mappings.read_only_files.keys().copied().collect();
        SharedMemoryPlan { is_alone: self.is_alone, read_only_files }
    }

    /// Returns whether any shared memory migrates with the group, even if only one process maps it.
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
        for pid in &self.pids {
            if let Ok(mappings) = SharedMappings::for_process(*pid) {
                current.merge(mappings.separate_read_only_files(*pid));
            }
        }
        self.search_processes(current)
    }

    /// Adds all processes that map any of the group's memory, and returns whether there were any.
    fn search_processes(&mut self, current: SharedMappings) -> io::Result<bool> {
        if self.is_alone {
            self.mappings = SharedMappings::default();
            self.mappings.read_only_files = current.read_only_files;
            return Ok(false);
        }
        // Memory that cannot be opened spreads only by fork, so a process that lacked it at the last search still lacks
        // it.
        let may_have_spread = !self.openable_shm_ids.is_empty() || !current.is_subset_of(&self.mappings);
        let (previously_searched, member_count) = (std::mem::take(&mut self.searched_pids), self.pids.len());
        self.mappings = current;
        if self.shares_memory() {
            self.searched_pids = all_pids()?;
        }
        // Descriptors come before mappings, for the reason given in `is_used_by_others`.
        if may_have_spread {
            self.find_openable_shm();
        }
        let is_new = |pid: &LocalPid| {
            (may_have_spread || !previously_searched.contains(pid)) && !self.pids.contains(pid)
        };
        self.add_sharers(self.searched_pids.iter().copied().filter(is_new).collect());
        let has_grown = self.pids.len() > member_count;
        if has_grown {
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
            self.mappings.merge(others.remove(&next).unwrap_or_default().separate_read_only_files(next));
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
        let open: Vec<LocalPid> = others.copied().filter(|pid| uses_as_file(*pid, openable)).collect();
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
            let file = memory.to_str().and_then(|link| PinnedFile::from_proc_link(link).ok());
            let opened = file.filter(PinnedFile::is_on_tmpfs).and_then(|file| file.open_nonblocking().ok());
            let seals = opened.and_then(|file| fcntl_get_seals(file).ok());
            if seals.is_some_and(|seals| seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE)) {
                reasons.push("its shared memory is sealed (F_SEAL_WRITE)".to_owned());
            }
            // Home detects a truncation by a page past the end of the file.
            if seals.is_some_and(|seals| seals & (SealFlags::GROW | SealFlags::SHRINK) == SealFlags::GROW) {
                reasons.push("its shared memory is sealed (F_SEAL_GROW without F_SEAL_SHRINK)".to_owned());
            }
        }
        reasons.extend(self.space_obstacle(Allowance::Manual));
        reasons.extend(self.outside_fd_holders.iter().map(|outsider| {
            let name = procfs::command(*outsider).unwrap_or_default();
            format!("process {outsider} ({name}) has its shared memory open as a file")
        }));
        reasons
    }

    /// Returns why the space for one of the shared memory objects cannot be reserved.
    #[must_use]
    pub fn space_obstacle(&self, allowance: Allowance) -> Option<String> {
        let SharedMappings { mapped_shared, openable_shm_ids, .. } = &self.mappings;
        let links = openable_shm_ids.iter().filter_map(|memory| mapped_shared.get(memory)?.to_str());
        let mut files = links.filter_map(|link| PinnedFile::from_proc_link(link).ok());
        files.find_map(|file| Some(shared_space::bytes_to_reserve(file, 0, allowance).err()?.to_string()))
    }

    /// Returns the number of bytes allocated to the shared memory that migrates with the group.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        allocated_bytes(&self.mappings.mapped_shared)
    }

    /// Returns the number of bytes allocated to the read-only files in `/dev/shm` that the group has mapped.
    #[must_use]
    pub fn read_only_file_bytes(&self) -> u64 {
        allocated_bytes(&self.mappings.read_only_files)
    }
}

fn allocated_bytes(objects: &BTreeMap<u64, PathBuf>) -> u64 {
    let files = objects.values().filter_map(|path| fs::metadata(path).ok());
    files.map(|file| file.blocks() * STAT_BLOCK_BYTES).sum()
}

/// The most pages of writable shared memory with which load balancing lets a process leave alone, and the largest
/// object that stays at home when a process maps it at a guest.
pub const HOME_SHARED_PAGES_MAX: u64 = 64;

/// The shared memory of one process that any process can write. Read-only files in `/dev/shm` are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WritableSharedMemory {
    /// IDs of the objects, sorted, up to a limit. Processes with one in common are sharers.
    pub object_ids: Vec<u64>,
    /// Total size of the mappings in pages.
    pub pages: u64,
}

/// Returns the writable shared memory of a process, without looking at any other process.
///
/// # Errors
/// Fails if its mappings cannot be read.
pub fn writable_shared_memory(pid: impl KernelPid) -> io::Result<WritableSharedMemory> {
    let (pid, maps) = comparable_mappings(pid.local())?;
    let (mut ids, mut pages) = (BTreeSet::new(), 0);
    // Opening the memory of a deputy could bring its family home, so assume that it has no writer.
    let is_read_only = |map: &MapLine| {
        shared::may_be_read_only_file(map) && (is_traced_by_other(pid) || shared::is_read_only_file(pid, map))
    };
    for map in maps {
        if let Some(id) = shared::id_of_mapping(pid, &map).filter(|_| !is_read_only(&map)) {
            ids.insert(id);
            pages += (map.end - map.start) / PAGE;
        }
    }
    Ok(WritableSharedMemory { object_ids: ids.into_iter().take(LISTED_OBJECTS_MAX).collect(), pages })
}

/// Returns the identifiers of the writable shared memory that a process has mapped.
///
/// # Errors
/// If its mappings cannot be read.
pub fn shared_memory_ids(pid: impl KernelPid) -> io::Result<Vec<u64>> {
    Ok(writable_shared_memory(pid)?.object_ids)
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
    // `sem_open` maps a file and then closes it. In the other order, both could happen between the two checks.
    others.any(|pid| uses_as_file(pid, &BTreeSet::from([memory])) || has_mapped(pid))
}

/// Returns whether a process has a private mapping of this shared object.
#[must_use]
pub fn has_private_mapping(pid: LocalPid, memory: u64) -> bool {
    SharedMappings::for_process(pid).is_ok_and(|mappings| mappings.private_map_ids.contains(&memory))
}

/// Returns whether a process has one of these shared objects open as a file.
#[must_use]
pub fn has_any_shm_open(pid: LocalPid, memories: &BTreeSet<u64>) -> bool {
    open_memory_ids(pid).any(|number| memories.contains(&number))
}

/// Like [`has_any_shm_open`], but ignores root's `O_PATH` descriptors. Agents and wardens hold those briefly whenever
/// they inspect a mapping.
fn uses_as_file(pid: LocalPid, memories: &BTreeSet<u64>) -> bool {
    // The mode of a descriptor's link shows what it was opened for.
    let is_use = |link: Metadata| link.uid() != 0 || link.mode() & (libc::S_IRUSR | libc::S_IWUSR) != 0;
    open_memory(pid).any(|(id, link)| memories.contains(&id) && link.symlink_metadata().is_ok_and(is_use))
}

/// Returns the IDs of the shared memory objects that a process has open as files.
pub fn open_memory_ids(pid: LocalPid) -> impl Iterator<Item = u64> {
    open_memory(pid).map(|(id, _)| id)
}

/// Returns the object ID and the link in `/proc/PID/fd` of each descriptor for shared memory.
fn open_memory(pid: LocalPid) -> impl Iterator<Item = (u64, PathBuf)> {
    let list = |tid: LocalPid| {
        let mut entries = procfs::descriptors(tid).peekable();
        entries.peek().is_some().then_some(entries)
    };
    // A main thread that has exited before the others shows no descriptors.
    let of_other_thread = || procfs::threads(pid).ok()?.into_iter().filter(|tid| *tid != pid).find_map(list);
    let entries = list(pid).or_else(of_other_thread).into_iter().flatten();
    let is_memory = |link: &PathBuf| {
        fs::read_link(link).is_ok_and(|target| shared::is_shared_memory_path(&target.to_string_lossy()))
    };
    let links = entries.map(|(_, link)| link).filter(is_memory);
    links.filter_map(|link| Some((shared::id_of_file(&fs::metadata(&link).ok()?)?, link)))
}

pub(super) fn all_pids() -> io::Result<BTreeSet<LocalPid>> {
    Ok(procfs::pids()?.map(LocalPid::new).collect())
}

/// Maximum number of objects in a [`WritableSharedMemory`], which an agent compares on its event loop. It exceeds
/// [`HOME_SHARED_PAGES_MAX`], so the list is complete for a process that may leave alone.
const LISTED_OBJECTS_MAX: usize = 128;

#[cfg(test)]
mod tests;
