//! Decides when the balancer next checks for migrations.
//!
//! A compiler runs for a fraction of a second, and gains from a migration only if it is found early. Checks are therefore
//! more frequent for a short time after an event that new workers tend to follow.

use std::time::Duration;

/// The times of the balancer's checks for migrations, relative to the start of the agent.
#[derive(Debug, Default)]
pub(crate) struct PollSchedule {
    next_at: Duration,
    frequent_until: Duration,
    /// The CPU time that the last check took. It grows with the number of threads, which users choose.
    last_cost: Duration,
}

impl PollSchedule {
    pub(crate) fn next_at(&self) -> Duration {
        self.next_at
    }

    /// Makes the checks more frequent for a while.
    pub(crate) fn expect_new_workers(&mut self, now: Duration) {
        self.frequent_until = now + FREQUENT_DURATION;
        self.next_at = self.next_at.min(now + self.frequent_interval());
    }

    pub(crate) fn record_cost(&mut self, cost: Duration) {
        self.last_cost = cost;
    }

    /// Schedules the next check. `jitter` is a factor near 1.
    pub(super) fn on_poll(&mut self, now: Duration, usual_interval: Duration, jitter: f64) {
        let interval = if now < self.frequent_until {
            self.frequent_interval().min(usual_interval)
        } else {
            usual_interval
        };
        self.next_at = now + interval.mul_f64(jitter);
    }

    fn frequent_interval(&self) -> Duration {
        FREQUENT_INTERVAL_MIN.max(self.last_cost * CPU_BUDGET_DIVISOR)
    }
}

const FREQUENT_DURATION: Duration = Duration::from_millis(1500);

const FREQUENT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Frequent checks may take one part in this many of a core.
const CPU_BUDGET_DIVISOR: u32 = 30;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the checks in the three seconds after new workers were expected, in milliseconds.
    fn poll_times(cost_ms: u64) -> Vec<u128> {
        let (mut schedule, usual) = (PollSchedule::default(), Duration::from_millis(500));
        schedule.last_cost = Duration::from_millis(cost_ms);
        schedule.on_poll(Duration::ZERO, usual, 1.0);
        schedule.expect_new_workers(Duration::ZERO);
        let times = std::iter::repeat_with(|| {
            let now = schedule.next_at();
            schedule.on_poll(now, usual, 1.0);
            now.as_millis()
        });
        times.take_while(|time| *time <= 3000).collect()
    }

    #[test]
    fn checks_are_frequent_only_for_a_while() {
        let expected: Vec<u128> = (100..=1500).step_by(100).chain([2000, 2500, 3000]).collect();
        assert_eq!(poll_times(1), expected);
    }

    #[test]
    fn expensive_checks_are_less_frequent() {
        assert_eq!(poll_times(10), [300, 600, 900, 1200, 1500, 2000, 2500, 3000]);
        assert_eq!(poll_times(100), [500, 1000, 1500, 2000, 2500, 3000]);
    }
}
