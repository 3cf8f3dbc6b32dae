//! Dirty page tracking: finds the pages that the destination lacks, both while the process runs and once it is frozen.
//!
//! A scan write-protects the pages that it finds in the same pass (`PAGEMAP_SCAN` with a userfaultfd in asynchronous
//! mode), so a write between the scan and the reading of a page is found by the next scan. Older kernels need two
//! steps, see [`crate::travel::uffd_events`]. Protecting a mapping that is not registered yet (new, moved, or remapped
//! at the same addresses) fails with EPERM. The mapping is then registered and all of it counts as dirty, so no page is
//! assumed to be clean without a scan.

mod history;
mod registration;

pub use history::SharedWriteHistory;

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use machine::sys::pagemap::{
    self, FILE, PAGE_IS_WRITTEN, PRESENT, Query, Region, SWAPPED, ZERO, guard_category, without_guard_pages,
};
use machine::sys::{Errno, kernel};
use rangemap::RangeSet;

use crate::arrive::relayout::{LayoutStep, plan_layout_steps};
use crate::travel::holes::find_holes;
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::{DirtyCriterion, PAGE, PageRun, append_range, guards_in, populated_except};
use crate::travel::uffd_events::UffdEvents;
use registration::is_uffd_registered;
use syscalls::abi::USER_SPACE_END;

/// Whether the process is running, which determines what a round may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanPhase {
    /// The process is running, and only its anonymous memory is scanned. Private copies of file pages are few, and the
    /// pagemap of a file mapping is ambiguous while the program maps, drops and fetches pages.
    Running,
    /// The process is frozen, so the scan is complete and final.
    Frozen,
}

/// The result of a scan: the pages that the receiver must add, update or drop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PageChanges {
    /// Pages that the receiver lacks, or of which it has an outdated version.
    pub send: Vec<PageRun>,
    /// Pages that were sent earlier and have since been discarded by the process.
    pub discarded: Vec<PageRun>,
    /// One unpopulated page of each 2 MiB block that now gets its first pages but is not filled. The receiver keeps
    /// those blocks from becoming huge pages.
    pub huge_page_holes: Vec<PageRun>,
    /// Guard pages that the program has installed. Filled in only when the process is frozen.
    pub guards: Vec<PageRun>,
}

impl PageChanges {
    /// Returns the number of bytes to send.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.send.iter().map(|run| run.bytes() as u64).sum()
    }
}

/// Tracks the dirty pages of one process during one transfer.
#[derive(Debug)]
pub struct DirtyTracker {
    pagemap: File,
    dirty_criterion: DirtyCriterion,
    /// The userfaultfd that tracks writes. Without it no page is known to be clean, so nothing is sent before the
    /// freeze.
    uffd_events: Option<Arc<UffdEvents>>,
    excluded_pages: Vec<u64>,
    write_history: SharedWriteHistory,
    /// The layout that the receiver currently has.
    receiver_layout: Layout,
    /// Pages of which the receiver has some version.
    sent_pages: RangeSet<u64>,
    /// Pages that were up to date at the receiver at the last scan and are not known to have been written since.
    synced_pages: RangeSet<u64>,
    /// Ranges whose write protection must be [reset](registration) before it can be trusted. No page in them is synced.
    untrusted: RangeSet<u64>,
    /// The mappings that [`DirtyTracker::scan_ahead`] has scanned, for the final scan.
    scanned_ahead: Vec<(Vma, VmaContent)>,
}

/// The pages of a mapping whose content the receiver cannot get elsewhere, and the mapping's guard pages.
type VmaContent = (RangeSet<u64>, Vec<Range<u64>>);

impl DirtyTracker {
    /// Creates a tracker for a new transfer. `excluded_pages` are never sent; they hold homing's injected code.
    #[must_use]
    pub fn new(
        pagemap: File,
        criterion: DirtyCriterion,
        uffd_events: Option<Arc<UffdEvents>>,
        written: SharedWriteHistory,
        excluded_pages: Vec<u64>,
    ) -> DirtyTracker {
        // Every layout of this transfer is newer than these mappings.
        written.lock().replaced_file_ranges.clear();
        written.lock().remapped_ranges.clear();
        DirtyTracker {
            pagemap,
            dirty_criterion: criterion,
            uffd_events,
            excluded_pages,
            write_history: written,
            receiver_layout: Layout::default(),
            sent_pages: RangeSet::new(),
            synced_pages: RangeSet::new(),
            // An earlier transfer may have ended between registering a range and resetting it.
            untrusted: std::iter::once(0..USER_SPACE_END).collect(),
            scanned_ahead: Vec::new(),
        }
    }

