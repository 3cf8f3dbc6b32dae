//! Room in a deputy for the anonymous memory of its body while that still runs elsewhere.
//!
//! The body's own addresses cannot be used before it stands still: files may yet be mapped there, and their pages are
//! fetched from the deputy. So the memory is mapped far away and moved to its place by `mremap` at the end, which moves
//! page tables and no pages.
//!
//! The distance is chosen so that the stage avoids the body's mappings, and is the same for neighbours where that is possible. Memory that was once written keeps the page offset of where that
//! happened, and neighbours whose offsets do not fit stay two mappings for ever, over which the program's own `mremap`
//! fails with EFAULT (measured). For the same reason no mapping is put together of moved and of new parts.

use std::io;
use std::ops::Range;

use rangemap::{RangeMap, RangeSet};

use crate::addresses::{STAGED_END, STAGED_LOW, stage_distances};
use crate::arrive::huge_pages;
use crate::arrive::mappings::{map, restore, stand_in};
use crate::arrive::vessel::BuildError;
use crate::process::batch::Batch;
use crate::process::remote::{Remote, moving};
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::Run;

/// What is staged in one deputy, by the addresses that it has in the end.
#[derive(Debug, Default)]
pub struct Staging {
    /// The distance from each range to its place on the stage.
    staged: RangeMap<u64, i64>,
    /// Those places.
    occupied: RangeSet<u64>,
}

/// Memory that belongs to `[start, end)` and lies at `at` so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// First byte, in the end.
    pub start: u64,
    /// One past the last byte, in the end.
    pub end: u64,
    /// First byte, now.
    pub at: u64,
}

impl Staging {
    /// What is staged where.
    #[must_use]
    pub fn pieces(&self) -> Vec<Piece> {
        let piece = |(part, distance): (&Range<u64>, &i64)| Piece {
            start: part.start,
            end: part.end,
            at: part.start.wrapping_add_signed(*distance),
        };
        self.staged.iter().map(piece).collect()
    }

    /// Maps room for the anonymous memory of the layout that has none yet. The pages of `holes` will stay empty.
    ///
    /// # Errors
    /// When the deputy dies, or the program has mapped something on the stage.
    pub fn extend(
        &mut self,
        remote: &mut Remote<'_>,
        layout: &Layout,
        holes: &[Run],
    ) -> Result<(), BuildError> {
        self.check(layout)?;
        self.stage(remote, layout, layout.vmas.iter().filter(|vma| vma.backing == Backing::Zero))?;
        let staged = |hole: &Run| Some(hole.start.wrapping_add_signed(*self.staged.get(&hole.start)?));
        Ok(huge_pages::prevent_at(remote, &holes.iter().filter_map(staged).collect::<Vec<_>>())?)
    }

