//! Frees a deputy's copy of migrated memory: it is moved aside at once and then unmapped gradually.
//!
//! The kernel takes about 0.09 ms to free a mebibyte, and the deputy cannot execute forwarded calls during that time.
//! Moving a gibibyte takes 0.3 ms if whole page tables move, and 4 ms if the kernel has to clear the write tracking of
//! each page. No child inherits the moved memory, and a return home unmaps it like everything else that does not belong
//! to the program.

use std::ops::Range;
use std::time::{Duration, Instant};

use machine::sys::Errno;

use crate::addresses::STAGING_AREA_START;
use crate::process::batch::SyscallBatch;
use crate::process::remote::{Injector, mremap_args};
use crate::process::reserved_region::ReservedRegion;
use crate::process::tracee::TraceError;
use crate::travel::image::Layout;
use crate::travel::layout::free_range_excluding;

/// The memory of one deputy that still has to be freed.
#[derive(Debug)]
pub struct DeferredUnmaps {
    to_free: Vec<Range<u64>>,
    /// The remaining free address range to which the deputy's unused mappings are moved until they are unmapped.
    spare_addresses: Range<u64>,
    /// Bytes to free per call. It adapts: small for populated memory, large for a mere reservation.
    chunk_bytes: u64,
}

impl Default for DeferredUnmaps {
    fn default() -> DeferredUnmaps {
        DeferredUnmaps { to_free: Vec::new(), spare_addresses: 0..0, chunk_bytes: UNMAP_CHUNK_BYTES_MIN }
    }
}

impl DeferredUnmaps {
    /// Chooses an address range next to the reserved region that can hold all private memory of the layout. The range
    /// is empty if the address space is full.
    pub(crate) fn for_layout(layout: &Layout, reserved_region: ReservedRegion) -> DeferredUnmaps {
        let padded =
            |size: u64| if size < DEFERRED_UNMAP_BYTES_MIN { size } else { size + PAGE_TABLE_SPAN_BYTES };
        let bytes = layout.vmas.iter().map(|vma| padded(vma.end - vma.start)).sum();
        let start = free_range_excluding(layout, &reserved_region.range(), bytes);
        let free_space = start
            .map(|start| start..start.saturating_add(bytes))
            .filter(|free_space| free_space.end <= STAGING_AREA_START);
        DeferredUnmaps { spare_addresses: free_space.unwrap_or(0..0), ..DeferredUnmaps::default() }
    }

    /// Moves a range aside to be freed later. A small range is unmapped with the batch instead, and one that cannot be
    /// moved is unmapped immediately.
    pub(crate) fn defer_unmap(
        &mut self,
        remote: &mut Injector<'_>,
        batch: &mut SyscallBatch,
        from: Range<u64>,
    ) -> Result<(), TraceError> {
        let size = from.end - from.start;
        let start = align_like(self.spare_addresses.start, from.start);
        if size < DEFERRED_UNMAP_BYTES_MIN || self.spare_addresses.end.saturating_sub(start) < size {
            batch.push_optional(libc::SYS_munmap, [from.start, size]);
            return Ok(());
        }
        let moved_range = start..start + size;
        let moved = remote.call(libc::SYS_mremap, mremap_args(from.start, size, moved_range.start))?;
        if moved.is_err() {
            return unmap(remote, &from);
        }
        let args = [moved_range.start, size, libc::MADV_DONTFORK as u64];
        if remote.call(libc::SYS_madvise, args)?.is_err() {
            return unmap(remote, &moved_range);
        }
        self.spare_addresses.start = moved_range.end;
        self.to_free.push(moved_range);
        Ok(())
    }

    /// Returns whether all of the deputy's unused memory has been freed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.to_free.is_empty()
    }

    /// Returns whether any memory that is not yet freed overlaps this range.
    #[must_use]
    pub fn overlaps(&self, range: &Range<u64>) -> bool {
        self.to_free.iter().any(|moved_range| moved_range.start < range.end && range.start < moved_range.end)
    }

    /// Frees memory until `budget` is used up or none is left. At least one chunk is always freed.
    ///
    /// # Errors
    /// Fails if the deputy dies.
    pub fn free(&mut self, remote: &mut Injector<'_>, budget: Duration) -> Result<(), TraceError> {
        let started_at = Instant::now();
        loop {
            let Some(moved_range) = self.to_free.last_mut() else { return Ok(()) };
            let (chunk, chunk_started_at) = (split_off_end(moved_range, self.chunk_bytes), Instant::now());
            if moved_range.is_empty() {
                self.to_free.pop();
            }
            unmap(remote, &chunk)?;
            let is_quick = chunk_started_at.elapsed() < UNMAP_TIME_TARGET;
            self.chunk_bytes = if is_quick { self.chunk_bytes * 2 } else { self.chunk_bytes / 2 }
                .clamp(UNMAP_CHUNK_BYTES_MIN, UNMAP_CHUNK_BYTES_MAX);
            if started_at.elapsed() >= budget {
                return Ok(());
            }
        }
    }
}

