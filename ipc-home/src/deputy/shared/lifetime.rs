//! How long shared memory lives. Only the guest knows who has it mapped, only home who has it open and whether it has a name.

use std::os::unix::fs::MetadataExt;

use migration::leave::sharers;

use super::{Memory, SharedMemory};

impl SharedMemory {
    /// Whether it has doubled since the guest last gave some back, so that looking again costs little beside making it.
    #[must_use]
    pub fn has_grown(&self) -> bool {
        self.weight() > self.kept.saturating_mul(2).saturating_add(UNSWEPT_BYTES)
    }

    /// The numbers of those that live by their mappings alone.
    #[must_use]
    pub fn unreachable(&self, family: &[u32]) -> Vec<u64> {
        let open: Vec<u64> =
            family.iter().filter(|_| self.has_files()).flat_map(|pid| sharers::open_in(*pid)).collect();
        let all =
            self.memories.iter().filter(|(number, memory)| !memory.has_name() && !open.contains(number));
        all.map(|(number, _)| *number).collect()
    }

    /// The guest has given these back.
    pub fn release(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| drop(self.memories.remove(number)));
        self.release_unused_guard();
        self.kept = self.weight();
    }

    /// Number and size of those that the family can write and that others can still read when it has ended.
    #[must_use]
    pub fn outliving(&self) -> Vec<(u64, u64)> {
        let outlives = |number: u64, memory: &Memory| {
            memory.is_writable && (memory.has_name() || memory.is_file && sharers::has_strangers(number, &[]))
        };
        let all = self.memories.iter().filter(|(number, memory)| outlives(**number, memory));
        all.map(|(number, memory)| (*number, memory.bytes)).collect()
    }

    /// Bytes in all; a small one counts for the descriptor that it takes.
    pub(super) fn weight(&self) -> u64 {
        self.memories.values().map(|memory| memory.bytes.max(WEIGHT_MIN)).fold(0, u64::saturating_add)
    }
}

impl Memory {
    pub(super) fn has_name(&self) -> bool {
        self.is_file && !self.file.metadata().is_ok_and(|file| file.nlink() == 0)
    }
}

/// So much is not worth a look.
const UNSWEPT_BYTES: u64 = 256 << 20;
const WEIGHT_MIN: u64 = 8 << 20;
