//! *Staging mappings*: mappings at temporary addresses in a deputy, which receive the anonymous memory of a body that
//! is returning home while it still runs elsewhere. Memory in such a mapping is called *staged*.
//!
//! The body's own addresses cannot be used until it is frozen, because files may still be mapped there whose pages are
//! fetched from the deputy. The memory is therefore mapped far away and finally moved into place with `mremap`, which
//! moves page tables and copies no pages.
//!
//! The distance is chosen so that the staging area avoids the body's mappings, and is the same for adjacent ranges
//! where possible. Memory keeps the page offset of the address at which it was first written, and adjacent mappings
//! with mismatched offsets never merge, so the program's own `mremap` across them would fail with EFAULT. For the same
//! reason, no mapping is assembled from both moved and new parts.

use std::io;
use std::ops::Range;

use rangemap::{RangeMap, RangeSet};

use crate::addresses::{STAGING_AREA_END, STAGING_AREA_START, staging_offsets};
use crate::arrive::huge_pages;
use crate::arrive::mappings::{map_anonymous, restore_vma_attributes, temporary_mapping};
use crate::arrive::stub::BuildError;
use crate::process::batch::SyscallBatch;
use crate::process::remote::{Injector, mremap_args};
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::{PAGE, PageRun};

/// The mappings at temporary addresses in which one deputy collects its returning body's memory, indexed by final
/// address.
#[derive(Debug, Default)]
pub struct StagingMap {
    /// The distance from each final address range to the temporary address that holds its memory.
    shifts: RangeMap<u64, i64>,
    /// The temporary address ranges that are in use.
    occupied: RangeSet<u64>,
}

/// Memory whose final range is `[start, end)` and that is currently mapped at `staged_at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedRange {
    /// Final start address.
    pub start: u64,
    /// Final end address (exclusive).
    pub end: u64,
    /// The temporary address at which the memory is mapped until the body has returned home.
    pub staged_at: u64,
}

impl StagingMap {
    /// Returns the final and the temporary address of each range of returning memory.
    #[must_use]
    pub fn ranges(&self) -> Vec<StagedRange> {
        let to_range = |(part, distance): (&Range<u64>, &i64)| StagedRange {
            start: part.start,
            end: part.end,
            staged_at: part.start.wrapping_add_signed(*distance),
        };
        self.shifts.iter().map(to_range).collect()
    }

    /// Creates mappings at temporary addresses for the layout's anonymous memory that has none yet. The pages of
    /// `holes` stay unpopulated.
    ///
    /// # Errors
    /// Fails if the deputy dies or the program has mapped something in the staging area.
    pub fn map_missing(
        &mut self,
        remote: &mut Injector<'_>,
        layout: &Layout,
        holes: &[PageRun],
    ) -> Result<(), BuildError> {
        self.check_conflicts(layout)?;
        let anonymous = layout.vmas.iter().filter(|vma| vma.backing == Backing::Anonymous);
        self.map_unstaged_parts(remote, layout, anonymous)?;
        let staged = |hole: &PageRun| Some(hole.start.wrapping_add_signed(*self.shifts.get(&hole.start)?));
        Ok(huge_pages::no_thp_at_pages(remote, &holes.iter().filter_map(staged).collect::<Vec<_>>())?)
    }

    /// Fails if the program has since mapped something at the temporary addresses that hold its returning memory. The
    /// next attempt avoids them.
    pub(crate) fn check_conflicts(&self, layout: &Layout) -> io::Result<()> {
        if layout.vmas.iter().any(|vma| self.occupied.overlaps(&(vma.start..vma.end))) {
            return Err(io::Error::other(
                "the program has just mapped memory where homing holds its returning pages; try again",
            ));
        }
        // Staged pages cannot become part of a stack, and would be lost.
        let is_staged = |vma: &Vma| self.shifts.overlaps(&(vma.start..vma.end));
        if layout.vmas.iter().any(|vma| vma.backing == Backing::Stack && is_staged(vma)) {
            return Err(io::Error::other(
                "a stack of the program has grown over memory that was already copied home",
            ));
        }
        Ok(())
    }

