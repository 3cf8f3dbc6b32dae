//! Decides which misses are worth a lookup at home.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use crate::protocol::DirectoryId;

#[derive(Debug, Default)]
pub(super) struct LookupFilter {
    /// The start of the current period, and the number of calls with a path since then.
    period: Option<(Instant, u32)>,
    /// Hashes of the files whose attributes were missed once.
    missed_once: HashSet<u64>,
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

    /// Returns true for every second miss of a file's attributes. Home must open a file to promise them, which a scan
    /// such as `ls -l` would only waste.
    pub(super) fn is_repeated(&mut self, directory: DirectoryId, name: &[u8]) -> bool {
        if self.missed_once.len() == MISSED_FILES_MAX {
            self.missed_once.clear();
        }
        let hash = self.hasher.hash_one((directory, name));
        !self.missed_once.insert(hash) && self.missed_once.remove(&hash)
    }
}

const PERIOD: Duration = Duration::from_secs(1);
const CALLS_PER_PERIOD_MIN: u32 = 32;

/// Maximum number of files that are remembered as missed once.
const MISSED_FILES_MAX: usize = 8192;
