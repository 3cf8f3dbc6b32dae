//! Decides when the balancer next checks for migrations.
//!
//! A compiler runs for a fraction of a second, and gains from a migration only if it is found early. Checks are therefore
//! more frequent for a short time after an event that new workers tend to follow.

use std::time::Duration;

/// The times of the balancer's checks for migrations, relative to the start of the agent.
#[derive(Debug, Default)]
pub(super) struct PollSchedule {
    next_at: Duration,
    frequent_until: Duration,
    /// The number of families at the last check.
    families: u32,
}

impl PollSchedule {
    pub(super) fn next_at(&self) -> Duration {
        self.next_at
    }

    /// Makes the checks more frequent for a while.
    pub(super) fn expect_new_workers(&mut self, now: Duration) {
        self.frequent_until = now + FREQUENT_DURATION;
        self.next_at = self.next_at.min(now + self.frequent_interval());
    }

    /// Schedules the check that follows one of this many families. `jitter` is a factor near 1.
    pub(super) fn on_poll(&mut self, now: Duration, families: usize, usual_interval: Duration, jitter: f64) {
        self.families = u32::try_from(families).unwrap_or(u32::MAX);
        let interval = if now < self.frequent_until {
            self.frequent_interval().min(usual_interval)
        } else {
            usual_interval
        };
        self.next_at = now + interval.mul_f64(jitter);
    }

    fn frequent_interval(&self) -> Duration {
        FREQUENT_INTERVAL_MIN.max(FREQUENT_INTERVAL_PER_FAMILY * self.families)
    }
}

const FREQUENT_DURATION: Duration = Duration::from_millis(1500);

const FREQUENT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A check reads the counters of every family, which takes about a thirtieth of this for each.
const FREQUENT_INTERVAL_PER_FAMILY: Duration = Duration::from_millis(3);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the checks in the three seconds after new workers were expected, in milliseconds.
    fn poll_times(families: usize) -> Vec<u128> {
        let (mut schedule, usual) = (PollSchedule::default(), Duration::from_millis(500));
        schedule.on_poll(Duration::ZERO, families, usual, 1.0);
        schedule.expect_new_workers(Duration::ZERO);
        let times = std::iter::repeat_with(|| {
            let now = schedule.next_at();
            schedule.on_poll(now, families, usual, 1.0);
            now.as_millis()
        });
        times.take_while(|time| *time <= 3000).collect()
    }

    #[test]
    fn checks_are_frequent_only_for_a_while() {
        let expected: Vec<u128> = (100..=1500).step_by(100).chain([2000, 2500, 3000]).collect();
        assert_eq!(poll_times(16), expected);
    }

    #[test]
    fn many_families_make_the_checks_less_frequent() {
        assert_eq!(poll_times(100), [300, 600, 900, 1200, 1500, 2000, 2500, 3000]);
        assert_eq!(poll_times(1000), [500, 1000, 1500, 2000, 2500, 3000]);
    }
}
