//! Decides which of a thread's consecutive empty polls need no trip, without I/O or clocks.

use std::time::{Duration, Instant};

/// Everything that determines what a poll asks.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Poll {
    pub(super) args: [u64; 3],
    /// The `pollfd` structures of a `poll`.
    pub(super) entries: Vec<[u8; 8]>,
}

/// The consecutive empty polls of one thread.
#[derive(Debug)]
pub(super) struct Streak {
    started_at: Instant,
    last_result_at: Instant,
    sleeps: u32,
    /// The poll that is being executed, with the ID of its call.
    pending: Option<(u64, ExecutedPoll)>,
    /// The latest execution of each different poll, oldest first.
    empty: Vec<ExecutedPoll>,
}

#[derive(Debug)]
struct ExecutedPoll {
    poll: Poll,
    started_at: Instant,
    /// The family's activity counter at the start. What happens later may have come too late for the result.
    activity: u64,
}

impl Streak {
    pub(super) fn new(now: Instant) -> Streak {
        Streak { started_at: now, last_result_at: now, sleeps: 0, pending: None, empty: Vec::new() }
    }

    pub(super) fn awaits_result(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns whether a poll may return 0 at once. Otherwise it must be executed. A call can be offered repeatedly.
    pub(super) fn is_known_empty(&mut self, call_id: u64, poll: Poll, activity: u64, now: Instant) -> bool {
        if self.pending.as_ref().is_some_and(|(id, _)| *id == call_id) {
            return false;
        }
        let validity = ((now - self.started_at) / WAIT_PER_DELAY).min(DELAY_MAX);
        self.empty.retain(|earlier| earlier.activity == activity && now - earlier.started_at < validity);
        if self.pending.is_some() || now - self.last_result_at > GAP_MAX {
            self.empty.clear();
        }
        let is_known = self.empty.iter().any(|earlier| earlier.poll == poll);
        self.pending = (!is_known).then_some((call_id, ExecutedPoll { poll, started_at: now, activity }));
        is_known
    }

    /// Counts a short sleep, and returns whether the guest's kernel may execute it.
    pub(super) fn may_sleep_locally(&mut self) -> bool {
        // A poll that is still pending was cut short, and must not be credited with the result of the sleep.
        self.pending = None;
        self.sleeps = self.sleeps.saturating_add(1);
        self.sleeps > FORWARDED_SLEEPS
    }

    pub(super) fn on_empty_result(&mut self, now: Instant) {
        self.last_result_at = now;
        let has_space = self.empty.len() < DIFFERENT_POLLS_MAX;
        self.empty.extend(self.pending.take().filter(|_| has_space).map(|(_, executed)| executed));
    }
}

/// An event is noticed late by at most 1/N of the time for which the thread has polled for it.
const WAIT_PER_DELAY: u32 = 8;

/// The longest such delay. The file cache has the same bound.
const DELAY_MAX: Duration = Duration::from_millis(20);

/// A thread that has computed or slept for longer since its last poll may expect a change, so it asks home.
const GAP_MAX: Duration = Duration::from_millis(1);

/// The number of sleeps that go home first. They take along what the guest has deferred, such as a `close`.
const FORWARDED_SLEEPS: u32 = 4;

/// Maximum number of different polls that are remembered for a thread that makes them in turn.
const DIFFERENT_POLLS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 10,000 polls are executed. `state` gives the descriptor and the activity for each.
    fn trips(gap_us: u64, state: impl Fn(u64) -> (u64, u64)) -> usize {
        let start = Instant::now();
        let (mut streak, mut last_trip) = (Streak::new(start), start);
        let is_executed = |id: &u64| {
            let (now, (fd, activity)) = (start + Duration::from_micros(id * gap_us), state(*id));
            let is_known =
                streak.is_known_empty(*id, Poll { args: [fd, 0, 1], entries: Vec::new() }, activity, now);
            streak.on_empty_result(now);
            last_trip = if is_known { last_trip } else { now };
            assert!(now - last_trip <= DELAY_MAX.min((now - start) / 8));
            !is_known
        };
        (0..10_000).filter(is_executed).count()
    }

    #[test]
    fn only_quick_repetitions_without_other_activity_are_answered() {
        assert!(trips(100, |_| (3, 0)) < 100);
        assert!(trips(100, |id| (id % 2, 0)) < 200);
        assert_eq!(trips(100, |id| (id, 0)), 10_000);
        assert_eq!(trips(100, |id| (3, id)), 10_000);
        assert_eq!(trips(2000, |_| (3, 0)), 10_000);
    }
}
