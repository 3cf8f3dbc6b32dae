//! Room in a deputy for the anonymous memory of its body while that still runs elsewhere.
//!
//! The body's own addresses cannot be used before it stands still: files may yet be mapped there, and their pages are
//! fetched from the deputy. So the memory is mapped far away and moved to its place by `mremap` at the end, which moves
//! page tables and no pages.
//!
//! The distance is the same for all neighbours. Memory that was once written keeps the page offset of where that
//! happened, and neighbours whose offsets do not fit stay two mappings for ever, over which the program's own `mremap`
//! fails with EFAULT (measured). For the same reason no mapping is put together of moved and of new parts.

use rangemap::RangeSet;

use crate::addresses::{staged, unstaged};
use crate::arrive::mappings::{map, restore, stand_in};
use crate::process::batch::Batch;
use crate::process::remote::{Remote, moving};
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, Vma};

/// What is staged in one deputy, by the addresses that it has in the end.
#[derive(Debug, Default)]
pub struct Staging {
    staged: RangeSet<u64>,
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
        let pieces = self.staged.iter();
        pieces
            .filter_map(|part| Some(Piece { start: part.start, end: part.end, at: staged(part)? }))
            .collect()
    }

    /// Maps room for the anonymous memory of the layout that has none yet.
    ///
    /// # Errors
    /// When the deputy dies, or the program itself uses the staging range.
    pub fn extend(&mut self, remote: &mut Remote<'_>, layout: &Layout) -> Result<(), TraceError> {
        self.stage(remote, layout.vmas.iter().filter(|vma| vma.backing == Backing::Zero))
    }

    fn stage<'v>(
        &mut self,
        remote: &mut Remote<'_>,
        vmas: impl Iterator<Item = &'v Vma>,
    ) -> Result<(), TraceError> {
        let (mut batch, mut parts) = (Batch::default(), Vec::new());
        for vma in vmas {
            for part in self.staged.gaps(&(vma.start..vma.end)) {
                let Some(start) = staged(&part) else { continue };
                // One call each, since a stand-in needs no advice.
                map(&mut batch, &stand_in(vma, start..start + (part.end - part.start)));
                parts.push(part);
            }
        }
        // What is in the way of a part is the program's, and must not be cleared with the stage.
        let mut parts = parts.into_iter();
        batch.run_with(remote, |is_mapped| self.staged.extend(parts.next().filter(|_| is_mapped)))
    }

    /// Gives each mapping its memory: if some of it is staged, all of it is moved there.
    ///
    /// # Errors
    /// When the deputy dies.
    pub(crate) fn place(&mut self, remote: &mut Remote<'_>, vmas: &[Vma]) -> Result<(), TraceError> {
        let (mut moves, mut rest) = (Batch::default(), Batch::default());
        let mut moved = Vec::new();
        for vma in vmas {
            let range = vma.start..vma.end;
            match staged(&range).filter(|_| vma.backing == Backing::Zero && self.staged.overlaps(&range)) {
                Some(at) => {
                    moves.attempt(libc::SYS_mremap, moving(at, vma.len(), vma.start));
                    restore(&mut rest, vma);
                    moved.push((at, vma));
                }
                None => map(&mut rest, vma),
            }
        }
        self.stage(remote, moved.iter().map(|(_, vma)| *vma))?;
        let mut results = Vec::new();
        moves.run_with(remote, |has_moved| results.push(has_moved))?;
        for ((at, vma), has_moved) in moved.into_iter().zip(results) {
            // Room that was made at different times is one mapping, unless the kernel had a reason against it.
            if !has_moved {
                self.move_by_parts(remote, at, vma)?;
            }
            self.staged.remove(vma.start..vma.end);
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
        self.staged.clear();
        Ok(())
    }

    /// Whether something is staged at this address.
    #[must_use]
    pub fn holds(&self, address: u64) -> bool {
        unstaged(address).is_some_and(|address| self.staged.contains(&address))
    }
}

const PAGE: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::STAGED_LOW;

    #[test]
    fn what_is_staged_is_known_by_both_addresses() {
        let mut staging = Staging::default();
        staging.staged.insert(0x40_0000..0x40_3000);
        let at = 0x40_0000 + STAGED_LOW;
        assert_eq!(staging.pieces(), [Piece { start: 0x40_0000, end: 0x40_3000, at }]);
        assert!(staging.holds(at + 0x2fff) && !staging.holds(at + 0x3000));
    }
}
