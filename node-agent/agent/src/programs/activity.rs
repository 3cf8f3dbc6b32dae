//! Decides whether a family is idle, so that the agent need neither poll its warden nor read its processes in `/proc`.
//!
//! A family is idle when nothing has changed for a few seconds and its warden has been asked to report the next
//! activity. Computation bypasses the warden, so on a guest the agent also reads the bodies' CPU clocks once a second.

use std::time::{Duration, Instant};

/// The recent activity of one family.
#[derive(Debug)]
pub(crate) struct Activity {
    watch: Watch,
    changed_at: Instant,
    is_idle: bool,
    /// The latest time at which the family was known to be idle.
    pub(crate) last_idle_at: Option<Instant>,
}

/// The state of the request with which a warden reports its family's next activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Watch {
    Closed,
    Open,
    /// The warden belongs to an older release, and is always polled.
    Unsupported,
}

/// The request that the agent must send to a warden in this second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    Status,
    /// Its status now, and a report of the next activity.
    Watch,
}

impl Activity {
    pub(super) fn new(now: Instant) -> Activity {
        Activity { watch: Watch::Closed, changed_at: now, is_idle: false, last_idle_at: None }
    }

    /// Records that the family's status has changed, or that one of its bodies has run.
    pub(super) fn on_change(&mut self, now: Instant) {
        (self.changed_at, self.is_idle) = (now, false);
    }

    /// Records that the warden has reported activity, or that the request has failed.
    pub(super) fn on_watch_ended(&mut self, is_supported: bool, now: Instant) {
        self.watch = if is_supported { Watch::Closed } else { Watch::Unsupported };
        self.on_change(now);
    }

    /// Returns the request that is due, which the caller must send. Called once a second.
    pub(super) fn next_query(&mut self, now: Instant) -> Option<Query> {
        let is_quiet = now.saturating_duration_since(self.changed_at) >= IDLE_AFTER;
        self.is_idle = is_quiet && self.watch == Watch::Open;
        if self.is_idle {
            self.last_idle_at = Some(now);
            return None;
        }
        if is_quiet && self.watch == Watch::Closed {
            self.watch = Watch::Open;
            return Some(Query::Watch);
        }
        Some(Query::Status)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Returns the time of the family's last change, if it is idle.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        self.is_idle.then_some(self.changed_at)
    }

    /// Returns whether the family is idle, and has not changed since `time`.
    pub(super) fn is_idle_since(&self, time: Instant) -> bool {
        self.is_idle && self.changed_at < time
    }
}

/// Time without a change before a warden is watched. It spans two polls, which bring the family's rates to zero, and
/// two measurements of the load balancer.
const IDLE_AFTER: Duration = Duration::from_millis(2500);

#[cfg(test)]
mod tests {
    use super::*;

    fn queries(activity: &mut Activity, start: Instant, seconds: [u64; 4]) -> [Option<Query>; 4] {
        seconds.map(|second| activity.next_query(start + Duration::from_secs(second)))
    }

    const BECOMING_IDLE: [Option<Query>; 4] =
        [Some(Query::Status), Some(Query::Status), Some(Query::Watch), None];

    #[test]
    fn a_quiet_family_is_watched_until_its_next_activity() {
        let start = Instant::now();
        let mut activity = Activity::new(start);
        assert_eq!(queries(&mut activity, start, [1, 2, 3, 4]), BECOMING_IDLE);
        assert!(activity.is_idle());
        activity.on_watch_ended(true, start + Duration::from_secs(10));
        assert!(!activity.is_idle());
        assert_eq!(queries(&mut activity, start, [11, 12, 13, 14]), BECOMING_IDLE);
    }

    #[test]
    fn computation_resumes_the_polls_without_a_second_watch() {
        let start = Instant::now();
        let mut activity = Activity::new(start);
        queries(&mut activity, start, [1, 2, 3, 4]);
        activity.on_change(start + Duration::from_secs(10));
        let status = Some(Query::Status);
        assert_eq!(queries(&mut activity, start, [11, 12, 13, 14]), [status, status, None, None]);
    }

    #[test]
    fn an_older_warden_is_always_polled() {
        let start = Instant::now();
        let mut activity = Activity::new(start);
        activity.on_watch_ended(false, start);
        assert_eq!(queries(&mut activity, start, [1, 3, 10, 100]), [Some(Query::Status); 4]);
    }
}
