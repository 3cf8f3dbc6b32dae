//! The record of writes to a body's file mappings, and of changes to those mappings between two scans.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use machine::pid::LocalPid;
use machine::sys::Errno;
use machine::sys::pagemap::{self, PAGE_IS_WRITTEN, PRESENT, Query};
use parking_lot::{Mutex, MutexGuard};
use rangemap::RangeSet;

use super::{excluding_category, gaps_in};
use crate::travel::pages::{self, PageRun};

/// Remembers which pages of a body's file mappings were ever written. Scans clear the kernel's written bits, but such
/// pages still differ from the file at home.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    /// Pages that a scan has found to be written since they were fetched.
    pub(super) written: RangeSet<u64>,
    /// Ranges that were remapped since the last scan.
    pub(super) remapped_ranges: RangeSet<u64>,
    /// Ranges with file mappings that a call in progress replaces with anonymous memory.
    pub(super) file_ranges_being_replaced: RangeSet<u64>,
    /// Ranges in which anonymous memory has replaced file mappings since memory was last registered with the
    /// userfaultfd for write tracking.
    pub(super) replaced_file_ranges: RangeSet<u64>,
    /// Ranges that have become home-shared. `process_vm_readv` would wait for their pages for ever.
    never_served: RangeSet<u64>,
    /// The addresses that a migration is reading with `process_vm_readv`.
    being_read: Option<Range<u64>>,
    /// Whether pages may be shared since a `fork`. `process_vm_readv` would give the process its own copy of each.
    has_forked_pages: bool,
}

/// A write history shared between the code that maps files for a body and the code that scans its pages.
#[derive(Clone, Debug, Default)]
pub struct SharedWriteHistory(Arc<Mutex<WriteHistory>>);

impl SharedWriteHistory {
    /// Records that `range` now holds a different mapping.
    pub fn mark_remapped(&self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let mut written = self.lock();
        written.written.remove(range.clone());
        written.remapped_ranges.insert(range);
    }

    /// Records that anonymous memory is about to be mapped over `range`, which has file mappings.
    pub fn begin_file_replacement(&self, range: Range<u64>) {
        if !range.is_empty() {
            self.lock().file_ranges_being_replaced.insert(range);
        }
    }

    /// Records that the `mmap` announced by [`SharedWriteHistory::begin_file_replacement`] has returned, so anonymous
    /// memory may now have replaced the file mappings in `range`.
    pub fn end_file_replacement(&self, range: Range<u64>) {
        if !range.is_empty() {
            let mut history = self.lock();
            history.file_ranges_being_replaced.remove(range.clone());
            history.replaced_file_ranges.insert(range);
        }
    }

    /// Installs missing pages from `start` on by calling `copy`, which returns how many bytes it has installed. Earlier
    /// writes to those pages were discarded and are forgotten. The lock keeps a scan from running in between and
    /// mistaking a write after the copy for one before it. It also keeps memory from being registered for tracking, so
    /// `copy` can check what is mapped and rely on the result.
    ///
    /// # Errors
    /// Returns the error of `copy`, which must then have installed nothing.
    pub fn install_pages(
        &self,
        start: u64,
        copy: impl FnOnce() -> Result<usize, Errno>,
    ) -> Result<usize, Errno> {
        let mut written = self.lock();
        let bytes = copy()?;
        if bytes > 0 {
            written.written.remove(start..start + bytes as u64);
            written.remapped_ranges.insert(start..start + bytes as u64);
        }
        Ok(bytes)
    }

    /// Announces a home-shared mapping in `range`, where a scan may just have found other pages. Returns false if it
    /// must not be created now, because those pages are being read.
    #[must_use]
    pub fn forbid_blocking_reads(&self, range: Range<u64>) -> bool {
        let mut history = self.lock();
        let is_read =
            history.being_read.as_ref().is_some_and(|read| read.start < range.end && range.start < read.end);
        if !is_read && !range.is_empty() {
            history.never_served.insert(range);
        }
        !is_read
    }

    /// Reads pages of a running process like [`pages::read`], but never waits for a home-shared page or copies a
    /// page that it shares with its parent or child.
    ///
    /// # Errors
    /// Fails if the process has exited or a page is no longer mapped.
    pub fn read_pages(&self, pid: LocalPid, memory: &File, runs: &[PageRun]) -> io::Result<Vec<u8>> {
        let ranges = || runs.iter().map(|run| run.start..run.start + run.bytes() as u64);
        let mut history = self.lock();
        if history.has_forked_pages || ranges().any(|range| history.never_served.overlaps(&range)) {
            drop(history);
            return pages::read_through_proc(memory, runs);
        }
        history.being_read = ranges().reduce(|all, next| all.start.min(next.start)..all.end.max(next.end));
        drop(history);
        let data = pages::read(pid, memory, runs);
        self.lock().being_read = None;
        data
    }

    /// Returns the pages in a file mapping of a body that are present and were never written since they were fetched.
    pub(crate) fn clean_ranges(&self, pagemap: &File, range: Range<u64>) -> Result<Vec<Range<u64>>, Errno> {
        // A scan that protects written pages records them under this lock.
        let written = self.lock();
        let protected = excluding_category(PAGE_IS_WRITTEN, Query { all_of: PRESENT, ..Query::default() });
        let regions = pagemap::scan(pagemap, range.start, range.end, protected)?;
        Ok(regions.iter().flat_map(|region| gaps_in(&written.written, &(region.start..region.end))).collect())
    }

    /// Records a `fork`, and returns a copy of the history for the child.
    #[must_use]
    pub fn fork(&self) -> SharedWriteHistory {
        let mut parent = self.lock();
        parent.has_forked_pages = true;
        let child = WriteHistory {
            written: parent.written.clone(),
            has_forked_pages: true,
            ..WriteHistory::default()
        };
        SharedWriteHistory(Arc::new(Mutex::new(child)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, WriteHistory> {
        self.0.lock()
    }
}
