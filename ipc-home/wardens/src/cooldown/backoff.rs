//! The cooldown during which a program that came home by itself may not migrate again. Its reason for returning may not
//! be detectable afterwards, and the balancer must not send it back and forth.

use std::time::Duration;

/// A period during which a program that came home by itself may not migrate again. It uses wall-clock time because it
/// outlives wardens and agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cooldown {
    /// When the program may leave again, as time since the Unix epoch.
    pub(crate) until: Duration,
    /// Total length of the cooldown.
    pub(crate) duration: Duration,
}

impl Cooldown {
    /// Returns a cooldown that starts now and is twice as long as the previous one, within fixed bounds.
    pub(crate) fn next_after(last: Option<Cooldown>, now: Duration) -> Cooldown {
        let duration =
            last.map_or(COOLDOWN_MIN, |last| (last.duration * 2).clamp(COOLDOWN_MIN, COOLDOWN_MAX));
        Cooldown { until: now + duration, duration }
    }

    /// Returns the remaining time, or `None` if the cooldown is over. It never exceeds the duration, even if the clock
    /// was set back.
    pub(crate) fn remaining(self, now: Duration) -> Option<Duration> {
        let remaining = self.until.checked_sub(now).filter(|remaining| !remaining.is_zero())?;
        Some(remaining.min(self.duration))
    }
}

const COOLDOWN_MIN: Duration = Duration::from_secs(60);
const COOLDOWN_MAX: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_doubles_up_to_an_hour() {
        let mut now = Duration::from_secs(1_800_000_000);
        let mut last = None;
        let mut durations = Vec::new();
        for _ in 0..8 {
            let cooldown = Cooldown::next_after(last, now);
            assert_eq!(cooldown.remaining(now), Some(cooldown.duration));
            assert_eq!(cooldown.remaining(now + cooldown.duration), None);
            durations.push(cooldown.duration.as_secs());
            (now, last) = (cooldown.until, Some(cooldown));
        }
        assert_eq!(durations, [60, 120, 240, 480, 960, 1920, 3600, 3600]);
    }

    #[test]
    fn setting_the_clock_back_does_not_extend_the_cooldown() {
        let cooldown = Cooldown::next_after(None, Duration::from_secs(1_800_000_000));
        assert_eq!(cooldown.remaining(Duration::ZERO), Some(COOLDOWN_MIN));
    }
}
