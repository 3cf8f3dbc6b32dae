//! Tracks the requests for file pages that one process has sent home and that have no reply yet.

use std::collections::BTreeMap;
use std::ops::Range;

/// The requests to home for file pages that have no reply yet, by start address, which is the only identifier in a
/// reply.
#[derive(Debug, Default)]
pub(crate) struct PendingPageFetches(BTreeMap<u64, PageFetch>);

/// One request to home for file pages that has no reply yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageFetch {
    /// End of the range in which threads may be waiting for the reply. It can extend past the requested pages.
    pub(crate) end: u64,
    /// The range was remapped after the request, so the reply may contain pages of the previous mapping.
    pub(crate) is_outdated: bool,
}

impl PendingPageFetches {
    /// Records that a thread waits for file pages in this range. Returns false if a pending request to home already
    /// starts at the same address. That request's reply wakes the thread, which faults again if its page is still
    /// missing.
    pub(crate) fn record_waiting_range(&mut self, range: Range<u64>) -> bool {
        if let Some(pending) = self.0.get_mut(&range.start) {
            pending.end = pending.end.max(range.end);
            return false;
        }
        self.0.insert(range.start, PageFetch { end: range.end, is_outdated: false });
        true
    }

    /// Returns whether a pending request covers part of this range.
    pub(crate) fn overlaps(&self, range: &Range<u64>) -> bool {
        !range.is_empty() && self.0.range(..range.end).any(|(_, fetch)| range.start < fetch.end)
    }

    /// Marks the requests that overlap a remapped range as outdated.
    pub(crate) fn mark_outdated(&mut self, range: Range<u64>) {
        for (_, fetch) in self.0.range_mut(..range.end) {
            fetch.is_outdated |= range.start < fetch.end;
        }
    }

    /// Returns whether a request is pending at this address.
    pub(crate) fn contains(&self, start: u64) -> bool {
        self.0.contains_key(&start)
    }

    /// Returns whether a request is pending at this address and is not outdated.
    pub(crate) fn is_current(&self, start: u64) -> bool {
        self.0.get(&start).is_some_and(|fetch| !fetch.is_outdated)
    }

    /// Removes and returns the request that a reply belongs to.
    pub(crate) fn take_fetch(&mut self, start: u64) -> Option<PageFetch> {
        self.0.remove(&start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_in_a_new_mapping_does_not_revive_the_request_of_the_old_one() {
        let mut fetches = PendingPageFetches::default();
        assert!(
            fetches.record_waiting_range(0x1_0000..0x1_4000)
                && fetches.record_waiting_range(0x2_0000..0x3_0000)
        );
        assert!(fetches.overlaps(&(0x1_3000..0x1_5000)) && !fetches.overlaps(&(0x1_4000..0x2_0000)));
        fetches.mark_outdated(0x1_0000..0x2_0000);
        assert!(!fetches.record_waiting_range(0x1_0000..0x2_0000));
        assert_eq!(fetches.take_fetch(0x1_0000), Some(PageFetch { end: 0x2_0000, is_outdated: true }));
        assert_eq!(fetches.take_fetch(0x2_0000), Some(PageFetch { end: 0x3_0000, is_outdated: false }));
        assert!(fetches.record_waiting_range(0x1_0000..0x2_0000));
    }
}
