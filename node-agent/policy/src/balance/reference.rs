//! The CPU benchmark that defines speed 1: the reference CPU runs it in 700 µs.

use std::time::Duration;

/// A benchmark that resembles real programs: arithmetic in which each step loads a word whose address depends on the
/// previous step.
#[derive(Clone, Debug)]
pub struct CpuBenchmark {
    working_set: Vec<u64>,
}

impl Default for CpuBenchmark {
    fn default() -> CpuBenchmark {
        CpuBenchmark {
            working_set: (0..WORKING_SET_WORDS).map(|word| word.wrapping_mul(HASH_MULTIPLIER)).collect(),
        }
    }
}

impl CpuBenchmark {
    /// Runs the benchmark once. The result is meaningless; it only keeps the work from being optimized away.
    pub fn run(&mut self) -> u64 {
        let mut value = HASH_MULTIPLIER;
        for _ in 0..BENCHMARK_STEPS {
            let index = usize::try_from(value >> 47).unwrap_or(0) % self.working_set.len();
            value = (value ^ self.working_set[index]).wrapping_mul(HASH_MULTIPLIER).rotate_left(23);
            self.working_set[index] = value;
        }
        value
    }
}

/// Returns the speed of a CPU that runs the [`CpuBenchmark`] in `time`, rounded to steps of about 10 % so that
/// identical machines get the same speed.
#[must_use]
pub fn speed_from_benchmark_time(time: Duration) -> f64 {
    let speed = REFERENCE_BENCHMARK_TIME.as_secs_f64() / time.as_secs_f64().max(f64::EPSILON);
    ((speed.ln() / SPEED_LOG_STEP).round() * SPEED_LOG_STEP).exp().clamp(CPU_SPEED_RANGE.0, CPU_SPEED_RANGE.1)
}

/// Benchmark time on a CPU of speed 1, which is a 2.6 GHz server CPU from 2023.
const REFERENCE_BENCHMARK_TIME: Duration = Duration::from_micros(700);

/// Range to which a measured CPU speed, relative to the reference CPU, is clamped.
pub const CPU_SPEED_RANGE: (f64, f64) = (0.05, 20.0);

/// Rounding step for measured CPU speeds, as the natural logarithm of the ratio between adjacent speeds.
const SPEED_LOG_STEP: f64 = 0.1;

const BENCHMARK_STEPS: u32 = 100_000;

/// Number of 64-bit words in the benchmark's working set. 1 MiB is larger than the L1 cache, and smaller than the
/// last-level cache.
const WORKING_SET_WORDS: u64 = 1 << 17;

/// An odd multiplier with well-mixed bits: the golden ratio in 64 bits.
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_has_speed_one_and_similar_times_round_alike() {
        let speed = |micros| speed_from_benchmark_time(Duration::from_micros(micros));
        assert_eq!([speed(700), speed(680), speed(720)], [1.0; 3]);
        assert_eq!(speed(7_000), speed(6_800));
        assert!((speed(7_000) - 0.1).abs() < 0.005 && (speed(350) - 2.0).abs() < 0.1);
        assert_eq!([speed(0), speed(1_000_000)], [CPU_SPEED_RANGE.1, CPU_SPEED_RANGE.0]);
    }
}
