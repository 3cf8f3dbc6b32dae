//! Estimates the current rate of a transfer.

use std::collections::VecDeque;
use std::time::Duration;

/// The average rate over the last few seconds.
#[derive(Debug, Default)]
pub(super) struct RateEstimate {
    /// When the byte count changed, and its new value, oldest first. Measuring from one change to another makes the
    /// rate independent of how often the count is reported.
    changes: VecDeque<(Duration, u64)>,
    last_bytes: u64,
}

impl RateEstimate {
    /// Records the byte count at time `now`. Returns the bytes per second, or `None` at the start and during a stall.
    pub(super) fn update(&mut self, now: Duration, bytes: u64) -> Option<u64> {
        // The count starts again when a transfer is repeated.
        if bytes < self.last_bytes {
            self.changes.clear();
        }
        if bytes != self.last_bytes {
            self.changes.push_back((now, bytes));
            self.last_bytes = bytes;
        }
        self.changes.retain(|(time, _)| now.saturating_sub(*time) <= WINDOW);
        let (&(start, first), &(end, last)) = (self.changes.front()?, self.changes.back()?);
        let rate = (u128::from(last - first) * 1000).checked_div(end.saturating_sub(start).as_millis())?;
        u64::try_from(rate).ok()
    }
}

/// Long enough for several reports of other nodes, which come once a second.
const WINDOW: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the estimates for a count that is sampled ten times a second.
    fn estimates(samples: u64, count: impl Fn(u64) -> u64) -> Vec<Option<u64>> {
        let mut rate = RateEstimate::default();
        (0..samples).map(|tick| rate.update(Duration::from_millis(100 * tick), count(tick))).collect()
    }

    #[test]
    fn the_rate_is_steady_between_infrequent_reports() {
        let rates = estimates(100, |tick| tick / 10 * 500);
        assert_eq!(rates[..20], [None; 20]);
        assert_eq!(rates[20..], [Some(500); 80]);
    }

    #[test]
    fn the_rate_follows_a_slowdown_and_is_unknown_in_a_stall() {
        let rates = estimates(140, |tick| 90 * tick.min(50) + 10 * tick.min(100));
        assert_eq!([rates[50], rates[90], rates[139]], [Some(1000), Some(100), None]);
    }

    #[test]
    fn the_estimate_starts_again_with_the_count() {
        assert_eq!(estimates(7, |tick| 100 + tick % 5 * 10)[4..], [Some(100), None, Some(100)]);
    }
}
