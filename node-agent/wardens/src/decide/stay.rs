//! The cooldown during which a program that came home by itself may not migrate again. Its reason for returning may not
//! be detectable afterwards, and the balancer must not send it back and forth.

use std::time::Duration;

/// One cooldown period. It uses wall-clock time because it outlives wardens and agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stay {
    /// When the program may leave again, as time since the Unix epoch.
    pub(crate) until: Duration,
    /// Total length of the cooldown.
    pub(crate) lasts: Duration,
}

impl Stay {
    /// Returns a cooldown that starts now and is twice as long as the previous one, within fixed bounds.
    pub(crate) fn after(last: Option<Stay>, now: Duration) -> Stay {
        let lasts = last.map_or(FIRST, |last| (last.lasts * 2).clamp(FIRST, LONGEST));
        Stay { until: now + lasts, lasts }
    }

    /// Returns the remaining time, or `None` if the cooldown is over. It never exceeds the duration, even if the clock
    /// was set back.
    pub(crate) fn rest(self, now: Duration) -> Option<Duration> {
        let rest = self.until.checked_sub(now).filter(|rest| !rest.is_zero())?;
        Some(rest.min(self.lasts))
    }
}

const FIRST: Duration = Duration::from_secs(60);
const LONGEST: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stay_is_twice_as_long_up_to_an_hour() {
        let mut now = Duration::from_secs(1_800_000_000);
        let mut last = None;
        let mut lasted = Vec::new();
        for _ in 0..8 {
            let stay = Stay::after(last, now);
            assert_eq!(stay.rest(now), Some(stay.lasts));
            assert_eq!(stay.rest(now + stay.lasts), None);
            lasted.push(stay.lasts.as_secs());
            (now, last) = (stay.until, Some(stay));
        }
        assert_eq!(lasted, [60, 120, 240, 480, 960, 1920, 3600, 3600]);
    }

    #[test]
    fn a_clock_that_was_set_back_keeps_nobody() {
        let stay = Stay::after(None, Duration::from_secs(1_800_000_000));
        assert_eq!(stay.rest(Duration::ZERO), Some(FIRST));
    }
}
