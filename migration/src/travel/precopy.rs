//! Decides how many pre-copy rounds are worthwhile, from the number of dirty bytes that each memory scan finds.
//!
//! ```text
//! scan ── Scanned(bytes) ──▶ send a round ── Delivered(bytes, time) ──▶ scan again
//! scan ── Scanned(bytes) ──▶ freeze, if little is left or the rounds do not converge
//! ```

use std::time::Duration;

/// An input to the pre-copy state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A scan found this many bytes that are out of date at the receiver.
    Found(u64),
    /// A round installed this many bytes at the receiver, in this time.
    Placed(u64, Duration),
}

/// The next step of the pre-copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send the dirty pages while the program runs.
    Send,
    /// Scan for pages that have changed since the last scan.
    Look,
    /// Freeze the program and then send the remaining pages.
    Freeze,
}

/// The pre-copy state of one migration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Precopy {
    rounds: u32,
    /// Smallest number of dirty bytes that any scan has found.
    least: Option<u64>,
    /// Number of consecutive scans that barely improved on the minimum. One is tolerated, because garbage collectors
    /// dirty memory in bursts.
    stuck: u32,
    bytes_per_second: Option<u64>,
    /// Dirty bytes found by the last scan.
    found: u64,
    /// Duration of the first round, and the bytes dirtied during it.
    first: Option<(Duration, u64)>,
}

impl Precopy {
    /// Returns the number of rounds sent so far.
    #[must_use]
    pub fn rounds(&self) -> u32 {
        self.rounds
    }

    /// Estimates the time to send the dirty bytes of the last scan at the rate of the last round. Returns zero if no
    /// round was sent.
    #[must_use]
    pub fn rest(&self) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        Duration::from_millis(self.found.saturating_mul(1000) / rate.max(1))
    }

    /// Returns the bytes dirtied per second during the first round, which sends all memory. A page written repeatedly
    /// counts once. Returns 0 if no round was sent.
    #[must_use]
    pub fn dirty_rate(&self) -> u64 {
        let Some((lasted, changed)) = self.first else { return 0 };
        let rate = u128::from(changed) * 1_000_000 / lasted.as_micros().max(1);
        u64::try_from(rate).unwrap_or(u64::MAX)
    }

    /// Handles an event and returns the next step.
    pub fn step(&mut self, event: Event) -> Action {
        match event {
            Event::Found(bytes) => {
                self.found = bytes;
                if let (1, Some((_, changed))) = (self.rounds, &mut self.first) {
                    *changed = bytes;
                }
                let shrinks =
                    self.least.is_none_or(|least| bytes.saturating_mul(5) < least.saturating_mul(4));
                self.stuck = if shrinks { 0 } else { self.stuck + 1 };
                self.least = Some(self.least.map_or(bytes, |least| least.min(bytes)));
                if self.is_worth_it(bytes) {
                    self.rounds += 1;
                    Action::Send
                } else {
                    Action::Freeze
                }
            }
            Event::Placed(bytes, time) => {
                let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
                self.bytes_per_second = Some(bytes.saturating_mul(1_000_000) / micros);
                self.first.get_or_insert((time, 0));
                Action::Look
            }
        }
    }

    fn is_worth_it(&self, bytes: u64) -> bool {
        let quick = self
            .bytes_per_second
            .is_some_and(|rate| u128::from(bytes) * 1000 <= u128::from(rate) * REST_GOAL.as_millis());
        bytes > BYTES_MIN && !quick && self.stuck < STUCK_MAX && self.rounds < ROUNDS_MAX
    }
}

/// Below this many dirty bytes, sending them while frozen causes no noticeable downtime.
pub const BYTES_MIN: u64 = 256 * 1024;

/// Target time for sending the remaining pages while frozen, at the rate of the previous round.
const REST_GOAL: Duration = Duration::from_millis(4);

/// Number of scans without progress after which a program that dirties memory as fast as the link carries it is frozen.
const STUCK_MAX: u32 = 2;

/// Hard limit on the number of rounds.
const ROUNDS_MAX: u32 = 12;

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a pre-copy at `bandwidth` bytes/s of a program that dirties `dirty` bytes/s of its working set.
    fn run(heap: u64, dirty: u64, working_set: u64, line: u64) -> (u32, u64) {
        let mut precopy = Precopy::default();
        let mut found = heap;
        while precopy.step(Event::Found(found)) == Action::Send {
            let time = Duration::from_micros(found * 1_000_000 / line);
            assert_eq!(precopy.step(Event::Placed(found, time)), Action::Look);
            found = (dirty * u64::try_from(time.as_micros()).expect("the duration should fit in a u64") / 1_000_000).min(working_set);
        }
        (precopy.rounds(), found)
    }

    const MIB: u64 = 1 << 20;

    #[test]
    fn an_idle_program_is_sent_in_one_round() {
        assert_eq!(run(256 * MIB, 0, 0, 400 * MIB), (1, 0));
    }

    #[test]
    fn a_small_program_is_not_worth_a_round() {
        assert_eq!(run(BYTES_MIN, 0, 0, 400 * MIB), (0, BYTES_MIN));
    }

    #[test]
    fn a_busy_program_converges_when_the_line_is_faster() {
        let (rounds, rest) = run(256 * MIB, 100 * MIB, 256 * MIB, 400 * MIB);
        assert!((2..=6).contains(&rounds), "{rounds} rounds");
        assert!(rest <= 400 * MIB * 4 / 1000, "{rest} bytes are left");
    }

    #[test]
    fn a_program_that_outruns_the_line_is_frozen_after_a_few_rounds() {
        let (rounds, rest) = run(256 * MIB, 900 * MIB, 64 * MIB, 400 * MIB);
        assert!(rounds <= 4, "{rounds} rounds");
        assert_eq!(rest, 64 * MIB);
    }

    #[test]
    fn the_rest_is_known_by_the_last_round_and_the_changes_by_the_first() {
        let mut precopy = Precopy::default();
        precopy.step(Event::Found(8 * MIB));
        assert_eq!(precopy.rest(), Duration::ZERO);
        precopy.step(Event::Placed(8 * MIB, Duration::from_secs(8)));
        assert_eq!(Precopy::default().dirty_rate(), 0);
        precopy.step(Event::Found(5 * MIB));
        assert_eq!(precopy.rest(), Duration::from_secs(5));
        precopy.step(Event::Placed(5 * MIB, Duration::from_millis(1)));
        precopy.step(Event::Found(4 * MIB));
        assert_eq!(precopy.dirty_rate(), 5 * MIB / 8);
    }

    #[test]
    fn a_program_that_dirties_now_more_and_now_less_is_frozen_as_soon() {
        let mut precopy = Precopy::default();
        for found in [100 * MIB, 60 * MIB, 80 * MIB] {
            assert_eq!(precopy.step(Event::Found(found)), Action::Send);
            precopy.step(Event::Placed(found, Duration::from_secs(1)));
        }
        assert_eq!(precopy.step(Event::Found(55 * MIB)), Action::Freeze);
    }

    #[test]
    fn no_sequence_of_findings_goes_on_for_ever() {
        let mut precopy = Precopy::default();
        let mut found = u64::MAX;
        for _ in 0..=ROUNDS_MAX {
            if precopy.step(Event::Found(found)) == Action::Freeze {
                return;
            }
            precopy.step(Event::Placed(found, Duration::ZERO));
            found = found / 4 * 3;
        }
        panic!("more than {ROUNDS_MAX} rounds");
    }
}
