//! Measures how much of its time a family spends on remote accesses. Home decides what follows from it.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::guest::GuestFamily;

/// The remote accesses of a family during one period of at least a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TripSummary {
    /// Length of the period.
    pub period: Duration,
    /// Number of remote accesses, without futex calls.
    pub accesses: u32,
    /// Time during which at least one thread waited for an access.
    pub trip_time: Duration,
    /// CPU time that the family has used.
    pub cpu_time: Duration,
}

/// Sums the trips of the current period. A period ends with a trip, so an idle family needs no timer.
#[derive(Debug, Default)]
pub(crate) struct TripTimer {
    /// The start of the period and the end of the last trip; `None` before the first trip.
    span: Option<(Instant, Instant)>,
    accesses: u32,
    trip_time: Duration,
    /// The family's total CPU time at the start of the period.
    cpu_time_before: Duration,
}

impl TripTimer {
    /// Records a trip that has just ended.
    pub(crate) fn record(&mut self, started: Instant, now: Instant) {
        let (period_start, last_end) = self.span.unwrap_or((started, started));
        // The trips of several threads overlap.
        self.trip_time += now.saturating_duration_since(started.max(last_end)).min(TRIP_TIME_COUNTED_MAX);
        self.accesses = self.accesses.saturating_add(1);
        self.span = Some((period_start, now));
    }

    fn period(&self) -> Duration {
        self.span.map_or(Duration::ZERO, |(start, end)| end.saturating_duration_since(start))
    }

    /// Returns the summary of the period and starts the next one. `cpu_time` is the family's total.
    fn finish_period(&mut self, cpu_time: Duration) -> TripSummary {
        let TripTimer { span, accesses, trip_time, cpu_time_before } = *self;
        let period = self.period();
        let span = span.map(|(_, end)| (end, end));
        *self = TripTimer { span, cpu_time_before: cpu_time, ..TripTimer::default() };
        TripSummary { period, accesses, trip_time, cpu_time: cpu_time.saturating_sub(cpu_time_before) }
    }
}

impl GuestFamily {
    /// Returns the summary of the remote accesses since the last one, if a period has ended.
    pub fn take_trip_summary(&mut self) -> Option<TripSummary> {
        let cpu_time = (self.trip_timer.period() >= PERIOD_MIN).then(|| self.bodies.cpu_time())?;
        Some(self.trip_timer.finish_period(cpu_time))
    }
}

const PERIOD_MIN: Duration = Duration::from_secs(1);

/// The most that one trip counts. A longer one was delayed by a cut link or a throttled node, which says nothing about
/// the program.
const TRIP_TIME_COUNTED_MAX: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_trips_count_once_and_a_stalled_one_counts_little() {
        let (mut timer, start, ms) = (TripTimer::default(), Instant::now(), Duration::from_millis);
        for (from, to) in [(0, 4), (2, 6), (100, 101), (200, 1200)] {
            timer.record(start + ms(from), start + ms(to));
        }
        let first = TripSummary { period: ms(1200), accesses: 4, trip_time: ms(27), cpu_time: ms(300) };
        assert_eq!(timer.finish_period(ms(300)), first);
        assert_eq!(timer.period(), Duration::ZERO);

        timer.record(start + ms(9199), start + ms(9200));
        let second = TripSummary { period: ms(8000), accesses: 1, trip_time: ms(1), cpu_time: ms(50) };
        assert_eq!(timer.finish_period(ms(350)), second, "the time without trips belongs to the next period");
    }
}
