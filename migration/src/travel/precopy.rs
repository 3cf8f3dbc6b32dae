//! Decides how many pre-copy rounds are worthwhile, from the number of dirty bytes that each memory scan finds.
//!
//! ```text
//! scan ── on_scan(bytes) ──▶ send a round ── on_delivery(bytes, time) ──▶ scan again
//! scan ── on_scan(bytes) ──▶ freeze, if little is left or the rounds do not converge
//! ```

use std::time::Duration;

/// The pre-copy state of one migration.
#[derive(Clone, Debug, Default)]
pub struct Precopy {
    rounds: u32,
    /// Smallest number of dirty bytes that any scan has found.
    min_dirty_bytes: Option<u64>,
    /// Number of consecutive scans that barely improved on the minimum. One is tolerated, because garbage collectors
    /// dirty memory in bursts.
    scans_without_progress: u32,
    /// The size in bytes and the duration of each delivered round.
    delivered: Vec<(u64, Duration)>,
    /// Dirty bytes found by the last scan.
    dirty_bytes: u64,
    /// Duration of the first round, and the bytes dirtied during it.
    first_round_time_and_dirty: Option<(Duration, u64)>,
}

impl Precopy {
    /// Returns the number of rounds sent so far.
    #[must_use]
    pub fn rounds(&self) -> u32 {
        self.rounds
    }

    /// Estimates the time to send the dirty bytes of the last scan. Returns zero if no round was sent.
    #[must_use]
    pub fn remaining_time(&self) -> Duration {
        self.time_to_send(self.dirty_bytes).unwrap_or_default()
    }

    /// Estimates the time to send `bytes` from the latest rounds that together were at least as large. The duration of
    /// a small round is mostly latency, so it says little about a burst of writes that follows it.
    fn time_to_send(&self, bytes: u64) -> Option<Duration> {
        let (mut sample_bytes, mut sample_time) = (0_u64, Duration::ZERO);
        for (round_bytes, round_time) in self.delivered.iter().rev() {
            sample_bytes = sample_bytes.saturating_add(*round_bytes);
            sample_time += *round_time;
            if sample_bytes >= bytes {
                break;
            }
        }
        scale(sample_time, bytes, sample_bytes)
    }

    /// Returns the bytes dirtied per second during the first round, which sends all memory. A page written repeatedly
    /// counts once. Returns 0 if no round was sent.
    #[must_use]
    pub fn dirty_rate(&self) -> u64 {
        let Some((duration, changed)) = self.first_round_time_and_dirty else { return 0 };
        let rate = u128::from(changed) * 1_000_000 / duration.as_micros().max(1);
        u64::try_from(rate).unwrap_or(u64::MAX)
    }

    /// Records that a scan found `bytes` that are out of date at the receiver. Returns whether to send them in another
    /// round while the program runs. Otherwise the program is to be frozen.
    pub fn on_scan(&mut self, bytes: u64) -> bool {
        self.dirty_bytes = bytes;
        if let (1, Some((_, changed))) = (self.rounds, &mut self.first_round_time_and_dirty) {
            *changed = bytes;
        }
        let shrinks = self.min_dirty_bytes.is_none_or(|min| bytes.saturating_mul(5) < min.saturating_mul(4));
        self.scans_without_progress = if shrinks { 0 } else { self.scans_without_progress + 1 };
        self.min_dirty_bytes = Some(self.min_dirty_bytes.unwrap_or(bytes).min(bytes));
        let quick = self.time_to_send(bytes).is_some_and(|time| time <= DOWNTIME_TARGET);
        let sends_round = bytes > ROUND_BYTES_MIN
            && !quick
            && self.scans_without_progress < STALLED_SCANS_MAX
            && self.rounds < ROUNDS_MAX;
        self.rounds += u32::from(sends_round);
        sends_round
    }

    /// Records that a round installed `bytes` at the receiver in `time`. The next step is another scan.
    pub fn on_delivery(&mut self, bytes: u64, time: Duration) {
        self.delivered.push((bytes, time));
        self.first_round_time_and_dirty.get_or_insert((time, 0));
    }
}

/// Returns `time * numerator / denominator`, or `None` if the denominator is zero.
fn scale(time: Duration, numerator: u64, denominator: u64) -> Option<Duration> {
    let micros = time.as_micros().saturating_mul(numerator.into()).checked_div(denominator.into())?;
    Some(Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX)))
}

