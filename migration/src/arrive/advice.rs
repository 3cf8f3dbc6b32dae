//! The final `madvise` state of a process that arrives.
//!
//! New mappings get their advice when they are made. But the program may have given or withdrawn advice since a mapping was made
//! here: during the pre-copy or, for the files that a deputy keeps, at any time while it was away.

use crate::arrive::mappings::advise;
use crate::process::batch::Batch;
use crate::process::foothold::Foothold;
use crate::travel::image::{Advice, Backing, Layout, Vma};

/// Sets or clears each kind of advice, with one call for each run of mappings that agree in it.
pub(crate) fn renew(batch: &mut Batch, layout: &Layout, foothold: Foothold) {
    // A call passes over unmapped addresses, but must not reach mappings that are not the program's.
    let foreign: Vec<u64> =
        layout.special.iter().map(|vma| vma.start).chain([foothold.range().start]).collect();
    let are_neighbours = |one: &Vma, next: &Vma| !foreign.iter().any(|at| (one.end..next.start).contains(at));
    for kind in KINDS {
        for run in layout
            .vmas
            .chunk_by(|one, next| kind(&one.advice) == kind(&next.advice) && are_neighbours(one, next))
        {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            let advice = kind(&first.advice).unsigned_abs().into();
            batch.attempt(libc::SYS_madvise, [first.start, last.end - first.start, advice, 0, 0, 0]);
        }
    }
    // Advice on huge pages cannot be cleared.
    let is_kept = |vma: &&Vma| matches!(vma.backing, Backing::Home | Backing::Shared { .. });
    for vma in layout.vmas.iter().filter(is_kept).filter(|vma| vma.advice.huge || vma.advice.no_huge) {
        advise(batch, vma);
    }
}

/// For each kind, the argument of `madvise` that gives a mapping its state.
const KINDS: [fn(&Advice) -> i32; 5] = [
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
