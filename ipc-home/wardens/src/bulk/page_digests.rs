//! Remembers the pages of a family's recovery point at its guest, so that the next point needs only those that differ.
//!
//! Comparing digests reads all memory, but unlike write tracking it costs the program nothing between two points.

use std::collections::HashMap;

use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::pages::{PAGE, PAGE_BYTES, PageRun, append_range};

/// The digests of the point that home has, and of the one that is being sent.
#[derive(Default)]
pub(super) struct PageDigests {
    accepted: DigestTable,
    latest: DigestTable,
}

#[derive(Default)]
struct DigestTable {
    transfer: Option<u64>,
    /// The digests by process and block of pages. A page that is not in the point has 0.
    blocks: HashMap<(HomePid, u64), Box<[u64; BLOCK_PAGES]>>,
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
            let digest = digest::of_page_at(pid, address, &data[at..at + PAGE_BYTES]);
            let block = (pid, address / PAGE / BLOCK_PAGES as u64);
            let index = (address / PAGE % BLOCK_PAGES as u64) as usize;
            self.latest.blocks.entry(block).or_insert_with(|| Box::new([0; BLOCK_PAGES]))[index] = digest;
            if digest != 0 && self.accepted.blocks.get(&block).is_some_and(|digests| digests[index] == digest)
            {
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
}
