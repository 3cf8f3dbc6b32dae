//! Injected calls that recreate a mapping with its protection, advice, locks and guard pages.

use std::ops::Range;

use machine::sys::pagemap;

use crate::arrive::huge_pages;
use crate::process::batch::SyscallBatch;
use crate::process::remote::{Injector, READ_WRITE, mmap_args};
use crate::process::tracee::TraceError;
use crate::travel::image::{Advice, Backing, Layout, Vma};
use crate::travel::pages::PageRun;

/// Maps one VMA as private anonymous memory, whatever it is at home.
pub fn map_anonymous(batch: &mut SyscallBatch, vma: &Vma) {
    let mut flags = libc::MAP_FIXED_NOREPLACE;
    if vma.backing == Backing::Stack {
        flags |= libc::MAP_GROWSDOWN | libc::MAP_STACK;
    }
    if vma.advice.no_reserve {
        flags |= libc::MAP_NORESERVE;
    }
    let args = mmap_args(vma.start, vma.len(), vma.protection, flags);
    batch.push_required("mapping memory", libc::SYS_mmap, args);
    apply_madvise(batch, vma);
}

/// Returns a writable mapping at a temporary address, in which the content of `vma` is collected before `mremap` moves
/// it to its final address. The kernel refuses writable mappings larger than the machine's memory, so sparse memory and
/// large address reservations get `MAP_NORESERVE`.
pub(crate) fn temporary_mapping(vma: &Vma, Range { start, end }: Range<u64>) -> Vma {
    let is_reservation = !vma.is_writable() && vma.len() >= NORESERVE_BYTES_MIN;
    let advice = Advice { no_reserve: vma.advice.no_reserve || is_reservation, ..Advice::default() };
    Vma { start, end, protection: READ_WRITE, advice, backing: vma.backing }
}

/// Restores the protection and advice of a mapping that `mremap` has moved from a temporary to its final address.
pub(crate) fn restore_vma_attributes(batch: &mut SyscallBatch, vma: &Vma) {
    let args = [vma.start, vma.len(), vma.protection.into()];
    if vma.is_executable() {
        // `PR_SET_MDWE` refuses this, and `merge_split_mappings` then recreates the mapping.
        batch.push_optional(libc::SYS_mprotect, args);
    } else {
        batch.push_required("setting memory protection", libc::SYS_mprotect, args);
    }
    apply_madvise(batch, vma);
}

/// Reapplies the `madvise` advice that the program has given.
pub fn apply_madvise(batch: &mut SyscallBatch, vma: &Vma) {
    let Advice { dont_fork, wipe_on_fork, dont_dump, huge, no_huge, no_reserve: _, locked: _, hints: _ } =
        vma.advice;
    let wanted = [
        (dont_fork, libc::MADV_DONTFORK),
        (wipe_on_fork, libc::MADV_WIPEONFORK),
        (dont_dump, libc::MADV_DONTDUMP),
        (huge, libc::MADV_HUGEPAGE),
        (no_huge, libc::MADV_NOHUGEPAGE),
    ];
    for (_, advice) in wanted.into_iter().filter(|(set, _)| *set) {
        // Advice does not affect content, so a kernel that lacks it only loses speed.
        batch.push_optional(libc::SYS_madvise, [vma.start, vma.len(), advice as u64]);
    }
}

/// Locks the mappings that were locked, as far as this node's limits allow. Call this last, because locked pages cannot
/// be dropped. It faults no pages in, because some may have to be fetched from home.
pub(crate) fn restore_mlocks(batch: &mut SyscallBatch, layout: &Layout) {
    for vma in layout.vmas.iter().filter(|vma| vma.advice.locked) {
        batch.push_optional(libc::SYS_mlock2, [vma.start, vma.len(), libc::MLOCK_ONFAULT.into()]);
    }
}

/// Discards pages, as if they had never been written, and prevents huge pages from populating them again. This also
/// works in locked mappings.
pub(crate) fn discard_pages(
    remote: &mut Injector<'_>,
    layout: &Layout,
    runs: &[PageRun],
) -> Result<(), TraceError> {
    huge_pages::prevent_thp_in_holes(remote, layout, runs)?;
    let mut batch = SyscallBatch::default();
    for run in runs {
        let args = [run.start, run.bytes() as u64, libc::MADV_DONTNEED_LOCKED as u64];
        batch.push_required("discarding pages", libc::SYS_madvise, args);
    }
    batch.run(remote)
}

/// Reinstalls guard pages, but only if this kernel's pagemap can report them; otherwise the program could not migrate
/// again. The program also runs without them.
pub fn install_guard_pages(remote: &mut Injector<'_>, layout: &Layout) -> Result<(), TraceError> {
    if pagemap::guard_category() == 0 {
        return Ok(());
    }
    let mut batch = SyscallBatch::default();
    for run in &layout.guards {
        batch.push_optional(libc::SYS_madvise, [run.start, run.bytes() as u64, MADV_GUARD_INSTALL]);
    }
    batch.run(remote)
}

/// Removes the guard pages of a mapping that a deputy has kept, since the body may have removed them. `MADV_DONTNEED`
/// does not.
pub(crate) fn remove_guard_pages(batch: &mut SyscallBatch, range: Range<u64>) {
    if pagemap::guard_category() != 0 {
        batch.push_optional(libc::SYS_madvise, [range.start, range.end - range.start, MADV_GUARD_REMOVE]);
    }
}

/// `MADV_GUARD_INSTALL` and `MADV_GUARD_REMOVE` (Linux 6.13), which the libc crate does not have yet.
const MADV_GUARD_INSTALL: u64 = 102;
const MADV_GUARD_REMOVE: u64 = 103;

/// Minimum size at which a non-writable mapping counts as an address reservation. Any machine can map less than this.
const NORESERVE_BYTES_MIN: u64 = 1 << 30;
