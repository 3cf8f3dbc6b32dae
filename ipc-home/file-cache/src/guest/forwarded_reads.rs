//! Decides when to ask for the snapshot of a descriptor that has none, such as one from before the migration.

use std::collections::HashMap;

use machine::pid::HomePid;

/// The number of successful reads that were forwarded for each descriptor.
#[derive(Debug, Default)]
pub(super) struct ForwardedReads(HashMap<(HomePid, i32), u64>);

impl ForwardedReads {
    pub(super) fn count(&mut self, tid: HomePid, fd: i32) {
        if self.0.len() == DESCRIPTORS_MAX {
            self.0.clear();
        }
        *self.0.entry((tid, fd)).or_default() += 1;
    }

    /// Returns whether the next read should ask. The intervals double, because most such descriptors are pipes or sockets.
    pub(super) fn is_request_due(&self, tid: HomePid, fd: i32) -> bool {
        self.0.get(&(tid, fd)).is_some_and(|reads| {
            *reads >= READS_MIN && (reads.is_power_of_two() || reads.is_multiple_of(INTERVAL_READS_MAX))
        })
    }

    pub(super) fn forget(&mut self, tid: HomePid, fd: i32) {
        self.0.remove(&(tid, fd));
    }

    pub(super) fn remove_thread(&mut self, tid: HomePid) {
        self.0.retain(|(owner, _), _| *owner != tid);
    }
}

/// Number of reads before the first request, which makes home search all processes for other holders.
const READS_MIN: u64 = 16;

/// Maximum number of reads between two requests, and so between the end of home's search and its use.
const INTERVAL_READS_MAX: u64 = 256;

const DESCRIPTORS_MAX: usize = 4096;
