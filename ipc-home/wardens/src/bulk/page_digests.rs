//! Remembers the pages of a family's recovery point at its guest, so that the next point needs only those that differ.
//!
//! Comparing digests reads all memory, but unlike write tracking it costs the program nothing between two points.

use std::collections::BTreeMap;
use std::ops::Range;

use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::pages::{PAGE, PAGE_BYTES, PageRun, append_range, with_content};

use crate::memory::LayoutPlan;

/// The digests of the point that home has, and of the one that is being transferred.
#[derive(Default)]
pub(super) struct PageDigests {
    accepted: DigestTable,
    latest: DigestTable,
}

#[derive(Default)]
struct DigestTable {
    transfer: Option<u64>,
    pages: DigestMap<HomePid>,
}

impl DigestTable {
    /// Records a page if there is room, and returns its digest.
    fn insert(&mut self, pid: HomePid, address: u64, page: &[u8]) -> u64 {
        let (digest, blocks) = (digest::of_page_at(pid, address, page), &self.pages.blocks);
        if blocks.len() < BLOCKS_MAX || blocks.contains_key(&(pid, address / BLOCK_BYTES)) {
            self.pages.set(pid, address, digest);
        }
        digest
    }
}

/// The digests of pages by their owner and address. A page that is not recorded has 0.
#[derive(Default)]
pub(super) struct DigestMap<Owner> {
    blocks: BTreeMap<(Owner, u64), Box<[u64; BLOCK_PAGES]>>,
}

impl<Owner: Copy + Ord> DigestMap<Owner> {
    pub(super) fn get(&self, owner: Owner, address: u64) -> u64 {
        let (block, index) = position(address);
        self.blocks.get(&(owner, block)).map_or(0, |digests| digests[index])
    }

    pub(super) fn set(&mut self, owner: Owner, address: u64, digest: u64) {
        let (block, index) = position(address);
        self.blocks.entry((owner, block)).or_insert_with(|| Box::new([0; BLOCK_PAGES]))[index] = digest;
    }

    /// Clears the digests in `range`, and calls `on_cleared` for each page that had one.
    pub(super) fn clear(&mut self, owner: Owner, range: Range<u64>, mut on_cleared: impl FnMut(u64)) {
        let blocks = (owner, range.start / BLOCK_BYTES)..(owner, range.end.div_ceil(BLOCK_BYTES));
        for ((_, block), digests) in self.blocks.range_mut(blocks) {
            for (digest, page) in digests.iter_mut().zip(block * BLOCK_PAGES as u64..) {
                if *digest != 0 && range.contains(&(page * PAGE)) {
                    *digest = 0;
                    on_cleared(page * PAGE);
                }
            }
        }
    }
}

/// Returns the block of a page, and its index there.
fn position(address: u64) -> (u64, usize) {
    (address / BLOCK_BYTES, (address / PAGE % BLOCK_PAGES as u64) as usize)
}

/// The pages of a batch that home already has.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UnchangedPages {
    pub(super) runs: Vec<PageRun>,
    /// The sum of their digests.
    pub(super) digest: u64,
}

impl PageDigests {
    /// Begins the point of this transfer. `accepted` is the transfer whose pages home has.
    pub(super) fn begin(&mut self, transfer: u64, accepted: Option<u64>) {
        let latest = std::mem::take(&mut self.latest);
        let candidates = [latest, std::mem::take(&mut self.accepted)];
        self.accepted = candidates.into_iter().find(|table| table.transfer == accepted).unwrap_or_default();
        self.latest.transfer = Some(transfer);
    }

    /// Records a batch from home, if it belongs to the point that has begun.
    pub(super) fn on_pages_received(&mut self, transfer: u64, pid: HomePid, runs: &[PageRun], data: &[u8]) {
        if self.latest.transfer == Some(transfer) {
            for (address, page) in with_content(runs, data) {
                self.latest.insert(pid, address, page);
            }
        }
    }

    /// Forgets the pages that home drops from that point when it sends this layout.
    pub(super) fn on_layout_received(&mut self, transfer: u64, pid: HomePid, plan: &LayoutPlan) {
        if self.latest.transfer == Some(transfer) {
            plan.emptied_ranges().into_iter().for_each(|range| self.latest.pages.clear(pid, range, |_| ()));
        }
    }