    /// Scans every mapping of `layout` for changes. The receiver must get the layout before the changed pages.
    ///
    /// # Errors
    /// Returns the errno of the pagemap scan if the process has exited.
    pub fn scan(&mut self, layout: &Layout, phase: ScanPhase) -> Result<PageChanges, Errno> {
        let remapped = self.mark_remapped_stale();
        let mut scanned_ahead = std::mem::take(&mut self.scanned_ahead);
        self.update_layout(layout);
        if phase == ScanPhase::Running {
            self.register_new_vmas(layout, &remapped);
            self.reset_untrusted(layout, &remapped);
        }
        let mut changes = PageChanges::default();
        if phase == ScanPhase::Frozen {
            // The guard pages in anonymous memory are found by the content scan.
            for vma in layout.vmas.iter().filter(|vma| vma.is_file_backed()) {
                changes.guards.extend(guards_in(&self.pagemap, vma)?);
            }
        }
        for vma in layout.vmas.iter().filter(|vma| !vma.is_shared()) {
            if phase == ScanPhase::Running && vma.backing != Backing::Anonymous {
                continue;
            }
            let ahead = scanned_ahead.iter().position(|(scanned, _)| scanned == vma);
            let scanned = match ahead.filter(|_| phase == ScanPhase::Frozen) {
                Some(index) => Some(scanned_ahead.swap_remove(index).1),
                None => self.scan_vma(vma, phase)?,
            };
            let Some((mut content, guards)) = scanned else { continue };
            append_runs(&mut changes.send, content.iter().flat_map(|part| gaps_in(&self.synced_pages, part)));
            if vma.backing != Backing::HomeFile {
                find_holes(&mut changes.huge_page_holes, vma, &content, &self.sent_pages);
            }
            if phase == ScanPhase::Frozen {
                // Guard pages lose their content anyway, so they need not be listed as discarded.
                content.extend(guards.iter().cloned());
                append_runs(&mut changes.guards, guards);
                let sent = overlaps_with(&self.sent_pages, &(vma.start..vma.end));
                append_runs(&mut changes.discarded, sent.flat_map(|part| gaps_in(&content, &part)));
            }
        }
        Ok(changes)
    }

    /// Begins the final scan of a frozen process before its final layout is known, because reading that takes as long as
    /// the scan. It covers the large anonymous mappings that the receiver already has, and returns their pages to send.
    /// The final scan reuses the results for mappings that have not changed, so they must not be written in between.
    pub fn scan_ahead(&mut self) -> Vec<PageRun> {
        self.mark_remapped_stale();
        let is_large = |vma: &&Vma| vma.backing == Backing::Anonymous && vma.len() >= SCAN_AHEAD_BYTES_MIN;
        let large: Vec<Vma> = self.receiver_layout.vmas.iter().filter(is_large).cloned().collect();
        let (mut send, mut scanned) = (Vec::new(), Vec::new());
        for vma in large {
            let Some((content, guards)) = self.scan_tracked_anonymous(&vma, ScanPhase::Frozen) else {
                continue;
            };
            // New pages wait for the layout, which must first keep sparse blocks from becoming huge pages.
            let sent = content.iter().flat_map(|part| overlaps_with(&self.sent_pages, part));
            append_runs(&mut send, sent.flat_map(|part| gaps_in(&self.synced_pages, &part)));
            scanned.push((vma, (content, guards)));
        }
        self.scanned_ahead = scanned;
        send
    }

    /// Records that these pages were read after the last scan and sent to the receiver.
    pub fn mark_sent(&mut self, runs: &[PageRun]) {
        for run in runs {
            self.sent_pages.insert(run.start..run.end());
            self.synced_pages.extend(self.untrusted.gaps(&(run.start..run.end())));
        }
    }

    /// Records that these pages were corrupted in transit. Unless they are resent, the next scan reports them.
    pub fn mark_corrupted(&mut self, runs: &[PageRun]) {
        for run in runs {
            self.synced_pages.remove(run.start..run.end());
        }
    }

