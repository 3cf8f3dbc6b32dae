//! Turns the readings of counters into rates, although counters appear, restart and miss samples.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use ipc_home::traffic::Reading;
use protocol::rates::Rate;

/// Computes rates from consecutive samples. It remembers only the counters of the last two.
#[derive(Debug)]
pub struct RateMeter<K> {
    previous: HashMap<K, Reading>,
    current: HashMap<K, Reading>,
    sampled_at: Option<Instant>,
    /// The time between the previous sample and the current one.
    interval: Option<Duration>,
}

impl<K> Default for RateMeter<K> {
    fn default() -> RateMeter<K> {
        RateMeter { previous: HashMap::new(), current: HashMap::new(), sampled_at: None, interval: None }
    }
}

impl<K: Eq + Hash> RateMeter<K> {
    /// Starts a sample of readings that were taken at `now`.
    pub fn start_sample(&mut self, now: Instant) {
        self.previous = std::mem::take(&mut self.current);
        self.interval =
            self.sampled_at.replace(now).map(|at| now - at).filter(|interval| !interval.is_zero());
    }

    /// Records a reading and returns its counter's rate. That is `None` in the first sample, and for a new counter of
    /// unknown age.
    pub fn rate(&mut self, key: K, reading: Reading) -> Option<Rate> {
        let before = self.previous.get(&key).copied().filter(|before| {
            before.bytes <= reading.bytes
                && before.messages <= reading.messages
                && before.age_ms <= reading.age_ms
        });
        self.current.insert(key, reading);
        let (before, elapsed) = match before {
            Some(before) => (before, self.interval?),
            // The counter is new or has missed a sample, so its totals are spread over its whole life.
            None => (Reading::default(), self.interval?.max(Duration::from_millis(reading.age_ms?))),
        };
        let per_second = |count: u64| count as f32 / elapsed.as_secs_f32();
        Some(Rate {
            bytes_per_s: per_second(reading.bytes - before.bytes),
            messages_per_s: per_second(reading.messages - before.messages),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the byte rates of a counter that is sampled every two seconds.
    fn rates<const N: usize>(samples: [Option<(u64, Option<u64>)>; N]) -> [Option<f32>; N] {
        let (mut meter, mut now) = (RateMeter::default(), Instant::now());
        samples.map(|sample| {
            now += Duration::from_secs(2);
            meter.start_sample(now);
            let (bytes, age_ms) = sample?;
            meter.rate("key", Reading { bytes, messages: 0, age_ms }).map(|rate| rate.bytes_per_s)
        })
    }

    #[test]
    fn the_rate_is_the_growth_since_the_previous_sample() {
        let samples = [(9000, 500), (9200, 2500), (9200, 2500)].map(|(bytes, age)| Some((bytes, Some(age))));
        assert_eq!(rates(samples), [None, Some(100.0), Some(0.0)]);
    }

    #[test]
    fn a_restarted_counter_counts_from_zero() {
        let samples = [(9000, 7000), (200, 10), (600, 5)].map(|(bytes, age)| Some((bytes, Some(age))));
        assert_eq!(rates(samples), [None, Some(100.0), Some(300.0)]);
    }

    #[test]
    fn a_missed_sample_causes_no_spike() {
        assert_eq!(rates([None, Some((100_000, Some(1_000_000)))]), [None, Some(100.0)]);
        assert_eq!(rates([None, Some((100_000, None)), Some((100_200, None))]), [None, None, Some(100.0)]);
    }
}
