//! Reads which shared memory objects a process has mapped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};

use crate::leave::segments;
use crate::travel::shared;

/// The shareable memory objects that one or more processes have mapped.
#[derive(Debug, Default)]
pub(super) struct SharedMappings {
    /// Objects mapped shared, by ID, each with a path through which it can be opened.
    pub(super) mapped_shared: BTreeMap<u64, PathBuf>,
    /// Those of the shared objects that a process can have open as a file.
    pub(super) openable_shm_ids: BTreeSet<u64>,
    /// Objects mapped privately, so that other processes do not see the writes.
    pub(super) private_map_ids: BTreeSet<u64>,
    /// Those of the shared objects that may turn out to be read-only files, each with one of its mappings.
    unchecked_files: BTreeMap<u64, MapLine>,
    /// The read-only files that were removed from the shared objects, each with a path through which it can be opened.
    pub(super) read_only_files: BTreeMap<u64, PathBuf>,
}

impl SharedMappings {
    pub(super) fn for_process(pid: LocalPid) -> io::Result<SharedMappings> {
        let mut mappings = SharedMappings::default();
        let (pid, maps) = comparable_mappings(pid)?;
        for map in maps {
            if let Some(memory) = shared::id_of_mapping(pid, &map) {
                let path = format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end);
                mappings.mapped_shared.insert(memory, path.into());
                if shared::is_openable_as_file(&map) {
                    mappings.openable_shm_ids.insert(memory);
                }
                if shared::may_be_read_only_file(&map) {
                    mappings.unchecked_files.insert(memory, map);
                }
            } else if let Some(memory) = shared::id_of_mapping(pid, &MapLine { shared: true, ..map }) {
                mappings.private_map_ids.insert(memory);
            }
        }
        Ok(mappings)
    }

    /// Removes the files that no process can write from the shared objects of process `pid`. This opens the files, so
    /// it is only done for members of the group, and never for what may be another family's deputy.
    pub(super) fn separate_read_only_files(mut self, pid: LocalPid) -> SharedMappings {
        let unchecked = std::mem::take(&mut self.unchecked_files);
        if unchecked.is_empty() || is_traced_by_other(pid) {
            return self;
        }
        for (memory, _) in unchecked.iter().filter(|(_, map)| shared::is_read_only_file(pid, map)) {
            self.read_only_files.extend(self.mapped_shared.remove_entry(memory));
            self.openable_shm_ids.remove(memory);
        }
        self
    }

    /// Returns whether either set of mappings includes a memory object that the other maps with `MAP_SHARED`.
    pub(super) fn shares_with(&self, other: &SharedMappings) -> bool {
        let sees = |one: &SharedMappings, other: &SharedMappings| {
            let mut all = one.mapped_shared.keys().chain(&one.private_map_ids);
            all.any(|memory| other.mapped_shared.contains_key(memory))
        };
        sees(self, other) || sees(other, self)
    }

    pub(super) fn is_subset_of(&self, other: &SharedMappings) -> bool {
        self.mapped_shared.keys().all(|memory| other.mapped_shared.contains_key(memory))
            && self.private_map_ids.is_subset(&other.private_map_ids)
    }

    pub(super) fn merge(&mut self, mut other: SharedMappings) {
        self.mapped_shared.append(&mut other.mapped_shared);
        self.openable_shm_ids.append(&mut other.openable_shm_ids);
        self.private_map_ids.append(&mut other.private_map_ids);
        self.read_only_files.append(&mut other.read_only_files);
        // A writer may have come or gone between the checks of two processes.
        self.read_only_files.retain(|memory, _| !self.mapped_shared.contains_key(memory));
    }
}

/// Returns the mappings of a process, except System V segments whose IDs belong to another IPC namespace, and
/// the thread through which they can be inspected.
pub(super) fn comparable_mappings(pid: LocalPid) -> io::Result<(LocalPid, Vec<MapLine>)> {
    let (tid, mut maps) = shared::maps_of_live_thread(pid)?;
    maps.retain(|map| map.sysv_segment_id().is_none() || segments::is_in_our_ipc_namespace(tid));
    Ok((tid, maps))
}

/// Returns whether a process has a tracer other than this process.
pub(super) fn is_traced_by_other(pid: LocalPid) -> bool {
    procfs::tracer(pid).is_some_and(|tracer| !procfs::has_thread("self", tracer))
}
