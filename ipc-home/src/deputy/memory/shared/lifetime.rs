//! Garbage collection of shared memory. Only the guest knows which objects are mapped, and only home knows which are
//! open or have a name.
//!
//! In a *sweep*, home lists the objects that it does not need, and the guest releases the unmapped ones.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;

use machine::pid::LocalPid;
use machine::procfs;
use migration::leave::sharers;
use migration::travel::shared;

use super::{MemoryObject, SharedMemory};

impl SharedMemory {
    /// Returns whether the family's shared memory has doubled in size since it was last garbage collected, so that the
    /// cost of another collection is amortized.
    #[must_use]
    pub fn needs_garbage_collection(&self) -> bool {
        self.accounted_bytes() > self.bytes_after_gc.saturating_mul(2).saturating_add(GC_GROWTH_BYTES_MIN)
    }

    /// Returns the IDs of the objects that are kept alive only by mappings: they have no name and no open descriptor.
    #[must_use]
    pub fn objects_kept_only_by_mappings(&self, family: &[LocalPid]) -> Vec<u64> {
        let searched = if self.has_openable_objects() { family } else { &[] };
        let open: Vec<u64> = searched.iter().flat_map(|pid| sharers::open_memory_ids(*pid)).collect();
        let all = self.objects.iter().filter(|(id, memory)| {
            !memory.has_name() && !open.contains(id) && !self.may_have_blocked_opener(memory)
        });
        all.map(|(id, _)| *id).collect()
    }

    /// Closes the shared memory objects that the guest has released.
    pub fn close_objects(&mut self, ids: &[u64]) {
        for mut object in ids.iter().filter_map(|id| self.objects.remove(id)) {
            self.is_truncated |= object.was_truncated();
        }
        self.release_unused_fanotify();
        self.bytes_after_gc = self.accounted_bytes();
    }

    /// Closes all objects of a family that is about to run at home, which could not execute one that is open for writing.
    /// Openers stay blocked, because releasing them takes milliseconds.
    pub fn close_all_objects(&mut self) {
        self.join_freeing_thread();
        self.objects.clear();
    }

    /// Returns whether only the warden's descriptor keeps one of the objects from being executed.
    pub(crate) fn has_unmapped_executable(&self, family: impl Iterator<Item = LocalPid>) -> bool {
        let is_executable = |memory: &MemoryObject| {
            memory.blocks_opens
                && memory.is_writable
                && memory.file.metadata().is_ok_and(|file| file.mode() & 0o111 != 0)
        };
        let mut ids: HashSet<u64> =
            self.objects.iter().filter(|(_, it)| is_executable(it)).map(|(id, _)| *id).collect();
        for pid in family {
            if ids.is_empty() {
                break;
            }
            let maps = procfs::maps(pid).unwrap_or_default();
            maps.iter().filter_map(|map| shared::id_of_mapping(pid, map)).for_each(|id| _ = ids.remove(&id));
        }
        !ids.is_empty()
    }

    /// Returns the ID and size of each object that the family can write and that other processes can still read after
    /// it exits.
    #[must_use]
    pub fn objects_outliving_family(&self, family: &[LocalPid]) -> Vec<(u64, u64)> {
        let outlives = |id: u64, memory: &MemoryObject| {
            memory.is_writable
                && (memory.has_name()
                    || self.may_have_blocked_opener(memory)
                    || memory.is_file && sharers::is_used_by_others(id, family))
        };
        let all = self.objects.iter().filter(|(id, memory)| outlives(**id, memory));
        all.map(|(id, memory)| (*id, memory.bytes)).collect()
    }

    /// Returns the total size in bytes. Small objects count as [`ACCOUNTED_BYTES_MIN`], because each uses a descriptor.
    pub(super) fn accounted_bytes(&self) -> u64 {
        self.objects.values().map(|memory| memory.bytes.max(ACCOUNTED_BYTES_MIN)).fold(0, u64::saturating_add)
    }
}

impl MemoryObject {
    pub(super) fn has_name(&self) -> bool {
        self.is_file && !self.file.metadata().is_ok_and(|file| file.nlink() == 0)
    }
}

/// Shared memory that grows by less than this is not garbage collected.
const GC_GROWTH_BYTES_MIN: u64 = 256 << 20;
/// The least that one shared memory object counts towards the next garbage collection.
const ACCOUNTED_BYTES_MIN: u64 = 8 << 20;
