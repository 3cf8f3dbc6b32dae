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

use std::time::Duration;

use machine::time_namespace::{ClockOffsets, Clocks};

/// Estimates the offset of home's clocks from this node's, by querying them several times.
#[derive(Debug, Default)]
pub(super) struct OffsetEstimate {
    pending_query: Option<(u64, Clocks)>,
    query_count: u64,
    fastest_sample: Option<ClockSample>,
    /// Sum of the round-trip times of all queries for home's clocks, in nanoseconds.
    total_round_trip_ns: i64,
}

/// The result of one query for home's clocks and its reply.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    round_trip_ns: i64,
    /// How far home's clocks are ahead of this node's.
    home_ahead_by: ClockOffsets,
}

impl OffsetEstimate {
    /// Records that a query for home's clocks is sent at `now`, and returns the query's ID.
    pub(super) fn start_query(&mut self, now: Clocks) -> u64 {
        self.query_count += 1;
        self.pending_query = Some((self.query_count, now));
        self.query_count
    }

    /// Processes home's reply to a query, received at `now`. Returns whether another query is worthwhile.
    pub(super) fn on_reply(&mut self, query_id: u64, home: Clocks, now: Clocks) -> bool {
        let Some((_, sent_at)) = self.pending_query.take_if(|(number, _)| *number == query_id) else {
            return false;
        };
        let round_trip_ns = now.monotonic_ns - sent_at.monotonic_ns;
        if self.fastest_sample.is_none_or(|fastest| round_trip_ns < fastest.round_trip_ns) {
            let middle = |sent_at: i64, now: i64| sent_at + (now - sent_at) / 2;
            let home_lead = ClockOffsets {
                monotonic_ns: home.monotonic_ns - middle(sent_at.monotonic_ns, now.monotonic_ns),
                boottime_ns: home.boottime_ns - middle(sent_at.boottime_ns, now.boottime_ns),
            };
            self.fastest_sample = Some(ClockSample { round_trip_ns, home_ahead_by: home_lead });
        }
        self.total_round_trip_ns += round_trip_ns;
        let is_precise =
            self.fastest_sample.is_some_and(|fastest| fastest.round_trip_ns < PRECISE_ROUND_TRIP_NS);
        let has_budget =
            self.query_count < CLOCK_QUERIES_MAX && self.total_round_trip_ns < CLOCK_QUERY_BUDGET_NS;
        self.query_count < CLOCK_QUERIES_MIN || !is_precise && has_budget
    }

    /// Converts a reading of this node's clocks into the family's clocks.
    pub(super) fn to_family_clocks(&self, now: Clocks) -> Option<Clocks> {
        Some(now.shifted(self.fastest_sample?.home_ahead_by))
    }

    /// Returns how far the family's `CLOCK_MONOTONIC` is ahead of this node's, in nanoseconds.
    pub(super) fn monotonic_lead_ns(&self) -> Option<i64> {
        Some(self.fastest_sample?.home_ahead_by.monotonic_ns)
    }

    /// Returns the offsets for a new time namespace, relative to the machine's clocks. They include this process's own
    /// namespace offsets.
    pub(super) fn time_namespace_offsets(&self) -> Option<ClockOffsets> {
        let ClockSample { home_ahead_by: ahead, round_trip_ns } = self.fastest_sample?;
        let round_trip = Duration::from_nanos(u64::try_from(round_trip_ns).unwrap_or(0));
        tracing::debug!(
            ?ahead,
            ?round_trip,
            exchanges = self.query_count,
            "measured the offset of the home node's clocks"
        );
        Some(ClockOffsets::of("self") + ahead)
    }
}

/// Minimum number of queries for home's clocks, so that at least one is likely to be undelayed.
const CLOCK_QUERIES_MIN: u64 = 4;

const CLOCK_QUERIES_MAX: u64 = 16;

/// Round trip below which further queries are pointless. The error is then under 0.1 ms, far less than any pause.
const PRECISE_ROUND_TRIP_NS: i64 = 200_000;

/// Time budget for the clock queries, so that they do not dominate a migration over a high-latency link.
const CLOCK_QUERY_BUDGET_NS: i64 = 20_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulated offset of home's clocks.
    const AHEAD_NS: i64 = 3_600_000_000_000;

    /// Simulates one exchange with the given one-way delays.
    fn exchange(estimate: &mut OffsetEstimate, now_ns: &mut i64, there_ns: i64, back_ns: i64) -> bool {
        let clocks = |ns: i64| Clocks { monotonic_ns: ns, boottime_ns: ns + 1_000 };
        let query_id = estimate.start_query(clocks(*now_ns));
        let home = clocks(*now_ns + there_ns + AHEAD_NS);
        *now_ns += there_ns + back_ns;
        estimate.on_reply(query_id, home, clocks(*now_ns))
    }

    fn ahead_ns(estimate: &OffsetEstimate) -> i64 {
        let ahead = estimate.fastest_sample.expect("at least one exchange must have completed").home_ahead_by;
        assert_eq!(ahead.monotonic_ns, ahead.boottime_ns);
        ahead.monotonic_ns
    }

    #[test]
    fn fastest_exchange_is_used() {
        let (mut estimate, mut now_ns) = (OffsetEstimate::default(), 7_000);
        // The first query and the third reply are each delayed by 15 ms.
        for (there_ns, back_ns) in [(15_000_000, 100_000), (120_000, 80_000), (100_000, 15_000_000)] {
            assert!(exchange(&mut estimate, &mut now_ns, there_ns, back_ns));
        }
        assert_eq!(ahead_ns(&estimate) - AHEAD_NS, 20_000);
    }

    #[test]
    fn the_error_is_half_of_the_shortest_round_trip_at_most() {
        for (there_ns, back_ns) in [(0, 200_000), (200_000, 0), (90_000, 110_000)] {
            let (mut estimate, mut now_ns) = (OffsetEstimate::default(), 0);
            while exchange(&mut estimate, &mut now_ns, there_ns, back_ns) {}
            assert!((ahead_ns(&estimate) - AHEAD_NS).abs() <= 100_000);
        }
    }

    #[test]
    fn fewer_exchanges_are_made_on_a_slow_or_very_fast_link() {
        let exchanges = |one_way_ns| {
            let (mut estimate, mut now_ns) = (OffsetEstimate::default(), 0);
            while exchange(&mut estimate, &mut now_ns, one_way_ns, one_way_ns) {}
            estimate.query_count
        };
        assert_eq!(exchanges(60_000), CLOCK_QUERIES_MIN);
        assert_eq!(exchanges(100_000), CLOCK_QUERIES_MAX);
        assert_eq!(exchanges(50_000_000), CLOCK_QUERIES_MIN);
    }

    #[test]
    fn reply_to_another_query_is_ignored() {
        let clocks = Clocks { monotonic_ns: 5, boottime_ns: 5 };
        let mut estimate = OffsetEstimate::default();
        let query_id = estimate.start_query(clocks);
        assert!(!estimate.on_reply(query_id + 1, clocks, clocks));
        assert!(estimate.fastest_sample.is_none());
        assert!(estimate.on_reply(query_id, clocks, clocks));
    }
}
