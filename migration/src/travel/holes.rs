//! Finds the blocks of a mapping that must not become huge pages at the receiver, see [`crate::arrive::huge_pages`].

use rangemap::RangeSet;

use crate::travel::image::Vma;
use crate::travel::pages::PageRun;

/// Appends to `holes` one unpopulated page of each 2 MiB block that `content` fills only partly and that has no pages
/// in `sent`. The receiver keeps those blocks from becoming huge pages.
pub(super) fn find_holes(holes: &mut Vec<PageRun>, vma: &Vma, content: &RangeSet<u64>, sent: &RangeSet<u64>) {
    let block_of = |address: u64| address & !(HUGE_PAGE_BYTES - 1);
    // Only the first and the last block of a range can be partly filled.
    for start in content.iter().flat_map(|part| [block_of(part.start), block_of(part.end - 1)]) {
        let block = start..start + HUGE_PAGE_BYTES;
        if holes.last().is_some_and(|hole| block.contains(&hole.start)) || sent.overlaps(&block) {
            continue;
        }
        let inside = block.start.max(vma.start)..block.end.min(vma.end);
        holes.extend(content.gaps(&inside).next().map(|gap| PageRun { start: gap.start, pages: 1 }));
    }
}

const HUGE_PAGE_BYTES: u64 = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::travel::image::Backing;
    use crate::travel::pages::PAGE;

    #[test]
    fn only_new_partly_filled_blocks_get_a_hole() {
        let at = |block: u64, page: u64| block * HUGE_PAGE_BYTES + page * PAGE;
        let (backing, advice) = (Backing::Anonymous, Default::default());
        let vma = Vma { start: at(1, 0), end: at(9, 0), protection: 3, backing, advice };
        let content = [at(1, 0)..at(3, 1), at(3, 5)..at(3, 6), at(5, 7)..at(5, 8), at(7, 0)..at(7, 1)];
        let mut holes = Vec::new();
        find_holes(
            &mut holes,
            &vma,
            &content.into_iter().collect(),
            &std::iter::once(at(7, 0)..at(7, 1)).collect(),
        );
        assert_eq!(holes, [at(3, 1), at(5, 0)].map(|start| PageRun { start, pages: 1 }));
    }
}
