//! Frees a deputy's copy of migrated memory: it is moved aside at once and then unmapped gradually.
//!
//! The kernel takes about 0.09 ms to free a mebibyte, and the deputy cannot execute forwarded calls during that time.
//! Moving the memory takes only about 0.1 ms in total, since only page tables move. No child inherits the moved memory,
//! and a return home unmaps it like everything else that does not belong to the program.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::addresses::STAGED_LOW;
use crate::process::batch::Batch;
use crate::process::foothold::Foothold;
use crate::process::remote::{Remote, moving};
use crate::process::tracee::TraceError;
use crate::sys::Errno;
use crate::travel::image::Layout;
use crate::travel::layout::free_range_beside;

/// The memory of one deputy that still has to be freed.
#[derive(Debug)]
pub struct UnusedMemory {
    rest: Vec<Range<u64>>,
    /// The remaining free address range to which memory can be moved.
    room: Range<u64>,
    /// Bytes to free per call. It adapts: small for populated memory, large for a mere reservation.
    part: u64,
}

impl Default for UnusedMemory {
    fn default() -> UnusedMemory {
        UnusedMemory { rest: Vec::new(), room: 0..0, part: PART_MIN }
    }
}

impl UnusedMemory {
    /// Chooses an address range next to the reserved region that can hold all private memory of the layout. The range
    /// is empty if the address space is full.
    pub(crate) fn beside(layout: &Layout, foothold: Foothold) -> UnusedMemory {
        let bytes = layout.vmas.iter().map(|vma| vma.end - vma.start).sum();
        let start = free_range_beside(layout, &foothold.range(), bytes);
        let room =
            start.map(|start| start..start.saturating_add(bytes)).filter(|room| room.end <= STAGED_LOW);
        UnusedMemory { room: room.unwrap_or(0..0), ..UnusedMemory::default() }
    }

    /// Moves a range aside to be freed later. A small range is unmapped with the batch instead, and one that cannot be
    /// moved is unmapped immediately.
    pub(crate) fn take(
        &mut self,
        remote: &mut Remote<'_>,
        batch: &mut Batch,
        from: Range<u64>,
    ) -> Result<(), TraceError> {
        let size = from.end - from.start;
        if size < MOVED_BYTES_MIN || self.room.end - self.room.start < size {
            batch.attempt(libc::SYS_munmap, [from.start, size, 0, 0, 0, 0]);
            return Ok(());
        }
        let place = self.room.start..self.room.start + size;
        let moved = remote.call(libc::SYS_mremap, moving(from.start, size, place.start))?;
        if moved.is_err() {
            return unmap(remote, &from);
        }
        let args = [place.start, size, libc::MADV_DONTFORK as u64, 0, 0, 0];
        if remote.call(libc::SYS_madvise, args)?.is_err() {
            return unmap(remote, &place);
        }
        self.room.start = place.end;
        self.rest.push(place);
        Ok(())
    }

    /// Returns whether all memory has been freed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns whether any memory that is not yet freed overlaps this range.
    #[must_use]
    pub fn overlap(&self, range: &Range<u64>) -> bool {
        self.rest.iter().any(|place| place.start < range.end && range.start < place.end)
    }

    /// Frees memory until `budget` is used up or none is left. At least one chunk is always freed.
    ///
    /// # Errors
    /// Fails if the deputy dies.
    pub fn free(&mut self, remote: &mut Remote<'_>, budget: Duration) -> Result<(), TraceError> {
        let began = Instant::now();
        loop {
            let Some(place) = self.rest.last_mut() else { return Ok(()) };
            let (part, started) = (cut(place, self.part), Instant::now());
            if place.is_empty() {
                self.rest.pop();
            }
            unmap(remote, &part)?;
            let is_quick = started.elapsed() < PART_TIME;
            self.part = if is_quick { self.part * 2 } else { self.part / 2 }.clamp(PART_MIN, PART_MAX);
            if began.elapsed() >= budget {
                return Ok(());
            }
        }
    }
}

/// Splits at most `bytes` bytes off the end of a range.
fn cut(place: &mut Range<u64>, bytes: u64) -> Range<u64> {
    let start = place.start.max(place.end.saturating_sub(bytes));
    let part = start..place.end;
    place.end = start;
    part
}

/// Unmaps a range. A failure only leaks the memory until the process comes home or exits.
fn unmap(remote: &mut Remote<'_>, range: &Range<u64>) -> Result<(), TraceError> {
    let unmapped = remote.call(libc::SYS_munmap, [range.start, range.end - range.start, 0, 0, 0, 0])?;
    if let Err(Errno(errno)) = unmapped {
        tracing::warn!(errno, ?range, "cannot free a deputy's unused memory");
    }
    Ok(())
}

/// Minimum size of a range that is moved aside. Smaller ones take at most half a millisecond to unmap.
const MOVED_BYTES_MIN: u64 = 6 << 20;

/// Minimum chunk size, which takes 0.1 ms to free if it is populated.
const PART_MIN: u64 = 1 << 20;

/// Maximum chunk size, meant for reservations. It takes 6 ms to free if it is populated after all.
const PART_MAX: u64 = 64 << 20;

/// The chunk size doubles if freeing a chunk took less than this, and halves otherwise.
const PART_TIME: Duration = Duration::from_micros(100);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::image::{Backing, Vma};

    fn layout(vmas: &[Range<u64>]) -> Layout {
        let vma = |range: &Range<u64>| Vma {
            start: range.start,
            end: range.end,
            protection: 3,
            backing: Backing::Zero,
            advice: Default::default(),
        };
        Layout { vmas: vmas.iter().map(vma).collect(), ..Layout::default() }
    }

    #[test]
    fn there_is_room_for_everything_beside_the_foothold() {
        let layout = layout(&[0x40_0000..0x4040_0000, 0x7f00_0000_0000..0x7f20_0000_0000]);
        let foothold = Foothold::find(&layout).expect("no space for the reserved region");
        let unused = UnusedMemory::beside(&layout, foothold);
        assert_eq!(unused.room.end - unused.room.start, 0x4000_0000 + 0x20_0000_0000);
        assert!(unused.room.start >= foothold.range().end || unused.room.end <= foothold.range().start);
    }

    #[test]
    fn what_would_reach_into_the_stage_has_no_room() {
        let layout = layout(&[0x40_0000..0x50_0000, 0x10_0000_0000..0x300_0000_0000]);
        let foothold = Foothold::find(&layout).expect("no space for the reserved region");
        assert!(UnusedMemory::beside(&layout, foothold).room.is_empty());
    }

    #[test]
    fn a_place_is_cut_from_its_end() {
        let mut place = 0x1000..0x5000;
        assert_eq!(cut(&mut place, 0x3000), 0x2000..0x5000);
        assert_eq!(cut(&mut place, 0x3000), 0x1000..0x2000);
        assert!(place.is_empty());
    }

    #[test]
    fn what_is_buried_is_in_nobodys_way() {
        let unused = UnusedMemory { rest: vec![0x1000..0x2000, 0x8000..0x9000], ..UnusedMemory::default() };
        assert!(unused.overlap(&(0x1fff..0x3000)) && unused.overlap(&(0..0xffff)));
        assert!(!unused.overlap(&(0x2000..0x8000)));
    }
}
