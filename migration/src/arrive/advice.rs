//! Restores the final `madvise` state of an arriving process.
//!
//! New mappings get their advice when they are created. But the program may have changed the advice since then: during
//! the pre-copy or, for file mappings that a deputy keeps, at any time while it was away.

use crate::arrive::mappings::apply_madvise;
use crate::process::batch::SyscallBatch;
use crate::process::reserved_region::ReservedRegion;
use crate::travel::image::{Advice, Layout, Vma};

/// Sets or clears each kind of `madvise` advice, with one call for each run of consecutive mappings that have the same
/// value.
pub(crate) fn restore_madvise(batch: &mut SyscallBatch, layout: &Layout, reserved_region: ReservedRegion) {
    // A call may span unmapped addresses, but must not cover the kernel's or homing's own mappings.
    let foreign: Vec<u64> =
        layout.special_vmas.iter().map(|vma| vma.start).chain([reserved_region.range().start]).collect();
    let are_neighbours = |one: &Vma, next: &Vma| !foreign.iter().any(|at| (one.end..next.start).contains(at));
    for kind in MADVISE_GETTERS {
        let is_same_run =
            |one: &Vma, next: &Vma| kind(&one.advice) == kind(&next.advice) && are_neighbours(one, next);
        for run in layout.vmas.chunk_by(is_same_run) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            let advice = kind(&first.advice).unsigned_abs().into();
            batch.push_optional(libc::SYS_madvise, [first.start, last.end - first.start, advice]);
        }
    }
    // Huge page advice cannot be cleared, so it is only set.
    let has_huge_page_advice = |vma: &Vma| vma.advice.huge || vma.advice.no_huge;
    for vma in layout.vmas.iter().filter(|vma| vma.is_file_backed() && has_huge_page_advice(vma)) {
        apply_madvise(batch, vma);
    }
}

/// For each kind of advice, a function that returns the `madvise` argument that restores it.
const MADVISE_GETTERS: [fn(&Advice) -> i32; 5] = [
    |advice| if advice.dont_fork { libc::MADV_DONTFORK } else { libc::MADV_DOFORK },
    |advice| if advice.wipe_on_fork { libc::MADV_WIPEONFORK } else { libc::MADV_KEEPONFORK },
    |advice| if advice.dont_dump { libc::MADV_DONTDUMP } else { libc::MADV_DODUMP },
    |advice| if advice.hints.mergeable { libc::MADV_MERGEABLE } else { libc::MADV_UNMERGEABLE },
    |advice| match (advice.hints.sequential, advice.hints.random) {
        (true, _) => libc::MADV_SEQUENTIAL,
        (_, true) => libc::MADV_RANDOM,
        _ => libc::MADV_NORMAL,
    },
];
