//! Staging mappings in a deputy, which receive a body's anonymous memory while the body still runs elsewhere.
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

use crate::addresses::{STAGED_END, STAGED_LOW, stage_distances};
use crate::arrive::huge_pages;
use crate::arrive::mappings::{map, restore, staging_mapping};
use crate::arrive::stub::BuildError;
use crate::process::batch::Batch;
use crate::process::remote::{Remote, mremap_args};
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::PageRun;

/// The staged memory of one deputy, indexed by final address.
#[derive(Debug, Default)]
pub struct Staging {
    /// The distance from each final range to its staging address.
    staged: RangeMap<u64, i64>,
    /// The address ranges that staging mappings occupy.
    occupied: RangeSet<u64>,
}

/// Memory whose final range is `[start, end)` and that is currently mapped at `staged_at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedRange {
    /// Final start address.
    pub start: u64,
    /// Final end address (exclusive).
    pub end: u64,
    /// Current start address in the staging area.
    pub staged_at: u64,
}

impl Staging {
    /// Returns all staged ranges with their current addresses.
    #[must_use]
    pub fn ranges(&self) -> Vec<StagedRange> {
        let to_range = |(part, distance): (&Range<u64>, &i64)| StagedRange {
            start: part.start,
            end: part.end,
            staged_at: part.start.wrapping_add_signed(*distance),
        };
        self.staged.iter().map(to_range).collect()
    }

    /// Creates staging mappings for the layout's anonymous memory that has none yet. The pages of `holes` stay
    /// unpopulated.
    ///
    /// # Errors
    /// Fails if the deputy dies or the program has mapped something in the staging area.
    pub fn extend(
        &mut self,
        remote: &mut Remote<'_>,
        layout: &Layout,
        holes: &[PageRun],
    ) -> Result<(), BuildError> {
        self.check(layout)?;
        self.stage(remote, layout, layout.vmas.iter().filter(|vma| vma.backing == Backing::Zero))?;
        let staged = |hole: &PageRun| Some(hole.start.wrapping_add_signed(*self.staged.get(&hole.start)?));
        Ok(huge_pages::prevent_at(remote, &holes.iter().filter_map(staged).collect::<Vec<_>>())?)
    }

    /// Fails if the program has since mapped something at the addresses of a staging mapping. The next attempt avoids them.
    pub(crate) fn check(&self, layout: &Layout) -> io::Result<()> {
        if layout.vmas.iter().any(|vma| self.occupied.overlaps(&(vma.start..vma.end))) {
            return Err(io::Error::other(
                "the program has just mapped memory at addresses that homing chose for staging",
            ));
        }
        // Staged pages cannot become part of a stack, and would be lost.
        let is_staged = |vma: &Vma| self.staged.overlaps(&(vma.start..vma.end));
        if layout.vmas.iter().any(|vma| vma.backing == Backing::Stack && is_staged(vma)) {
            return Err(io::Error::other("a stack has grown over memory that was already copied"));
        }
        Ok(())
    }

