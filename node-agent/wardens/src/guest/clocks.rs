//! Estimates the offset of home's clocks from this node's.
//!
//! A time namespace's offsets can only be set before the first process enters it, so they are measured before the
//! family's namespaces are created. The guest queries home's clocks several times in sequence. Home reads them at some
//! point between query and reply, so the midpoint is off by at most half the round trip. The exchange with the shortest
//! round trip is used, because queueing on a busy machine only makes exchanges longer.
//!
//! The remaining error is at most half the shortest round trip. More than a round trip passes between a thread's last
//! instruction on one node and its first on the next, so the program's clocks do not step backwards unless every
//! exchange took much longer than the migration's own messages.

use std::io;
use std::time::Duration;

use migration::arrive::init::ClockOffsets;
use migration::sys::clock;

use crate::clocks::Clocks;

/// The clock offset estimate from the exchanges so far.
#[derive(Debug, Default)]
pub(super) struct Estimate {
    asked: Option<(u64, Clocks)>,
    questions: u64,
    best: Option<Exchange>,
    /// Total duration of all exchanges.
    spent_ns: i64,
}

#[derive(Clone, Copy, Debug)]
struct Exchange {
    round_trip_ns: i64,
    ahead: ClockOffsets,
}

impl Estimate {
    /// Records that a query is sent at `now`, and returns its ID.
    pub(super) fn ask(&mut self, now: Clocks) -> u64 {
        self.questions += 1;
        self.asked = Some((self.questions, now));
        self.questions
    }

    /// Processes home's reply to a query, received at `now`. Returns whether another query is worthwhile.
    pub(super) fn heard(&mut self, question: u64, home: Clocks, now: Clocks) -> bool {
        let Some((_, asked)) = self.asked.take_if(|(number, _)| *number == question) else { return false };
        let round_trip_ns = now.monotonic_ns - asked.monotonic_ns;
        if self.best.is_none_or(|best| round_trip_ns < best.round_trip_ns) {
            let middle = |asked: i64, now: i64| asked + (now - asked) / 2;
            let ahead = ClockOffsets {
                monotonic_ns: home.monotonic_ns - middle(asked.monotonic_ns, now.monotonic_ns),
                boottime_ns: home.boottime_ns - middle(asked.boottime_ns, now.boottime_ns),
            };
            self.best = Some(Exchange { round_trip_ns, ahead });
        }
        self.spent_ns += round_trip_ns;
        self.questions < EXCHANGES_MIN || self.questions < EXCHANGES_MAX && self.spent_ns < SPENT_NS_MAX
    }

    /// Converts a reading of this node's clocks into the family's clocks.
    pub(super) fn of_family(&self, now: Clocks) -> Option<Clocks> {
        let ahead = self.best?.ahead;
        Some(Clocks {
            monotonic_ns: now.monotonic_ns.saturating_add(ahead.monotonic_ns),
            boottime_ns: now.boottime_ns.saturating_add(ahead.boottime_ns),
        })
    }

    /// Returns the offsets for a new time namespace, relative to the machine's clocks. They include this process's own
    /// namespace offsets.
    pub(super) fn offsets(&self) -> Option<ClockOffsets> {
        let Exchange { ahead, round_trip_ns } = self.best?;
        let round_trip = Duration::from_nanos(u64::try_from(round_trip_ns).unwrap_or(0));
        tracing::debug!(?ahead, ?round_trip, exchanges = self.questions, "measured the offset of the home node's clocks");
        Some(ClockOffsets {
            monotonic_ns: own_shift("monotonic") + ahead.monotonic_ns,
            boottime_ns: own_shift("boottime") + ahead.boottime_ns,
        })
    }
}

/// Reads this node's clocks.
pub(super) fn own() -> io::Result<Clocks> {
    Ok(Clocks { monotonic_ns: clock::monotonic_ns()?, boottime_ns: clock::boottime_ns()? })
}

/// Returns the offset of this process's time namespace for the named clock, in nanoseconds.
fn own_shift(clock: &str) -> i64 {
    let text = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
    let shift = text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == clock).then_some(())?;
        let seconds: i64 = words.next()?.parse().ok()?;
        Some(seconds * 1_000_000_000 + words.next()?.parse::<i64>().ok()?)
    });
    shift.unwrap_or(0)
}

/// Minimum number of exchanges, so that at least one is likely to be undelayed.
const EXCHANGES_MIN: u64 = 4;

const EXCHANGES_MAX: u64 = 16;

/// Time budget for the exchanges, so that they do not dominate a migration over a high-latency link.
const SPENT_NS_MAX: i64 = 20_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulated offset of home's clocks.
    const AHEAD_NS: i64 = 3_600_000_000_000;

    /// Simulates one exchange with the given one-way delays.
    fn exchange(estimate: &mut Estimate, now_ns: &mut i64, there_ns: i64, back_ns: i64) -> bool {
        let clocks = |ns: i64| Clocks { monotonic_ns: ns, boottime_ns: ns + 1_000 };
        let question = estimate.ask(clocks(*now_ns));
        let home = clocks(*now_ns + there_ns + AHEAD_NS);
        *now_ns += there_ns + back_ns;
        estimate.heard(question, home, clocks(*now_ns))
    }

    fn ahead_ns(estimate: &Estimate) -> i64 {
        let ahead = estimate.best.expect("at least one exchange must have completed").ahead;
        assert_eq!(ahead.monotonic_ns, ahead.boottime_ns);
        ahead.monotonic_ns
    }

    #[test]
    fn the_exchange_that_met_nothing_on_its_way_counts() {
        let (mut estimate, mut now_ns) = (Estimate::default(), 7_000);
        // The first query and the third reply are each delayed by 15 ms.
        for (there_ns, back_ns) in [(15_000_000, 100_000), (120_000, 80_000), (100_000, 15_000_000)] {
            assert!(exchange(&mut estimate, &mut now_ns, there_ns, back_ns));
        }
        assert_eq!(ahead_ns(&estimate) - AHEAD_NS, 20_000);
    }

    #[test]
    fn the_error_is_half_of_the_shortest_round_trip_at_most() {
        for (there_ns, back_ns) in [(0, 200_000), (200_000, 0), (90_000, 110_000)] {
            let (mut estimate, mut now_ns) = (Estimate::default(), 0);
            while exchange(&mut estimate, &mut now_ns, there_ns, back_ns) {}
            assert!((ahead_ns(&estimate) - AHEAD_NS).abs() <= 100_000);
        }
    }

    #[test]
    fn asking_ends_soon_over_a_long_line_and_later_over_a_short_one() {
        let exchanges = |way_ns| {
            let (mut estimate, mut now_ns) = (Estimate::default(), 0);
            while exchange(&mut estimate, &mut now_ns, way_ns, way_ns) {}
            estimate.questions
        };
        assert_eq!(exchanges(100_000), EXCHANGES_MAX);
        assert_eq!(exchanges(50_000_000), EXCHANGES_MIN);
    }

    #[test]
    fn an_answer_to_another_question_says_nothing() {
        let clocks = Clocks { monotonic_ns: 5, boottime_ns: 5 };
        let mut estimate = Estimate::default();
        let question = estimate.ask(clocks);
        assert!(!estimate.heard(question + 1, clocks, clocks));
        assert!(estimate.best.is_none());
        assert!(estimate.heard(question, clocks, clocks));
    }
}
