//! Fills empty anonymous memory of another process with `UFFDIO_COPY`.
//!
//! A write through `/proc/PID/mem` takes a page fault for each page and copies it twice, which makes the receiver of a
//! large transfer its bottleneck. The userfaultfd is bound to one address space like that file, and unlike a PID.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use machine::sys::uffd::{self, RegisterMode};
use rangemap::RangeSet;

use crate::travel::pages::PageRun;

/// Memory that is registered with a userfaultfd for missing pages, until this is dropped. Nothing serves those faults,
/// so the process must not touch the memory in the meantime.
#[derive(Debug)]
pub struct MemoryFiller {
    uffd: OwnedFd,
    ranges: RangeSet<u64>,
}

impl MemoryFiller {
    /// Registers ranges that consist of whole anonymous mappings, with the userfaultfd that `open_uffd` returns. Returns
    /// `None` if that fails or would not pay.
    ///
    /// Mappings that may become adjacent must be registered together. Otherwise their flags differ when they get their
    /// first pages, and the kernel never merges them afterwards.
    pub fn new(
        ranges: impl Iterator<Item = Range<u64>>,
        open_uffd: impl FnOnce() -> Option<OwnedFd>,
    ) -> Option<MemoryFiller> {
        let ranges: RangeSet<u64> = ranges.filter(|range| !range.is_empty()).collect();
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        if bytes < FILLED_BYTES_MIN || are_huge_pages_default() {
            return None;
        }
        let mut filler = MemoryFiller { uffd: open_uffd()?, ranges: RangeSet::new() };
        for Range { start, end } in ranges {
            filler.ranges.insert(start..end);
            uffd::register(filler.uffd.as_fd(), start, end - start, RegisterMode::Missing).ok()?;
        }
        Some(filler)
    }

    /// Installs the pages of `run` if it lies in the registered memory, and returns whether it does.
    ///
    /// # Errors
    /// Fails if a page is already present. The pages before it have then been installed.
    pub fn fill(&self, run: PageRun, data: &[u8]) -> io::Result<bool> {
        if self.ranges.get(&run.start).is_none_or(|range| range.end < run.end()) {
            return Ok(false);
        }
        uffd::copy_pages(self.uffd.as_fd(), run.start, data, false)?;
        Ok(true)
    }
}

impl Drop for MemoryFiller {
    fn drop(&mut self) {
        for range in self.ranges.iter() {
            // This fails only if the memory is no longer mapped.
            let _ = uffd::unregister(self.uffd.as_fd(), range.start, range.end - range.start);
        }
    }
}

/// Returns whether a page fault allocates a huge page where it can. That is faster, and `UFFDIO_COPY` never does it.
fn are_huge_pages_default() -> bool {
    fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled")
        .is_ok_and(|modes| modes.contains("[always]"))
}

/// Size of the memory from which registering it pays.
const FILLED_BYTES_MIN: u64 = 8 << 20;
