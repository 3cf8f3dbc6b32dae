//! Registers the mappings of a running process for write tracking.
//!
//! `mremap` unregisters the mapping that it moves, and any neighbour with which that merges. Their pages can keep the
//! write-protection bit although they become writable, and after a new registration no scan would report a write to them.
//! The program can call `mremap` at any moment, so every range that is passed to `UFFDIO_REGISTER` counts as stale, and
//! its protection is reset before the next scan.

use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use machine::sys::uffd::{self, RegisterMode};
use machine::sys::{kernel, pagemap};
use rangemap::RangeSet;
use syscalls::abi::USER_SPACE_END;

use super::history::WriteHistory;
use super::{DirtyTracker, gaps_in, overlaps_with};
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::{DirtyCriterion, PAGE};
use crate::travel::uffd_events::UffdEvents;

impl DirtyTracker {
    /// Registers the mappings of `layout` that are not registered, and marks them as stale.
    ///
    /// It registers large ranges, never a single mapping: the program may have resized it, and a partly registered mapping
    /// is split in two, which makes `mremap` fail. The ranges end only at mappings that must not be registered, and at
    /// registered ones with synced pages. `remapped` is as for [`DirtyTracker::reset_untrusted`].
    pub(super) fn register_new_vmas(&mut self, layout: &Layout, remapped: &RangeSet<u64>) {
        let Some(uffd) = self.uffd_events.as_deref().map(UffdEvents::uffd) else { return };
        // Registered memory accepts pages from home, so hold the lock: see `SharedWriteHistory::install_pages`.
        let mut history = self.write_history.lock();
        let remapped = remapped | &history.remapped_ranges;
        // On an old kernel the check would make a file's page count as written, and return home as a private copy. A
        // mapping that is wrongly taken to be registered waits for the next scan.
        let is_registered = |page| {
            (!kernel::has_async_write_tracking() && may_hold_file(layout, &remapped, page))
                || is_uffd_registered(&self.pagemap, uffd, page..page + PAGE)
        };
        let private = layout.vmas.iter().filter(|vma| !vma.is_shared()).map(|vma| vma.start..vma.end);
        let (mut kept, new): (Vec<_>, Vec<_>) = private.partition(|vma| is_registered(vma.start));
        if new.is_empty() {
            return;
        }
        kept.retain(|vma| self.synced_pages.overlaps(vma));
        let excluded = excluded_ranges(layout, self.dirty_criterion, &mut history);
        let mut registered = 0..0;
        for allowed in excluded.gaps(&(0..USER_SPACE_END)) {
            let first = new.partition_point(|vma| vma.end <= allowed.start);
            for vma in new[first..].iter().take_while(|vma| vma.start < allowed.end) {
                if vma.end.min(allowed.end) <= registered.end {
                    continue;
                }
                // The program may replace a mapping at which the range ends, and the new one is then split. Widening the
                // range once more detects that, and joins the parts.
                let mut range = widen(vma, &allowed, &kept, is_registered);
                while range != registered {
                    let first = layout.vmas.partition_point(|vma| vma.start < range.start);
                    let past_last = layout.vmas.partition_point(|vma| vma.start < range.end);
                    register_range(
                        uffd,
                        range.clone(),
                        layout.vmas.get(first..past_last).unwrap_or_default(),
                    );
                    registered = range;
                    range = widen(&registered, &allowed, &kept, is_registered);
                }
                self.synced_pages.remove(registered.clone());
                self.untrusted.insert(registered.clone());
            }
        }
    }

    /// Removes the untrusted write protection from the anonymous mappings of `layout`, as far as they are registered.
    /// `remapped` must have the ranges that were taken from the history since the layout was read.
    pub(super) fn reset_untrusted(&mut self, layout: &Layout, remapped: &RangeSet<u64>) {
        let Some(uffd) = self.uffd_events.as_deref().map(UffdEvents::uffd) else { return };
        for vma in layout.vmas.iter().filter(|vma| vma.backing == Backing::Anonymous) {
            // A file may be mapped there by now, whose pages would count as written if they lost their protection.
            let history = self.write_history.lock();
            let parts: Vec<_> = overlaps_with(&self.untrusted, &(vma.start..vma.end))
                .flat_map(|part| gaps_in(remapped, &part))
                .flat_map(|part| gaps_in(&history.remapped_ranges, &part))
                .collect();
            for part in parts {
                if uffd::write_protect(uffd, part.start, part.end - part.start, false).is_ok() {
                    self.untrusted.remove(part);
                }
            }
        }
    }
}