    /// Records a batch of the point, and removes the pages from it that home already has.
    pub(super) fn remove_unchanged(
        &mut self,
        pid: HomePid,
        runs: &mut Vec<PageRun>,
        data: &mut Vec<u8>,
    ) -> UnchangedPages {
        let (mut unchanged, mut kept_bytes) = (UnchangedPages::default(), 0);
        let addresses =
            std::mem::take(runs).into_iter().flat_map(|run| (run.start..run.end()).step_by(PAGE_BYTES));
        for (address, at) in addresses.zip((0..data.len()).step_by(PAGE_BYTES)) {
            let digest = self.latest.insert(pid, address, &data[at..at + PAGE_BYTES]);
            if digest != 0 && self.accepted.pages.get(pid, address) == digest {
                append_range(&mut unchanged.runs, address, address + PAGE);
                unchanged.digest = unchanged.digest.wrapping_add(digest);
            } else {
                append_range(runs, address, address + PAGE);
                if at != kept_bytes {
                    data.copy_within(at..at + PAGE_BYTES, kept_bytes);
                }
                kept_bytes += PAGE_BYTES;
            }
        }
        data.truncate(kept_bytes);
        unchanged
    }
}

const BLOCK_PAGES: usize = 64;
const BLOCK_BYTES: u64 = BLOCK_PAGES as u64 * PAGE;

/// Limits a table to 8 MiB, which is enough for 4 GiB of dense memory. Further pages are sent with every point.
const BLOCKS_MAX: usize = 16_384;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_compared_with_the_point_that_home_has_accepted() {
        let mut digests = PageDigests::default();
        let mut send = |transfer, accepted, bytes: [u8; 3]| {
            let mut runs = vec![PageRun { start: 63 * PAGE, pages: 3 }];
            let mut data = bytes.map(|byte| [byte; PAGE_BYTES]).concat();
            digests.begin(transfer, accepted);
            let unchanged = digests.remove_unchanged(HomePid::new(7), &mut runs, &mut data);
            let count = |runs: &[PageRun]| runs.iter().map(|run| run.bytes()).sum::<usize>();
            assert_eq!((count(&runs), count(&unchanged.runs)), (data.len(), 3 * PAGE_BYTES - data.len()));
            data.into_iter().step_by(PAGE_BYTES).collect::<Vec<_>>()
        };
        assert_eq!(send(1, None, [1, 2, 3]), [1, 2, 3]);
        assert_eq!(send(2, Some(1), [1, 4, 3]), [4]);
        assert_eq!(send(3, Some(1), [1, 4, 5]), [4, 5], "home has refused the second point");
        assert_eq!(send(4, Some(3), [4, 4, 5]), [4]);
        assert_eq!(send(5, Some(2), [4, 4, 5]), [4, 4, 5], "another guest has sent that point");
    }

    #[test]
    fn scattered_pages_do_not_make_a_table_grow_without_limit() {
        let mut table = DigestTable::default();
        for block in 0..=BLOCKS_MAX {
            table.insert(HomePid::new(7), (block * BLOCK_PAGES * PAGE_BYTES) as u64, &[1]);
        }
        assert_eq!(table.pages.blocks.len(), BLOCKS_MAX);
    }

    #[test]
    fn the_first_point_omits_the_pages_that_home_has_kept_from_the_departure() {
        let (mut digests, pid) = (PageDigests::default(), HomePid::new(7));
        let pages = |bytes: &[u8]| bytes.iter().flat_map(|byte| [*byte; PAGE_BYTES]).collect::<Vec<_>>();
        let mut runs = vec![PageRun { start: 62 * PAGE, pages: 4 }];
        digests.begin(1, None);
        digests.on_pages_received(1, pid, &runs, &pages(&[1, 2, 3, 4]));
        digests.on_pages_received(2, pid, &runs, &pages(&[1, 2, 3, 5]));
        let empty_pages = vec![PageRun { start: 63 * PAGE, pages: 1 }];
        let plan =
            LayoutPlan { layout: Default::default(), is_new_program: false, empty_pages, is_frozen: false };
        digests.on_layout_received(1, pid, &plan);
        digests.begin(3, Some(1));
        let mut data = pages(&[1, 2, 3, 5]);
        digests.remove_unchanged(pid, &mut runs, &mut data);
        assert_eq!(data, pages(&[2, 5]));
    }
}
