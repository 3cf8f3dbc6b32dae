//! Detects whether the owner of a machine is using it.
//!
//! ```text
//!            input, sustained own load, or `reclaim`
//!   [away] ────────────────────────────────────────▶ [at work]
//!      ▲                                                 │
//!      └─────────────────── 60 s of nothing ─────────────┘
//! ```
//!
//! The node stays reclaimed while guest processes are still leaving. Those that have nowhere to go get their CPU share
//! back some time after the owner's last activity.

use std::time::Duration;

/// Signs of owner activity that the agent has observed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Signs {
    /// Time since the last input on a console or terminal, if there was any.
    pub idle: Option<Duration>,
    /// CPU used by the processes of the configured users, in cores.
    pub demand: f64,
    /// Whether the owner explicitly reclaimed the machine.
    pub reclaim: bool,
    /// Whether guest processes are still being evicted for the owner.
    pub leave: bool,
}

/// Tracks whether the owner is active.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Owner {
    busy_since: Option<Duration>,
    last_sign: Option<Duration>,
}

impl Owner {
    /// Updates the state from `activity`, and returns whether the owner is active.
    pub fn step(&mut self, signs: Signs, now: Duration) -> bool {
        self.busy_since = (signs.demand > DEMAND).then(|| self.busy_since.unwrap_or(now));
        let busy = self.busy_since.is_some_and(|since| now.saturating_sub(since) >= SUSTAINED);
        // The last input may predate the origin of the monotonic clock.
        let input = signs.idle.filter(|idle| *idle < REOPEN).map(|idle| now.saturating_sub(idle));
        if busy || signs.reclaim {
            self.last_sign = Some(now);
        } else if input > self.last_sign {
            self.last_sign = input;
        }
        let patience = if signs.leave { LEAVE_MAX } else { REOPEN };
        self.last_sign.is_some_and(|last| now.saturating_sub(last) < patience)
    }
}

/// Minimum CPU use, in cores, that counts as owner activity rather than background work.
const DEMAND: f64 = 0.3;

/// Time for which the owner's processes must be busy to count as activity.
const SUSTAINED: Duration = Duration::from_secs(10);

/// Inactivity after which a node accepts guest processes again. Owners who have just left often return (a finding of
/// Sprite).
const REOPEN: Duration = Duration::from_secs(60);

/// Inactivity after which the eviction is abandoned and the remaining guest processes may stay.
pub const LEAVE_MAX: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn input_and_sustained_load_show_the_owner() {
        let mut owner = Owner::default();
        let idle = |idle| Signs { idle: Some(seconds(idle)), ..Signs::default() };
        assert!(!owner.step(idle(3600), seconds(4000)));
        assert!(owner.step(idle(0), seconds(4001)));
        assert!(owner.step(idle(59), seconds(4060)));
        assert!(!owner.step(idle(60), seconds(4061)));
        let busy = Signs { demand: 0.5, ..Signs::default() };
        assert!(!owner.step(busy, seconds(5000)));
        assert!(!owner.step(busy, seconds(5009)));
        assert!(owner.step(busy, seconds(5010)));
        assert!(!owner.step(Signs::default(), seconds(5071)));
        assert!(!owner.step(busy, seconds(5072)), "the busy period must start over");
    }

    #[test]
    fn an_owner_who_left_before_the_start_is_away() {
        assert!(!Owner::default().step(Signs { idle: Some(seconds(3600)), ..Signs::default() }, seconds(1)));
    }

    #[test]
    fn reclaim_holds_until_it_is_quiet() {
        let mut owner = Owner::default();
        assert!(owner.step(Signs { reclaim: true, ..Signs::default() }, seconds(1)));
        assert!(owner.step(Signs::default(), seconds(60)));
        assert!(!owner.step(Signs::default(), seconds(61)));
    }

    #[test]
    fn guests_are_waited_for_but_not_for_ever() {
        let mut owner = Owner::default();
        let leave = Signs { leave: true, ..Signs::default() };
        assert!(owner.step(Signs { reclaim: true, ..leave }, seconds(1)));
        assert!(owner.step(leave, seconds(600)));
        assert!(!owner.step(leave, seconds(601)));
    }
}