/// Returns the first address from `lowest` on that has the same position in its page table as `model`. Only then can
/// `mremap` move page tables and huge pages whole.
fn align_like(lowest: u64, model: u64) -> u64 {
    lowest + model.wrapping_sub(lowest) % PAGE_TABLE_SPAN_BYTES
}

/// Splits at most `bytes` bytes off the end of a range.
fn split_off_end(moved_range: &mut Range<u64>, bytes: u64) -> Range<u64> {
    let start = moved_range.start.max(moved_range.end.saturating_sub(bytes));
    let chunk = start..moved_range.end;
    moved_range.end = start;
    chunk
}

/// Unmaps a range. A failure only leaks the memory until the process comes home or exits.
fn unmap(remote: &mut Injector<'_>, range: &Range<u64>) -> Result<(), TraceError> {
    let unmapped = remote.call(libc::SYS_munmap, [range.start, range.end - range.start])?;
    if let Err(Errno(errno)) = unmapped {
        tracing::warn!(errno, ?range, "cannot free a deputy's unused memory");
    }
    Ok(())
}

/// The range of addresses that one page table maps.
const PAGE_TABLE_SPAN_BYTES: u64 = 2 << 20;

/// Minimum size of an unused range that is moved to another address and unmapped later. Smaller ones take at most half
/// a millisecond to unmap.
const DEFERRED_UNMAP_BYTES_MIN: u64 = 6 << 20;

/// Minimum number of bytes that one `munmap` frees, which takes 0.1 ms if they are populated.
const UNMAP_CHUNK_BYTES_MIN: u64 = 1 << 20;

/// Maximum number of bytes that one `munmap` frees, meant for unpopulated ranges. It takes 6 ms if they are populated
/// after all.
const UNMAP_CHUNK_BYTES_MAX: u64 = 64 << 20;

/// The chunk size doubles if freeing a chunk took less than this, and halves otherwise.
const UNMAP_TIME_TARGET: Duration = Duration::from_micros(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::image::{Backing, Vma};

    fn layout(vmas: &[Range<u64>]) -> Layout {
        let vma = |range: &Range<u64>| Vma {
            start: range.start,
            end: range.end,
            protection: 3,
            backing: Backing::Anonymous,
            advice: Default::default(),
        };
        Layout { vmas: vmas.iter().map(vma).collect(), ..Layout::default() }
    }

    #[test]
    fn all_memory_fits_beside_the_reserved_region() {
        let layout = layout(&[0x40_0000..0x4040_0000, 0x7f00_0000_0000..0x7f20_0000_0000]);
        let reserved_region = ReservedRegion::find(&layout).expect("no space for the reserved region");
        let unused = DeferredUnmaps::for_layout(&layout, reserved_region);
        assert_eq!(
            unused.spare_addresses.end - unused.spare_addresses.start,
            0x4000_0000 + 0x20_0000_0000 + 2 * PAGE_TABLE_SPAN_BYTES
        );
        assert!(
            unused.spare_addresses.start >= reserved_region.range().end
                || unused.spare_addresses.end <= reserved_region.range().start
        );
    }

    #[test]
    fn a_range_that_would_reach_the_staging_area_is_not_used() {
        let layout = layout(&[0x40_0000..0x50_0000, 0x10_0000_0000..0x300_0000_0000]);
        let reserved_region = ReservedRegion::find(&layout).expect("no space for the reserved region");
        assert!(DeferredUnmaps::for_layout(&layout, reserved_region).spare_addresses.is_empty());
    }

    #[test]
    fn moved_memory_keeps_its_position_in_the_page_table() {
        assert_eq!(align_like(0x40_0000, 0x7f00_0020_0000), 0x40_0000);
        assert_eq!(align_like(0x40_0000, 0x7f00_0020_3000), 0x40_3000);
        assert_eq!(align_like(0x40_5000, 0x3000), 0x60_3000);
    }

    #[test]
    fn chunks_are_split_off_the_end() {
        let mut moved_range = 0x1000..0x5000;
        assert_eq!(split_off_end(&mut moved_range, 0x3000), 0x2000..0x5000);
        assert_eq!(split_off_end(&mut moved_range, 0x3000), 0x1000..0x2000);
        assert!(moved_range.is_empty());
    }

    #[test]
    fn overlap_with_pending_memory_is_detected() {
        let unused =
            DeferredUnmaps { to_free: vec![0x1000..0x2000, 0x8000..0x9000], ..DeferredUnmaps::default() };
        assert!(unused.overlaps(&(0x1fff..0x3000)) && unused.overlaps(&(0..0xffff)));
        assert!(!unused.overlaps(&(0x2000..0x8000)));
    }
}
