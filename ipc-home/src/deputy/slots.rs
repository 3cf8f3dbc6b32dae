//! Allocates the slots (numbered call buffers) of one process to its shadow threads, and reuses them when threads exit.
//!
//! Without reuse, a server that creates a thread per connection would run out of slots and leak a buffer per thread.

use std::collections::BTreeSet;

use migration::process::foothold::SLOTS_MAX;

/// The slot allocator of one process.
#[derive(Debug)]
pub(super) struct Slots {
    /// The lowest slot that has never been allocated.
    next: u32,
    /// The free slots below `next`.
    free: BTreeSet<u32>,
}

impl Slots {
    /// Creates an allocator in which the first `count` slots are in use.
    pub(super) fn given(count: u32) -> Slots {
        Slots { next: count, free: BTreeSet::new() }
    }

    /// Returns the allocator for a forked child, whose only thread keeps the slot `own` of its parent thread.
    pub(super) fn after_fork(&self, own: u32) -> Slots {
        Slots { next: self.next, free: (0..self.next).filter(|&slot| slot != own).collect() }
    }

    /// Allocates the lowest free slot, whose buffer is the most likely to be mapped already.
    pub(super) fn take(&mut self) -> Option<u32> {
        self.free.pop_first().or_else(|| {
            let slot = self.next;
            (slot < SLOTS_MAX).then(|| {
                self.next += 1;
                slot
            })
        })
    }

    /// Frees the slot of a thread that has exited.
    pub(super) fn give_back(&mut self, slot: u32) {
        self.free.insert(slot);
    }

    /// Returns whether no slot is left for another thread.
    pub(super) fn are_all_in_use(&self) -> bool {
        self.next >= SLOTS_MAX && self.free.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_used_again_once_its_thread_has_ended() {
        let mut slots = Slots::given(2);
        assert_eq!(slots.take(), Some(2));
        slots.give_back(1);
        assert_eq!([slots.take(), slots.take()], [Some(1), Some(3)]);
    }

    #[test]
    fn threads_without_end_one_after_another_never_run_out() {
        let mut slots = Slots::given(1);
        for _ in 0..3 * SLOTS_MAX {
            let slot = slots.take().unwrap();
            assert_eq!(slot, 1);
            slots.give_back(slot);
        }
    }

    #[test]
    fn the_child_of_a_fork_keeps_its_parents_number_and_no_other() {
        let mut child = Slots::given(3).after_fork(1);
        assert_eq!([child.take(), child.take(), child.take()], [Some(0), Some(2), Some(3)]);
    }

    #[test]
    fn there_are_no_more_than_fit_the_foothold() {
        let mut slots = Slots::given(SLOTS_MAX - 1);
        assert!(!slots.are_all_in_use());
        assert_eq!(slots.take(), Some(SLOTS_MAX - 1));
        assert!(slots.are_all_in_use());
        assert_eq!(slots.take(), None);
        slots.give_back(7);
        assert!(!slots.are_all_in_use());
    }
}
