//! Keeps the time of an attempt. Time in which the task is suspended, or waits for memory, does not count.

use std::time::Duration;

use cluster::queue::EarlySignal;
use machine::away_task::AwayMark;
use tokio::time::Instant;

use crate::launch::Launch;
use crate::record::{SuspendedAttempt, TaskRecord};

/// The time limit of an attempt, and the signal that announces it.
pub(super) struct TimeLimit {
    /// The start, moved by the time that does not count.
    origin: Instant,
    /// The time that the attempt has run before it was resumed.
    used_earlier: Duration,
    limit: Option<Duration>,
    early_signal: Option<EarlySignal>,
    is_signal_sent: bool,
    mark: Option<AwayMark>,
    /// The time of the last update, if the task was waiting then.
    waiting_at: Option<Instant>,
}

impl TimeLimit {
    /// Starts to keep the time. `deadline` is the end of the time limit in `launch`.
    pub(super) fn new(launch: &Launch, deadline: Option<Instant>, mark: Option<AwayMark>) -> TimeLimit {
        let limit = launch.time_limit_ms.map(Duration::from_millis);
        let origin = deadline.zip(limit).and_then(|(deadline, limit)| deadline.checked_sub(limit));
        let (origin, early_signal) = (origin.unwrap_or_else(Instant::now), launch.options.early_signal);
        TimeLimit {
            origin,
            used_earlier: Duration::ZERO,
            limit,
            early_signal,
            is_signal_sent: false,
            mark,
            waiting_at: None,
        }
    }

    /// Continues the time of an attempt that has been suspended.
    pub(super) fn resumed(launch: &Launch, earlier: &SuspendedAttempt) -> TimeLimit {
        let used = Duration::from_millis(earlier.run_ms);
        TimeLimit {
            used_earlier: used,
            is_signal_sent: earlier.is_warned,
            ..TimeLimit::new(launch, None, None)
        }
    }

    /// Keeps a time that has just passed from counting.
    pub(super) fn discount(&mut self, time: Duration) {
        self.origin += time;
    }

    /// Returns the time that counts so far, and whether the signal has been sent.
    pub(super) fn progress(&self) -> (u64, bool) {
        let used = self.used_earlier + self.origin.elapsed();
        (u64::try_from(used.as_millis()).unwrap_or(u64::MAX), self.is_signal_sent)
    }

    /// Reads whether the task is waiting, and whether its limit has been changed.
    pub(super) fn update(&mut self, record: &TaskRecord) {
        let now = Instant::now();
        self.origin += now - self.waiting_at.unwrap_or(now);
        let is_waiting = self.mark.as_ref().is_some_and(|mark| mark.is_gate_closed() || mark.needs_home());
        self.waiting_at = is_waiting.then_some(now);
        if let Some(limit_ms) = record.new_time_limit_ms() {
            self.limit = limit_ms.map(Duration::from_millis);
        }
        // An extended limit is announced again.
        self.is_signal_sent &= self.signal_at().is_none_or(|at| at <= now);
    }

    pub(super) fn has_expired(&self) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Returns when the limit expires or its signal is due, whichever comes next.
    pub(super) fn next_event(&self) -> Option<Instant> {
        self.signal_at().filter(|_| !self.is_signal_sent).or(self.deadline())
    }

    /// Returns the signal if it must be sent now.
    pub(super) fn take_due_signal(&mut self) -> Option<EarlySignal> {
        let is_due = !self.is_signal_sent && self.signal_at().is_some_and(|at| at <= Instant::now());
        self.is_signal_sent |= is_due;
        self.early_signal.filter(|_| is_due)
    }

    fn deadline(&self) -> Option<Instant> {
        self.instant_after(self.limit.filter(|_| self.waiting_at.is_none())?)
    }

    fn signal_at(&self) -> Option<Instant> {
        let limit = self.limit.filter(|_| self.waiting_at.is_none())?;
        let delay = limit.checked_sub(Duration::from_millis(self.early_signal?.before_ms));
        // A signal at the very start would arrive before its handler exists.
        self.instant_after(delay.filter(|delay| !delay.is_zero()).unwrap_or(STARTUP_TIME.min(limit / 2)))
    }

    /// Returns when the attempt will have run for this time.
    fn instant_after(&self, run_time: Duration) -> Option<Instant> {
        self.origin.checked_add(run_time.saturating_sub(self.used_earlier))
    }
}

/// The latest time for a signal that was requested for the start of the task or before it.
const STARTUP_TIME: Duration = Duration::from_secs(30);