    /// Fails if the program has mapped something at addresses that were chosen for the stage before. The next attempt avoids them.
    pub(crate) fn check(&self, layout: &Layout) -> io::Result<()> {
        if layout.vmas.iter().any(|vma| self.occupied.overlaps(&(vma.start..vma.end))) {
            return Err(io::Error::other("the program has just mapped something at homing's addresses"));
        }
        // Staged pages cannot become part of a stack, and would be lost. Release 162d9ef sends them for one that is growing.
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
                let Some(place) = self.reserve(&part, layout) else { continue };
                // One call each, since a stand-in needs no advice.
                map(&mut batch, &stand_in(vma, place.clone()));
                parts.push((part, place));
            }
        }
        // What is in the way of a part is the program's, and must not be cleared with the stage.
        let mut parts = parts.into_iter();
        batch.run_with(remote, |is_mapped| {
            if let Some((part, place)) = parts.next().filter(|_| !is_mapped) {
                self.staged.remove(part);
                self.occupied.remove(place);
            }
        })
    }

    /// Finds and records a place for a range, if possible beside that of a neighbour.
    fn reserve(&mut self, part: &Range<u64>, layout: &Layout) -> Option<Range<u64>> {
        let neighbours =
            [part.start.wrapping_sub(1), part.end].map(|address| self.staged.get(&address).copied());
        let (distance, place) =
            neighbours.into_iter().flatten().chain(stage_distances()).find_map(|distance| {
                let place =
                    part.start.checked_add_signed(distance)?..part.end.checked_add_signed(distance)?;
                let is_on_stage = STAGED_LOW <= place.start && place.end <= STAGED_END;
                let is_free =
                    is_on_stage && !self.occupied.overlaps(&place) && !is_near_mapping(&place, layout);
                is_free.then_some((distance, place))
            })?;
        self.staged.insert(part.clone(), distance);
        self.occupied.insert(place.clone());
        Some(place)
    }

    /// Gives each of these mappings of the layout its memory: if some of it is staged, all of it is moved there.
    ///
    /// # Errors
    /// When the deputy dies.
    pub(crate) fn place(
        &mut self,
        remote: &mut Remote<'_>,
        layout: &Layout,
        vmas: &[Vma],
    ) -> Result<(), TraceError> {
        let is_staged =
            |vma: &&Vma| vma.backing == Backing::Zero && self.staged.overlaps(&(vma.start..vma.end));
        let (staged, new): (Vec<&Vma>, Vec<&Vma>) = vmas.iter().partition(is_staged);
        self.stage(remote, layout, staged.iter().copied())?;
        let (mut moves, mut rest) = (Batch::default(), Batch::default());
        new.into_iter().for_each(|vma| map(&mut rest, vma));
        let mut moved = Vec::new();
        for vma in staged {
            let range = vma.start..vma.end;
            // A mapping of several parts is made one afterwards.
            for (part, distance) in self.staged.overlapping(&range) {
                let part = vma.part(part.start.max(vma.start), part.end.min(vma.end));
                let at = part.start.wrapping_add_signed(*distance);
                moves.attempt(libc::SYS_mremap, moving(at, part.len(), part.start));
                moved.push((at, part));
            }
            self.staged.gaps(&range).for_each(|gap| map(&mut rest, &stand_in(vma, gap)));
            restore(&mut rest, vma);
        }
        let mut results = Vec::new();
        moves.run_with(remote, |has_moved| results.push(has_moved))?;
        for ((at, part), has_moved) in moved.into_iter().zip(results) {
            // Room that was made at different times is one mapping, unless the kernel had a reason against it.
            if !has_moved {
                self.move_by_parts(remote, at, &part)?;
            }
            self.staged.remove(part.start..part.end);
            self.occupied.remove(at..at + part.len());
        }
        rest.run(remote)
    }

    /// Page by page in the worst case: nothing of it may be lost.
    fn move_by_parts(&self, remote: &mut Remote<'_>, at: u64, vma: &Vma) -> Result<(), TraceError> {
        let mut parts = vec![(0, vma.len())];
        while let Some((offset, size)) = parts.pop() {
            let args = moving(at + offset, size, vma.start + offset);
            if remote.call(libc::SYS_mremap, args)?.is_ok() {
                continue;
            }
            let half = size / 2 / PAGE * PAGE;
            if half == 0 {
                remote.must("moving staged memory", libc::SYS_mremap, args)?;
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
    /// When the deputy dies.
    pub fn clear(&mut self, remote: &mut Remote<'_>) -> Result<(), TraceError> {
        for Piece { start, end, at } in self.pieces() {
            remote.must("clearing the stage", libc::SYS_munmap, [at, end - start, 0, 0, 0, 0])?;
        }
        *self = Staging::default();
        Ok(())
    }

    /// Whether something is staged at this address.
    #[must_use]
    pub fn holds(&self, address: u64) -> bool {
        self.occupied.contains(&address)
    }
}

/// Returns whether a place overlaps a mapping, or lies where the program's next mappings are likely to be.
fn is_near_mapping(place: &Range<u64>, layout: &Layout) -> bool {
    let (start, end) = (place.start - MARGIN, place.end + MARGIN);
    let next = layout.vmas.get(layout.vmas.partition_point(|vma| vma.end <= start));
    next.is_some_and(|vma| vma.start < end)
        || layout.special.iter().any(|vma| start < vma.end && vma.start < end)
}

/// Room for the program to grow while its memory is copied.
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
        // Each tebibyte has a mapping, so the first choice is always taken.
        let layout = layout(&(0..128).map(|number| number << 40).collect::<Vec<_>>());
        let mut staging = Staging::default();
        let reserve = |vma: &Vma| staging.reserve(&(vma.start..vma.end), &layout).expect("a place");
        let mut places: Vec<_> = layout.vmas.iter().map(reserve).collect();
        places.sort_by_key(|place| place.start);
        assert!(places.is_sorted_by(|below, above| below.end <= above.start));
        assert!(places.iter().all(|place| staging.holds(place.start) && staging.holds(place.end - 1)));
        staging.check(&layout).unwrap();
    }

    #[test]
    fn neighbours_stay_neighbours_and_a_later_mapping_on_the_stage_is_noticed() {
        for start in [0x40_0000, 0x14f0_0000_0000, 0x2aaa_aaaa_b000, 0x5555_5555_4000, 0x7f00_0000_0000] {
            let (mut staging, own) = (Staging::default(), layout(&[start]));
            let at = staging.reserve(&(start..start + PAGE), &own).unwrap().start;
            staging.reserve(&(start + PAGE..start + 3 * PAGE), &own).unwrap();
            assert_eq!(staging.pieces(), [Piece { start, end: start + 3 * PAGE, at }]);
            assert!(staging.check(&layout(&[at + PAGE])).is_err());
        }
    }
}
