//! Allocates the slots (numbered call buffers) of one process to its shadow threads, and reuses them when threads exit.
//!
//! Without reuse, a server that creates a thread per connection would run out of slots and leak a buffer per thread.

use std::collections::BTreeSet;

use migration::process::reserved_region::SLOTS_MAX;

/// Allocates the slots of one process: the numbered call buffers in its reserved region, one for each thread.
#[derive(Debug)]
pub(crate) struct SlotAllocator {
    /// The lowest slot that has never been allocated.
    next_unused: u32,
    /// The free slots below `next_unused`.
    free_slots: BTreeSet<u32>,
}

impl SlotAllocator {
    /// Creates an allocator in which the first `count` slots are in use.
    pub(super) fn with_allocated(count: u32) -> SlotAllocator {
        SlotAllocator { next_unused: count, free_slots: BTreeSet::new() }
    }

    /// Returns the allocator for a forked child, whose only thread keeps the slot `own` of its parent thread.
    pub(super) fn after_fork(&self, own: u32) -> SlotAllocator {
        let free = (0..self.next_unused).filter(|&slot| slot != own).collect();
        SlotAllocator { next_unused: self.next_unused, free_slots: free }
    }

    /// Allocates the lowest free slot, whose buffer is the most likely to be mapped already.
    pub(super) fn allocate(&mut self) -> Option<u32> {
        if self.free_slots.is_empty() && self.next_unused < SLOTS_MAX {
            self.free_slots.insert(self.next_unused);
            self.next_unused += 1;
        }
        self.free_slots.pop_first()
    }

    /// Frees the slot of a thread that has exited.
    pub(super) fn release(&mut self, slot: u32) {
        self.free_slots.insert(slot);
    }

    /// Returns whether no slot is left for another thread.
    pub(crate) fn are_all_in_use(&self) -> bool {
        self.next_unused >= SLOTS_MAX && self.free_slots.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_reused_after_its_thread_exits() {
        let mut slots = SlotAllocator::with_allocated(2);
        assert_eq!(slots.allocate(), Some(2));
        slots.release(1);
        assert_eq!([slots.allocate(), slots.allocate()], [Some(1), Some(3)]);
    }

    #[test]
    fn sequential_threads_never_run_out_of_slots() {
        let mut slots = SlotAllocator::with_allocated(1);
        for _ in 0..3 * SLOTS_MAX {
            let slot = slots.allocate().unwrap();
            assert_eq!(slot, 1);
            slots.release(slot);
        }
    }

    #[test]
    fn a_forked_child_keeps_only_its_parents_slot() {
        let mut child = SlotAllocator::with_allocated(3).after_fork(1);
        assert_eq!([child.allocate(), child.allocate(), child.allocate()], [Some(0), Some(2), Some(3)]);
    }

    #[test]
    fn slots_are_limited_by_the_reserved_region() {
        let mut slots = SlotAllocator::with_allocated(SLOTS_MAX - 1);
        assert!(!slots.are_all_in_use());
        assert_eq!(slots.allocate(), Some(SLOTS_MAX - 1));
        assert!(slots.are_all_in_use());
        assert_eq!(slots.allocate(), None);
        slots.release(7);
        assert!(!slots.are_all_in_use());
    }
}