    /// Creates staging mappings for the parts of `vmas` that have none yet.
    fn map_unstaged_parts<'v>(
        &mut self,
        remote: &mut Injector<'_>,
        layout: &Layout,
        vmas: impl Iterator<Item = &'v Vma>,
    ) -> Result<(), TraceError> {
        let (mut batch, mut parts) = (SyscallBatch::default(), Vec::new());
        for vma in vmas {
            let gaps: Vec<_> = self.shifts.gaps(&(vma.start..vma.end)).collect();
            for part in gaps {
                let Some(staging_range) = self.reserve_staging_range(&part, layout) else { continue };
                // This is exactly one call per part, since a staging mapping has no advice.
                map_anonymous(&mut batch, &temporary_mapping(vma, staging_range.clone()));
                parts.push((part, staging_range));
            }
        }
        // If mapping a part failed, the memory there belongs to the program. Forget the part, so that `clear` does not
        // unmap it.
        let mut parts = parts.into_iter();
        batch.run_reporting(remote, |mapped| {
            if let Some((part, staging_range)) = parts.next().filter(|_| mapped.is_err()) {
                self.shifts.remove(part);
                self.occupied.remove(staging_range);
            }
        })
    }

    /// Chooses and records the temporary address for a range, next to that of an adjacent range if possible.
    fn reserve_staging_range(&mut self, part: &Range<u64>, layout: &Layout) -> Option<Range<u64>> {
        let neighbours = [part.start.wrapping_sub(1), part.end].map(|at| self.shifts.get(&at).copied());
        let mut distances = neighbours.into_iter().flatten().chain(staging_offsets());
        let (distance, staging_range) = distances.find_map(|distance| {
            let range = part.start.checked_add_signed(distance)?..part.end.checked_add_signed(distance)?;
            let is_in_area = STAGING_AREA_START <= range.start && range.end <= STAGING_AREA_END;
            let is_free = is_in_area && !self.occupied.overlaps(&range) && !is_near_mapping(&range, layout);
            is_free.then_some((distance, range))
        })?;
        self.shifts.insert(part.clone(), distance);
        self.occupied.insert(staging_range.clone());
        Some(staging_range)
    }

    /// Creates these mappings at their final addresses. If any part of a mapping is staged, the rest is staged too and
    /// all of it is moved.
    ///
    /// # Errors
    /// Fails if the deputy dies.
    pub(crate) fn move_into_place(
        &mut self,
        remote: &mut Injector<'_>,
        layout: &Layout,
        vmas: &[Vma],
    ) -> Result<(), TraceError> {
        let is_staged =
            |vma: &&Vma| vma.backing == Backing::Anonymous && self.shifts.overlaps(&(vma.start..vma.end));
        let (staged, new): (Vec<&Vma>, Vec<&Vma>) = vmas.iter().partition(is_staged);
        self.map_unstaged_parts(remote, layout, staged.iter().copied())?;
        let (mut moves, mut other_calls) = (SyscallBatch::default(), SyscallBatch::default());
        new.into_iter().for_each(|vma| map_anonymous(&mut other_calls, vma));
        let mut moved = Vec::new();
        for vma in staged {
            let range = vma.start..vma.end;
            // A mapping that consists of several parts is merged afterwards.
            for (part, distance) in self.shifts.overlapping(&range) {
                let part = vma.subrange(part.start.max(vma.start), part.end.min(vma.end));
                let staged_at = part.start.wrapping_add_signed(*distance);
                moves.push_optional(libc::SYS_mremap, mremap_args(staged_at, part.len(), part.start));
                moved.push((staged_at, part));
            }
            for gap in self.shifts.gaps(&range) {
                map_anonymous(&mut other_calls, &temporary_mapping(vma, gap));
            }
            restore_vma_attributes(&mut other_calls, vma);
        }
        let mut results = Vec::new();
        moves.run_reporting(remote, |result| results.push(result.is_ok()))?;
        for ((staged_at, part), has_moved) in moved.into_iter().zip(results) {
            // `mremap` fails if the kernel did not merge parts that were staged at different times.
            if !has_moved {
                StagingMap::mremap_in_parts(remote, staged_at, &part)?;
            }
            self.shifts.remove(part.start..part.end);
            self.occupied.remove(staged_at..staged_at + part.len());
        }
        other_calls.run(remote)
    }

    /// Moves a range by halving it until `mremap` succeeds, in the worst case page by page.
    fn mremap_in_parts(remote: &mut Injector<'_>, staged_at: u64, vma: &Vma) -> Result<(), TraceError> {
        let mut parts = vec![(0, vma.len())];
        while let Some((offset, size)) = parts.pop() {
            let args = mremap_args(staged_at + offset, size, vma.start + offset);
            if remote.call(libc::SYS_mremap, args)?.is_ok() {
                continue;
            }
            let half = size / 2 / PAGE * PAGE;
            if half == 0 {
                remote.call_checked("moving returned memory to its final address", libc::SYS_mremap, args)?;
                continue;
            }
            parts.push((offset, half));
            parts.push((offset + half, size - half));
        }
        Ok(())
    }

    /// Unmaps the returning memory that is still at temporary addresses.
    ///
    /// # Errors
    /// Fails if the deputy dies.
    pub fn clear(&mut self, remote: &mut Injector<'_>) -> Result<(), TraceError> {
        for StagedRange { start, end, staged_at } in self.ranges() {
            remote.call_checked("unmapping temporary memory", libc::SYS_munmap, [staged_at, end - start])?;
        }
        *self = StagingMap::default();
        Ok(())
    }

    /// Returns whether this is one of the temporary addresses that hold returning memory.
    #[must_use]
    pub fn contains(&self, address: u64) -> bool {
        self.occupied.contains(&address)
    }
}