/// Returns whether a file is mapped at `page` in `layout`, or may have been mapped there since.
fn may_hold_file(layout: &Layout, remapped: &RangeSet<u64>, page: u64) -> bool {
    remapped.contains(&page) || layout.vmas_in(page..page + PAGE).any(|vma| vma.backing == Backing::HomeFile)
}

/// Extends a range in both directions, within `allowed`, up to the nearest of the sorted `kept` mappings whose facing page
/// is still registered.
fn widen(
    range: &Range<u64>,
    allowed: &Range<u64>,
    kept: &[Range<u64>],
    is_registered: impl Fn(u64) -> bool,
) -> Range<u64> {
    let below = kept[..kept.partition_point(|vma| vma.end <= range.start)].iter().rev().map(|vma| vma.end);
    let above = kept[kept.partition_point(|vma| vma.start < range.end)..].iter().map(|vma| vma.start);
    let start = below.take_while(|end| *end > allowed.start).find(|end| is_registered(end - PAGE));
    let end = above.take_while(|start| *start < allowed.end).find(|start| is_registered(*start));
    start.unwrap_or(allowed.start)..end.unwrap_or(allowed.end)
}

/// Returns the ranges that must not be registered.
fn excluded_ranges(layout: &Layout, criterion: DirtyCriterion, history: &mut WriteHistory) -> RangeSet<u64> {
    // The kernel's special mappings cannot be registered. A body's file mappings already are: registering them again for
    // writes only makes an old kernel (such as 6.1) stop reporting their missing pages, which would then read as zeros.
    // At home, such a kernel forbids writes to a protected page from another process, and homing's injected code is in a
    // private copy of a file page.
    let excludes_files =
        criterion == DirtyCriterion::WrittenSinceFetch || !kernel::has_async_write_tracking();
    let is_excluded = |vma: &&Vma| vma.is_shared() || (excludes_files && vma.backing == Backing::HomeFile);
    let mut excluded: RangeSet<u64> =
        layout.vmas.iter().filter(is_excluded).map(|vma| vma.start..vma.end).collect();
    excluded.extend(layout.special_vmas.iter().map(|vma| vma.start..vma.end));
    // If the layout is older than a mapping that replaces files, registering around those files would split it.
    let replaced = std::mem::take(&mut history.replaced_file_ranges);
    let replacing = replaced.iter().chain(history.file_ranges_being_replaced.iter()).cloned();
    excluded.extend(replacing.filter(|range| layout.vmas_in(range.clone()).any(Vma::is_file_backed)));
    excluded
}

/// Returns whether the mappings in a range are registered with the userfaultfd. The check does not protect any page.
/// Before Linux 6.7 it removes the protection of the range.
pub(super) fn is_uffd_registered(
    pagemap: &File,
    uffd: BorrowedFd<'_>,
    Range { start, end }: Range<u64>,
) -> bool {
    if !kernel::has_async_write_tracking() {
        return uffd::write_protect(uffd, start, end - start, false).is_ok();
    }
    pagemap::is_write_tracked(pagemap, start, end)
}

/// Registers a range that contains `vmas` for write tracking. The kernel rejects the whole range if one mapping can
/// never be written, such as a shared mapping of a read-only file. The range is then bisected to register as much as
/// possible. The scan detects mappings that remain unregistered.
fn register_range(uffd: BorrowedFd<'_>, range: Range<u64>, vmas: &[Vma]) {
    let Range { start, end } = range;
    if start >= end || uffd::register(uffd, start, end - start, RegisterMode::WriteProtect).is_ok() {
        return;
    }
    let (left, right) = vmas.split_at(vmas.len() / 2);
    if let (Some(_), Some(first)) = (left.first(), right.first()) {
        register_range(uffd, start..first.start, left);
        register_range(uffd, first.start..end, right);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_widened_to_the_nearest_mappings_that_are_still_registered() {
        let pages = |range: Range<u64>| range.start * PAGE..range.end * PAGE;
        let kept = [1..2, 10..12, 14..16, 30..32, 50..52].map(pages);
        let widened = |replaced: &[u64]| {
            widen(&pages(20..22), &pages(5..40), &kept, |page| !replaced.contains(&(page / PAGE)))
        };
        assert_eq!(widened(&[]), pages(16..30));
        assert_eq!(widened(&[15]), pages(12..30));
        assert_eq!(widened(&[11, 15, 30]), pages(5..40));
    }
}