    /// Marks the ranges that were remapped since the last call as stale, and returns them.
    fn mark_remapped_stale(&mut self) -> RangeSet<u64> {
        let remapped = std::mem::take(&mut self.write_history.lock().remapped_ranges);
        remapped.iter().for_each(|range| self.synced_pages.remove(range.clone()));
        remapped
    }

    /// Marks the written pages of a mapping as stale, and returns its content. Returns `None` for a mapping of a running
    /// process whose writes are not tracked.
    fn scan_vma(&mut self, vma: &Vma, phase: ScanPhase) -> Result<Option<VmaContent>, Errno> {
        if let Some(content) = self.scan_tracked_anonymous(vma, phase) {
            return Ok(Some(content));
        }
        if self.has_lost_registration(vma, phase) || !self.mark_written_stale(vma) {
            self.synced_pages.remove(vma.start..vma.end);
            if phase == ScanPhase::Running {
                return Ok(None);
            }
        }
        self.pages_to_send(vma).map(Some)
    }

    /// Returns whether a frozen process has an anonymous mapping that is no longer registered, on an older kernel. A scan
    /// there fails only if it finds a page to protect.
    fn has_lost_registration(&self, vma: &Vma, phase: ScanPhase) -> bool {
        let Some(uffd) = self.uffd_events.as_deref().map(UffdEvents::uffd) else { return false };
        phase == ScanPhase::Frozen
            && vma.backing == Backing::Anonymous
            && !kernel::has_async_write_tracking()
            && !is_uffd_registered(&self.pagemap, uffd, vma.start..vma.start + PAGE)
    }

