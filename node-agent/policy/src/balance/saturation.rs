//! Limits the families that one run has away if serving them leaves home no time for the run's coordinator.
//!
//! Workers with timers or event loops cost home the same whether they have work or not, and their polling counts as work.
//! Each of them may therefore [seem to pay](super::home_cost) while they all wait for a coordinator that they starve.

use std::time::Duration;

use super::home_cost::AwayCost;

/// The load that the families of one run put on their home.
#[derive(Clone, Copy, Debug, Default)]
pub struct Saturation {
    period_start: Option<Duration>,
    cost: AwayCost,
    /// The number of families that may be away, and until when.
    limit: Option<(usize, Duration)>,
}

impl Saturation {
    /// Adds the latest cost of one family.
    pub fn add(&mut self, cost: AwayCost) {
        self.cost = self.cost + cost;
    }

    /// Ends the current period if that is due. Returns the share of home's `cores` that the run has taken, if one of its
    /// families should come home.
    pub fn check(&mut self, cores: f64, now: Duration) -> Option<f64> {
        let elapsed = now.saturating_sub(*self.period_start.get_or_insert(now));
        if elapsed < PERIOD {
            return None;
        }
        self.period_start = Some(now);
        let AwayCost { home_s, work_s } = std::mem::take(&mut self.cost);
        let share = home_s / elapsed.as_secs_f64() / cores;
        (share > HOME_SHARE_MAX && home_s * WORK_PER_COST_MIN > work_s).then_some(share)
    }

    /// Keeps others from replacing a family that comes home and leaves `remaining` away.
    pub fn record_recall(&mut self, remaining: usize, now: Duration) {
        self.limit = Some((remaining, now + LIMIT_DURATION));
    }

    /// Returns how many families of the run may be away, if that is limited.
    #[must_use]
    pub fn limit(&self, now: Duration) -> Option<usize> {
        self.limit.filter(|(_, until)| now < *until).map(|(count, _)| count)
    }
}

/// Time for which a new family is left out, because it still fetches its libraries.
pub const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Several times the interval at which guests report their work.
const PERIOD: Duration = Duration::from_secs(4);

/// Share of home's cores that the home wardens of one run may take. The deputies and the agent need some of the rest.
const HOME_SHARE_MAX: f64 = 0.6;

/// Work for each CPU-second of home from which a run may take all of it, as a large build does.
const WORK_PER_COST_MIN: f64 = 3.0;

const LIMIT_DURATION: Duration = Duration::from_secs(120);

#[cfg(test)]
mod tests {
    use super::*;

    fn is_saturated(home_s: f64, work_s: f64) -> bool {
        let mut saturation = Saturation::default();
        saturation.add(AwayCost { home_s, work_s });
        assert_eq!([Duration::ZERO, PERIOD / 2].map(|now| saturation.check(2.0, now)), [None, None]);
        saturation.check(2.0, PERIOD).is_some()
    }

    #[test]
    fn only_a_run_that_fills_home_for_little_work_is_limited() {
        assert_eq!(
            [is_saturated(7.0, 10.0), is_saturated(7.0, 30.0), is_saturated(4.0, 6.0)],
            [true, false, false]
        );
    }

    #[test]
    fn the_limit_expires() {
        let mut saturation = Saturation::default();
        saturation.record_recall(2, Duration::ZERO);
        assert_eq!([PERIOD, LIMIT_DURATION].map(|now| saturation.limit(now)), [Some(2), None]);
    }
}