/// Below this many dirty bytes, sending them while frozen causes no noticeable downtime.
pub const ROUND_BYTES_MIN: u64 = 256 * 1024;

/// Target time for sending the remaining pages while frozen.
const DOWNTIME_TARGET: Duration = Duration::from_millis(4);

/// Number of scans without progress after which a program that dirties memory as fast as the link carries it is frozen.
const STALLED_SCANS_MAX: u32 = 2;

/// Maximum number of pre-copy rounds before the program is frozen.
const ROUNDS_MAX: u32 = 12;

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a pre-copy at `bandwidth` bytes/s of a program that dirties `dirty` bytes/s of its working set.
    fn run(heap: u64, dirty: u64, working_set: u64, bandwidth: u64) -> (u32, u64) {
        let mut precopy = Precopy::default();
        let mut dirty_bytes = heap;
        while precopy.on_scan(dirty_bytes) {
            let time = Duration::from_micros(dirty_bytes * 1_000_000 / bandwidth);
            precopy.on_delivery(dirty_bytes, time);
            assert_eq!(precopy.remaining_time(), time);
            dirty_bytes = (dirty
                * u64::try_from(time.as_micros()).expect("the duration should fit in a u64")
                / 1_000_000)
                .min(working_set);
        }
        (precopy.rounds(), dirty_bytes)
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn an_idle_program_is_sent_in_one_round() {
        assert_eq!(run(256 * MIB, 0, 0, 400 * MIB), (1, 0));
    }

    #[test]
    fn a_small_program_is_not_worth_a_round() {
        assert_eq!(run(ROUND_BYTES_MIN, 0, 0, 400 * MIB), (0, ROUND_BYTES_MIN));
    }

    #[test]
    fn a_busy_program_converges_when_the_link_is_faster() {
        let (rounds, remaining) = run(256 * MIB, 100 * MIB, 256 * MIB, 400 * MIB);
        assert!((2..=6).contains(&rounds), "{rounds} rounds");
        assert!(remaining <= 400 * MIB * 4 / 1000, "{remaining} bytes are left");
    }

    #[test]
    fn a_program_that_outruns_the_link_is_frozen_after_a_few_rounds() {
        let (rounds, remaining) = run(256 * MIB, 900 * MIB, 64 * MIB, 400 * MIB);
        assert!(rounds <= 4, "{rounds} rounds");
        assert_eq!(remaining, 64 * MIB);
    }

    #[test]
    fn remaining_time_uses_the_last_round_and_dirty_rate_the_first() {
        let mut precopy = Precopy::default();
        precopy.on_scan(8 * MIB);
        assert_eq!(precopy.remaining_time(), Duration::ZERO);
        precopy.on_delivery(8 * MIB, Duration::from_secs(8));
        assert_eq!(Precopy::default().dirty_rate(), 0);
        precopy.on_scan(5 * MIB);
        assert_eq!(precopy.remaining_time(), Duration::from_secs(5));
        precopy.on_delivery(5 * MIB, Duration::from_millis(1));
        precopy.on_scan(4 * MIB);
        assert_eq!(precopy.dirty_rate(), 5 * MIB / 8);
    }

    #[test]
    fn a_burst_of_writes_is_not_judged_by_a_small_slow_round() {
        let mut precopy = Precopy::default();
        for (bytes, millis) in [(99 * MIB, 800), (MIB, 200)] {
            precopy.on_scan(bytes);
            precopy.on_delivery(bytes, Duration::from_millis(millis));
        }
        precopy.on_scan(50 * MIB);
        assert_eq!(precopy.remaining_time(), Duration::from_millis(500));
    }

    #[test]
    fn a_fluctuating_dirty_rate_does_not_delay_the_freeze() {
        let mut precopy = Precopy::default();
        for dirty_bytes in [100 * MIB, 60 * MIB, 80 * MIB] {
            assert!(precopy.on_scan(dirty_bytes));
            precopy.on_delivery(dirty_bytes, Duration::from_secs(1));
        }
        assert!(!precopy.on_scan(55 * MIB));
    }

    #[test]
    fn precopy_always_terminates() {
        let mut precopy = Precopy::default();
        let mut dirty_bytes = u64::MAX;
        for _ in 0..=ROUNDS_MAX {
            if !precopy.on_scan(dirty_bytes) {
                return;
            }
            precopy.on_delivery(dirty_bytes, Duration::ZERO);
            dirty_bytes = dirty_bytes / 4 * 3;
        }
        panic!("more than {ROUNDS_MAX} rounds");
    }
}