    fn stage<'v>(
        &mut self,
        remote: &mut Remote<'_>,
        layout: &Layout,
        vmas: impl Iterator<Item = &'v Vma>,
    ) -> Result<(), TraceError> {
        let (mut batch, mut parts) = (Batch::default(), Vec::new());
        for vma in vmas {
            let gaps: Vec<_> = self.staged.gaps(&(vma.start..vma.end)).collect();
            for part in gaps {
                let Some(staging_range) = self.reserve(&part, layout) else { continue };
                // This is exactly one call per part, since a staging mapping has no advice.
                map(&mut batch, &staging_mapping(vma, staging_range.clone()));
                parts.push((part, staging_range));
            }
        }
        // If mapping a part failed, the memory there belongs to the program. Forget the part, so that `clear` does not
        // unmap it.
        let mut parts = parts.into_iter();
        batch.run_with(remote, |is_mapped| {
            if let Some((part, staging_range)) = parts.next().filter(|_| !is_mapped) {
                self.staged.remove(part);
                self.occupied.remove(staging_range);
            }
        })
    }

    /// Chooses and records a staging address for a range, next to that of an adjacent range if possible.
    fn reserve(&mut self, part: &Range<u64>, layout: &Layout) -> Option<Range<u64>> {
        let neighbours =
            [part.start.wrapping_sub(1), part.end].map(|address| self.staged.get(&address).copied());
        let (distance, staging_range) =
            neighbours.into_iter().flatten().chain(stage_distances()).find_map(|distance| {
                let staging_range =
                    part.start.checked_add_signed(distance)?..part.end.checked_add_signed(distance)?;
                let is_in_staging_area = STAGED_LOW <= staging_range.start && staging_range.end <= STAGED_END;
                let is_free = is_in_staging_area
                    && !self.occupied.overlaps(&staging_range)
                    && !is_near_mapping(&staging_range, layout);
                is_free.then_some((distance, staging_range))
            })?;
        self.staged.insert(part.clone(), distance);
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
        remote: &mut Remote<'_>,
        layout: &Layout,
        vmas: &[Vma],
    ) -> Result<(), TraceError> {
        let is_staged =
            |vma: &&Vma| vma.backing == Backing::Zero && self.staged.overlaps(&(vma.start..vma.end));
        let (staged, new): (Vec<&Vma>, Vec<&Vma>) = vmas.iter().partition(is_staged);
        self.stage(remote, layout, staged.iter().copied())?;
        let (mut moves, mut other_calls) = (Batch::default(), Batch::default());
        new.into_iter().for_each(|vma| map(&mut other_calls, vma));
        let mut moved = Vec::new();
        for vma in staged {
            let range = vma.start..vma.end;
            // A mapping that consists of several parts is merged afterwards.
            for (part, distance) in self.staged.overlapping(&range) {
                let part = vma.part(part.start.max(vma.start), part.end.min(vma.end));
                let staged_at = part.start.wrapping_add_signed(*distance);
                moves.push_optional(libc::SYS_mremap, mremap_args(staged_at, part.len(), part.start));
                moved.push((staged_at, part));
            }
            self.staged.gaps(&range).for_each(|gap| map(&mut other_calls, &staging_mapping(vma, gap)));
            restore(&mut other_calls, vma);
        }
        let mut results = Vec::new();
        moves.run_with(remote, |has_moved| results.push(has_moved))?;
        for ((staged_at, part), has_moved) in moved.into_iter().zip(results) {
            // `mremap` fails if the kernel did not merge parts that were staged at different times.
            if !has_moved {
                self.move_by_parts(remote, staged_at, &part)?;
            }
            self.staged.remove(part.start..part.end);
            self.occupied.remove(staged_at..staged_at + part.len());
        }
        other_calls.run(remote)
    }

    /// Moves a range by halving it until `mremap` succeeds, in the worst case page by page.
    fn move_by_parts(&self, remote: &mut Remote<'_>, staged_at: u64, vma: &Vma) -> Result<(), TraceError> {
        let mut parts = vec![(0, vma.len())];
        while let Some((offset, size)) = parts.pop() {
            let args = mremap_args(staged_at + offset, size, vma.start + offset);
            if remote.call(libc::SYS_mremap, args)?.is_ok() {
                continue;
            }
            let half = size / 2 / PAGE * PAGE;
            if half == 0 {
                remote.call_checked("moving staged memory", libc::SYS_mremap, args)?;
                continue;
            }
            parts.push((offset, half));
            parts.push((offset + half, size - half));
        }
        Ok(())
    }

    /// Unmaps what is still staged.
    ///
    /// # Errors
    /// Fails if the deputy dies.
    pub fn clear(&mut self, remote: &mut Remote<'_>) -> Result<(), TraceError> {
        for StagedRange { start, end, staged_at } in self.ranges() {
            remote.call_checked(
                "unmapping the staging area",
                libc::SYS_munmap,
                [staged_at, end - start, 0, 0, 0, 0],
            )?;
        }
        *self = Staging::default();
        Ok(())
    }

    /// Returns whether this address lies in a staging mapping.
    #[must_use]
    pub fn contains(&self, address: u64) -> bool {
        self.occupied.contains(&address)
    }
}

/// Returns whether a range overlaps a mapping, or lies where the program's next mappings are likely to be.
fn is_near_mapping(staging_range: &Range<u64>, layout: &Layout) -> bool {
    let (start, end) = (staging_range.start - MARGIN, staging_range.end + MARGIN);
    let next = layout.vmas.get(layout.vmas.partition_point(|vma| vma.end <= start));
    next.is_some_and(|vma| vma.start < end)
        || layout.special.iter().any(|vma| start < vma.end && vma.start < end)
}

/// Distance kept from the program's mappings, so that they can grow while memory is copied.
const MARGIN: u64 = 16 << 30;

const PAGE: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(starts: &[u64]) -> Layout {
        let vma = |start: &u64| Vma {
            start: *start,
            end: start + (1 << 30),
            protection: 3,
            backing: Backing::Zero,
            advice: Default::default(),
        };
        Layout { vmas: starts.iter().map(vma).collect(), ..Layout::default() }
    }

    #[test]
    fn a_stack_over_staged_memory_is_refused() {
        let mut layout = layout(&[1 << 40]);
        let mut staging = Staging::default();
        staging.reserve(&(layout.vmas[0].start..layout.vmas[0].end), &layout).expect("a place");
        staging.check(&layout).unwrap();
        layout.vmas[0].backing = Backing::Stack;
        assert!(staging.check(&layout).is_err());
    }

    #[test]
    fn memory_at_any_address_is_staged_apart_from_the_program() {
        // Every tebibyte has a mapping, so the first choice is always occupied.
        let layout = layout(&(0..128).map(|number| number << 40).collect::<Vec<_>>());
        let mut staging = Staging::default();
        let reserve = |vma: &Vma| {
            staging.reserve(&(vma.start..vma.end), &layout).expect("no staging address was found")
        };
        let mut places: Vec<_> = layout.vmas.iter().map(reserve).collect();
        places.sort_by_key(|place| place.start);
        assert!(places.is_sorted_by(|below, above| below.end <= above.start));
        assert!(places.iter().all(|place| staging.contains(place.start) && staging.contains(place.end - 1)));
        staging.check(&layout).unwrap();
    }

    #[test]
    fn adjacent_ranges_stay_adjacent_and_a_later_collision_is_detected() {
        for start in [0x40_0000, 0x14f0_0000_0000, 0x2aaa_aaaa_b000, 0x5555_5555_4000, 0x7f00_0000_0000] {
            let (mut staging, own) = (Staging::default(), layout(&[start]));
            let staged_at = staging.reserve(&(start..start + PAGE), &own).unwrap().start;
            staging.reserve(&(start + PAGE..start + 3 * PAGE), &own).unwrap();
            assert_eq!(staging.ranges(), [StagedRange { start, end: start + 3 * PAGE, staged_at }]);
            assert!(staging.check(&layout(&[staged_at + PAGE])).is_err());
        }
    }
}
