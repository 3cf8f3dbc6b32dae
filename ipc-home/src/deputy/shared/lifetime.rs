//! Garbage collection of shared memory. Only the guest knows which objects are mapped, and only home knows which are
//! open or have a name.

use std::os::unix::fs::MetadataExt;

use migration::leave::sharers;

use super::{Memory, SharedMemory};

impl SharedMemory {
    /// Returns whether the total size has doubled since the last sweep, so that the cost of another sweep is amortized.
    #[must_use]
    pub fn has_grown(&self) -> bool {
        self.weight() > self.kept.saturating_mul(2).saturating_add(UNSWEPT_BYTES)
    }

    /// Returns the IDs of the objects that are kept alive only by mappings: they have no name and no open descriptor.
    #[must_use]
    pub fn unreachable(&self, family: &[u32]) -> Vec<u64> {
        let open: Vec<u64> =
            family.iter().filter(|_| self.has_files()).flat_map(|pid| sharers::open_in(*pid)).collect();
        let all =
            self.memories.iter().filter(|(number, memory)| !memory.has_name() && !open.contains(number));
        all.map(|(number, _)| *number).collect()
    }

    /// Drops the objects that the guest has released.
    pub fn release(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| drop(self.memories.remove(number)));
        self.release_unused_guard();
        self.kept = self.weight();
    }

    /// Returns the ID and size of each object that the family can write and that other processes can still read after
    /// it exits.
    #[must_use]
    pub fn outliving(&self) -> Vec<(u64, u64)> {
        let outlives = |number: u64, memory: &Memory| {
            memory.is_writable && (memory.has_name() || memory.is_file && sharers::has_strangers(number, &[]))
        };
        let all = self.memories.iter().filter(|(number, memory)| outlives(**number, memory));
        all.map(|(number, memory)| (*number, memory.bytes)).collect()
    }

    /// Returns the total size in bytes. Small objects count as [`WEIGHT_MIN`], because each uses a descriptor.
    pub(super) fn weight(&self) -> u64 {
        self.memories.values().map(|memory| memory.bytes.max(WEIGHT_MIN)).fold(0, u64::saturating_add)
    }
}

impl Memory {
    pub(super) fn has_name(&self) -> bool {
        self.is_file && !self.file.metadata().is_ok_and(|file| file.nlink() == 0)
    }
}

/// Growth below this size does not trigger a sweep.
const UNSWEPT_BYTES: u64 = 256 << 20;
const WEIGHT_MIN: u64 = 8 << 20;