    /// Does the work of [`DirtyTracker::scan_vma`] in one pass over the page tables, if the mapping is anonymous and the
    /// kernel tracks its writes by itself.
    fn scan_tracked_anonymous(&mut self, vma: &Vma, phase: ScanPhase) -> Option<VmaContent> {
        let is_supported = vma.backing == Backing::Anonymous && kernel::has_async_write_tracking();
        let uffd = self.uffd_events.as_deref().filter(|_| is_supported)?.uffd();
        let populated = Query { return_mask: PAGE_IS_WRITTEN | guard_category(), ..populated_except(ZERO) };
        let query = match phase {
            ScanPhase::Running => without_guard_pages(Query { write_protect: Some(uffd), ..populated }),
            ScanPhase::Frozen if is_uffd_registered(&self.pagemap, uffd, vma.start..vma.end) => populated,
            ScanPhase::Frozen => return None,
        };
        // The lock is held for the same reason as in `mark_written_stale`.
        let mut history = self.write_history.lock();
        let Ok(regions) = pagemap::scan(&self.pagemap, vma.start, vma.end, query) else {
            // The scan may have protected written pages before it failed.
            self.synced_pages.remove(vma.start..vma.end);
            return None;
        };
        let (mut populated, mut guards) = (Vec::<Range<u64>>::new(), Vec::new());
        for Region { start, end, categories } in regions {
            if categories & guard_category() != 0 {
                guards.push(start..end);
                continue;
            }
            match populated.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => populated.push(start..end),
            }
            if categories & PAGE_IS_WRITTEN != 0 {
                self.synced_pages.remove(start..end);
                if self.dirty_criterion == DirtyCriterion::WrittenSinceFetch && phase == ScanPhase::Running {
                    history.written.insert(start..end);
                }
            }
        }
        let mut content: RangeSet<u64> = populated.into_iter().collect();
        self.excluded_pages.iter().for_each(|page| content.remove(*page..page + PAGE));
        Some((content, guards))
    }

    /// Adopts a new layout and marks as stale every range that the receiver will unmap for it. That can include
    /// mappings that were never unmapped here, because reading the mappings of a running process is not atomic.
    fn update_layout(&mut self, layout: &Layout) {
        for step in plan_layout_steps(&self.receiver_layout.vmas, &layout.vmas) {
            if let LayoutStep::Unmap(start, end) = step {
                self.synced_pages.remove(start..end);
            }
        }
        self.receiver_layout.clone_from(layout);
    }

    /// Marks written pages as stale and write-protects them again. Returns false if the mapping is not registered.
    fn mark_written_stale(&mut self, vma: &Vma) -> bool {
        let Some(uffd) = self.uffd_events.as_deref().map(UffdEvents::uffd) else { return false };
        let protect = Query { write_protect: Some(uffd), ..self.written_pages_query(vma) };
        // Hold the lock: a child forked between the scan and the history update would inherit neither record of the
        // write.
        let mut history = self.write_history.lock();
        let Ok(written) = pagemap::scan(&self.pagemap, vma.start, vma.end, protect) else { return false };
        for Region { start, end, .. } in written {
            self.synced_pages.remove(start..end);
            // Record the write whatever the backing was, because a file may be mapped there by now.
            if self.dirty_criterion == DirtyCriterion::WrittenSinceFetch {
                history.written.insert(start..end);
            }
        }
        true
    }

    fn pages_to_send(&mut self, vma: &Vma) -> Result<VmaContent, Errno> {
        let scan = |query| pagemap::scan(&self.pagemap, vma.start, vma.end, query);
        let in_memory = without_guard_pages(Query { any_of: PRESENT | SWAPPED, ..Query::default() });
        let mut content = RangeSet::new();
        let mut guards = Vec::new();
        match (vma.backing, self.dirty_criterion) {
            (Backing::HomeFile, DirtyCriterion::WrittenSinceFetch) => {
                let dirty = scan(Query { all_of: in_memory.all_of | PAGE_IS_WRITTEN, ..in_memory })?;
                content.extend(dirty.iter().map(|region| region.start..region.end));
                let history = self.write_history.lock();
                for region in scan(in_memory)? {
                    content.extend(overlaps_with(&history.written, &(region.start..region.end)));
                }
            }
            (Backing::HomeFile, DirtyCriterion::CopyOnWrite) => {
                let copied = excluding_category(FILE, in_memory);
                for region in scan(Query { return_mask: SWAPPED, ..copied })? {
                    content.insert(region.start..region.end);
                    // A page reported as swapped may be the write-protection marker of a private copy that was dropped.
                    // Reading it then yields the file's content again, so it must be resent.
                    if region.categories & SWAPPED != 0 {
                        self.synced_pages.remove(region.start..region.end);
                    }
                }
            }
            (Backing::Shared { .. } | Backing::HomeShared, _) => {}
            (Backing::Anonymous | Backing::Stack, _) => {
                for region in scan(Query { return_mask: guard_category(), ..populated_except(ZERO) })? {
                    match region.categories {
                        0 => content.insert(region.start..region.end),
                        _ => guards.push(region.start..region.end),
                    }
                }
            }
        }
        for page in &self.excluded_pages {
            content.remove(*page..page + PAGE);
        }
        Ok((content, guards))
    }

    fn written_pages_query(&self, vma: &Vma) -> Query<'static> {
        let excluded = match (vma.backing, self.dirty_criterion) {
            (Backing::HomeFile, DirtyCriterion::CopyOnWrite) => FILE,
            (Backing::HomeFile, DirtyCriterion::WrittenSinceFetch) => 0,
            (Backing::Anonymous | Backing::Stack | Backing::Shared { .. } | Backing::HomeShared, _) => ZERO,
        };
        without_guard_pages(Query { all_of: PAGE_IS_WRITTEN | excluded, ..populated_except(excluded) })
    }
}

/// Returns `query` restricted to pages that are not in `category`.
fn excluding_category(category: u64, query: Query<'_>) -> Query<'_> {
    Query { inverted: query.inverted | category, all_of: query.all_of | category, ..query }
}

/// Size from which a mapping is worth [scanning ahead](DirtyTracker::scan_ahead).
const SCAN_AHEAD_BYTES_MIN: u64 = 16 << 20;

/// Returns the parts of `range` that are in `set`.
fn overlaps_with<'s>(
    set: &'s RangeSet<u64>,
    range: &Range<u64>,
) -> impl Iterator<Item = Range<u64>> + use<'s> {
    let Range { start, end } = *range;
    set.overlapping(start..end).map(move |part| part.start.max(start)..part.end.min(end))
}

/// Returns the parts of `range` that are not in `set`.
fn gaps_in(set: &RangeSet<u64>, range: &Range<u64>) -> Vec<Range<u64>> {
    set.gaps(range).collect()
}

/// Appends ranges of one mapping as runs; those of different mappings are never joined, since they are written in
/// different ways.
fn append_runs(to: &mut Vec<PageRun>, ranges: impl IntoIterator<Item = Range<u64>>) {
    let mut vma_runs = Vec::new();
    for range in ranges {
        append_range(&mut vma_runs, range.start, range.end);
    }
    to.append(&mut vma_runs);
}
