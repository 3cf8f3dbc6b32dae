//! Detects whether the owner of a machine is using it.
//!
//! ```text
//!            input, sustained own load, or `reclaim`
//!   [away] ────────────────────────────────────────▶ [at work]
//!      ▲                                                 │
//!      └─────────────────── 60 s of idling ──────────────┘
//! ```
//!
//! The owner keeps counting as active while guest processes are still leaving. Those that have nowhere to go are no
//! longer throttled some time after the owner's last activity.

use std::time::Duration;

/// Signs of owner activity that the agent has observed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OwnerActivity {
    /// Time since the last input on a console or terminal, if there was any.
    pub input_idle_time: Option<Duration>,
    /// CPU used by the processes of the machine's owners, in cores.
    pub demand: f64,
    /// Whether the owner has asked for the machine with `homing reclaim`.
    pub reclaimed: bool,
    /// Whether guest processes are still being evicted for the owner.
    pub evicting: bool,
}

/// Tracks whether the owner is active.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnerActivityDetector {
    busy_since: Option<Duration>,
    last_activity: Option<Duration>,
}

impl OwnerActivityDetector {
    /// Updates the state from `activity`, and returns whether the owner is active.
    pub fn update(&mut self, activity: OwnerActivity, now: Duration) -> bool {
        self.busy_since = (activity.demand > OWNER_BUSY_CORES_MIN).then(|| self.busy_since.unwrap_or(now));
        let busy = self.busy_since.is_some_and(|since| now.saturating_sub(since) >= OWNER_BUSY_TIME_MIN);
        // The last input may predate the origin of the monotonic clock.
        let idle_time = activity.input_idle_time.filter(|idle| *idle < OWNER_IDLE_TIMEOUT);
        let input = idle_time.map(|idle| now.saturating_sub(idle));
        if busy || activity.reclaimed {
            self.last_activity = Some(now);
        } else if input > self.last_activity {
            self.last_activity = input;
        }
        let timeout = if activity.evicting { EVICTION_TIMEOUT } else { OWNER_IDLE_TIMEOUT };
        self.last_activity.is_some_and(|last| now.saturating_sub(last) < timeout)
    }
}

/// Minimum CPU use, in cores, that counts as owner activity rather than background work.
const OWNER_BUSY_CORES_MIN: f64 = 0.3;

/// Time for which the owner's processes must be busy to count as activity.
const OWNER_BUSY_TIME_MIN: Duration = Duration::from_secs(10);

/// Time without owner activity after which a node accepts guest processes again. Owners who have just left often
/// return, as measured in the Sprite operating system.
const OWNER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time without owner activity after which the eviction is abandoned and the remaining guest processes may stay.
pub const EVICTION_TIMEOUT: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn input_or_sustained_load_marks_the_owner_active() {
        let mut owner = OwnerActivityDetector::default();
        let idle = |idle| OwnerActivity { input_idle_time: Some(seconds(idle)), ..OwnerActivity::default() };
        assert!(!owner.update(idle(3600), seconds(4000)));
        assert!(owner.update(idle(0), seconds(4001)));
        assert!(owner.update(idle(59), seconds(4060)));
        assert!(!owner.update(idle(60), seconds(4061)));
        let busy = OwnerActivity { demand: 0.5, ..OwnerActivity::default() };
        assert!(!owner.update(busy, seconds(5000)));
        assert!(!owner.update(busy, seconds(5009)));
        assert!(owner.update(busy, seconds(5010)));
        assert!(!owner.update(OwnerActivity::default(), seconds(5071)));
        assert!(!owner.update(busy, seconds(5072)), "the busy period must start over");
    }

    #[test]
    fn input_long_before_startup_is_ignored() {
        assert!(!OwnerActivityDetector::default().update(
            OwnerActivity { input_idle_time: Some(seconds(3600)), ..OwnerActivity::default() },
            seconds(1)
        ));
    }

    #[test]
    fn reclaim_expires_after_a_minute_of_inactivity() {
        let mut owner = OwnerActivityDetector::default();
        assert!(owner.update(OwnerActivity { reclaimed: true, ..OwnerActivity::default() }, seconds(1)));
        assert!(owner.update(OwnerActivity::default(), seconds(60)));
        assert!(!owner.update(OwnerActivity::default(), seconds(61)));
    }

    #[test]
    fn eviction_extends_reclaim_up_to_a_timeout() {
        let mut owner = OwnerActivityDetector::default();
        let evicting = OwnerActivity { evicting: true, ..OwnerActivity::default() };
        assert!(owner.update(OwnerActivity { reclaimed: true, ..evicting }, seconds(1)));
        assert!(owner.update(evicting, seconds(600)));
        assert!(!owner.update(evicting, seconds(601)));
    }
}
