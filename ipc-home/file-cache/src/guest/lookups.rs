//! Decides which misses are worth a lookup at home.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::time::{Duration, Instant};

use crate::protocol::{Detail, DirectoryId, Wanted};

#[derive(Debug, Default)]
pub(super) struct LookupFilter {
    /// The start of the current period, and the number of calls with a path since then.
    period: Option<(Instant, u32)>,
    /// The number of misses, by the hash of what was missed.
    misses: HashMap<u64, usize>,
    hasher: RandomState,
}

impl LookupFilter {
    /// Counts a call with a path, and returns whether the family makes enough of them for home to start watching.
    pub(super) fn is_busy(&mut self, now: Instant) -> bool {
        self.period.take_if(|(start, _)| now.duration_since(*start) >= PERIOD);
        let (_, calls) = self.period.get_or_insert((now, 0));
        *calls += 1;
        self.period.take_if(|(_, calls)| *calls == CALLS_PER_PERIOD_MIN).is_some()
    }

    /// Counts a miss of a file in a directory with this many entries, and returns what to ask for.
    ///
    /// Home must open a file to promise it, which pays only if the file is used again, or if the program is working through
    /// the directory.
    pub(super) fn on_file_miss(
        &mut self,
        (directory, name): (DirectoryId, &[u8]),
        entries: usize,
        detail: Detail,
    ) -> Option<Wanted> {
        let earlier = self.count((directory, name, detail));
        if earlier > 0 {
            return is_retry_due(earlier).then_some(Wanted::File(detail));
        }
        let is_scan = self.count((directory, detail)) == (entries / SCANNED_FRACTION).max(SCANNED_FILES_MIN);
        Some(if is_scan { Wanted::FileAndSiblings(detail) } else { Wanted::Remembered(detail) })
    }

    /// Counts a miss of a directory, and returns what to ask for.
    pub(super) fn on_directory_miss(&mut self, directory: DirectoryId, detail: Detail) -> Option<Wanted> {
        let is_due = detail == Detail::Attributes || is_retry_due(self.count((directory, ".", detail)) + 1);
        is_due.then_some(Wanted::Directory(detail))
    }

    /// Forgets all misses, because their directories are gone.
    pub(super) fn clear(&mut self) {
        self.misses.clear();
    }

    /// Counts a miss, and returns the number of earlier ones.
    fn count(&mut self, missed: impl Hash) -> usize {
        if self.misses.len() == COUNTERS_MAX {
            self.clear();
        }
        let count = self.misses.entry(self.hasher.hash_one(missed)).or_default();
        std::mem::replace(count, *count + 1)
    }
}

/// Returns whether to ask again after this many misses. Home cannot promise some files, so the intervals grow.
fn is_retry_due(misses: usize) -> bool {
    misses.is_power_of_two() || misses.is_multiple_of(RETRY_INTERVAL_MAX)
}

const PERIOD: Duration = Duration::from_secs(1);
const CALLS_PER_PERIOD_MIN: u32 = 32;

/// A program is taken to work through a directory once it has missed one in so many of its entries, and more than this
/// many files.
const SCANNED_FRACTION: usize = 16;
const SCANNED_FILES_MIN: usize = 3;

const RETRY_INTERVAL_MAX: usize = 16;

const COUNTERS_MAX: usize = 32_768;
