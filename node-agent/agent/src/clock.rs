//! Ages of instants.

use std::time::{Duration, Instant};

/// Returns whether `time` is set and less than `period` ago.
pub(crate) fn is_recent(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}