/// Returns whether a range overlaps a mapping, or lies where the program's next mappings are likely to be.
fn is_near_mapping(staging_range: &Range<u64>, layout: &Layout) -> bool {
    let (start, end) = (staging_range.start - MAPPING_GROWTH_BYTES, staging_range.end + MAPPING_GROWTH_BYTES);
    layout.vmas_in(start..end).next().is_some()
        || layout.special_vmas.iter().any(|vma| start < vma.end && vma.start < end)
}

/// Distance kept from the program's mappings, so that they can grow while memory is copied.
const MAPPING_GROWTH_BYTES: u64 = 16 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(starts: &[u64]) -> Layout {
        let vma = |start: &u64| Vma {
            start: *start,
            end: start + (1 << 30),
            protection: 3,
            backing: Backing::Anonymous,
            advice: Default::default(),
        };
        Layout { vmas: starts.iter().map(vma).collect(), ..Layout::default() }
    }

    #[test]
    fn a_stack_over_staged_memory_is_refused() {
        let mut layout = layout(&[1 << 40]);
        let mut staging = StagingMap::default();
        staging.reserve_staging_range(&(layout.vmas[0].start..layout.vmas[0].end), &layout).expect("a place");
        staging.check_conflicts(&layout).unwrap();
        layout.vmas[0].backing = Backing::Stack;
        assert!(staging.check_conflicts(&layout).is_err());
    }

    #[test]
    fn memory_at_any_address_is_staged_apart_from_the_program() {
        // Every tebibyte has a mapping, so the first choice is always occupied.
        let layout = layout(&(0..128).map(|number| number << 40).collect::<Vec<_>>());
        let mut staging = StagingMap::default();
        let reserve = |vma: &Vma| {
            staging
                .reserve_staging_range(&(vma.start..vma.end), &layout)
                .expect("no staging address was found")
        };
        let mut places: Vec<_> = layout.vmas.iter().map(reserve).collect();
        places.sort_by_key(|place| place.start);
        assert!(places.is_sorted_by(|below, above| below.end <= above.start));
        assert!(places.iter().all(|place| staging.contains(place.start) && staging.contains(place.end - 1)));
        staging.check_conflicts(&layout).unwrap();
    }

    #[test]
    fn adjacent_ranges_stay_adjacent_and_a_later_collision_is_detected() {
        for start in [0x40_0000, 0x14f0_0000_0000, 0x2aaa_aaaa_b000, 0x5555_5555_4000, 0x7f00_0000_0000] {
            let (mut staging, own) = (StagingMap::default(), layout(&[start]));
            let staged_at = staging.reserve_staging_range(&(start..start + PAGE), &own).unwrap().start;
            staging.reserve_staging_range(&(start + PAGE..start + 3 * PAGE), &own).unwrap();
            assert_eq!(staging.ranges(), [StagedRange { start, end: start + 3 * PAGE, staged_at }]);
            assert!(staging.check_conflicts(&layout(&[staged_at + PAGE])).is_err());
        }
    }
}
