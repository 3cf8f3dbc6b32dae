//! Measures the calls of a process in its latest period of computation, without smoothing. A worker's startup says
//! nothing about its tasks, and neither does a sample in which it hardly ran.

use policy::balance::payback::CallRates;

/// Sums samples until they cover [`PERIOD_CPU_MIN_S`].
#[derive(Debug, Default)]
pub(crate) struct RecentCalls {
    calls: f64,
    writes: f64,
    cpu_s: f64,
    latest: Option<CallRates>,
}

impl RecentCalls {
    /// Adds a sample, and returns the rates of the latest complete period.
    pub(crate) fn add(&mut self, calls: f64, writes: f64, cpu_s: f64) -> Option<CallRates> {
        self.calls += calls;
        self.writes += writes;
        self.cpu_s += cpu_s;
        if self.cpu_s >= PERIOD_CPU_MIN_S {
            let rates = CallRates {
                calls_per_cpu_s: self.calls / self.cpu_s,
                writes_per_cpu_s: self.writes / self.cpu_s,
            };
            *self = RecentCalls { latest: Some(rates), ..RecentCalls::default() };
        }
        self.latest
    }
}

/// CPU-seconds over which the rates are measured, at least.
const PERIOD_CPU_MIN_S: f64 = 0.02;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_forget_the_startup_and_outlast_idle_samples() {
        let rates = |calls_per_cpu_s, writes_per_cpu_s| Some(CallRates { calls_per_cpu_s, writes_per_cpu_s });
        let mut recent = RecentCalls::default();
        assert_eq!(recent.add(0.0, 1.0, 0.001), None);
        assert_eq!(recent.add(1000.0, 0.0, 0.499), rates(2000.0, 2.0));
        assert_eq!(recent.add(0.0, 0.0, 0.0), rates(2000.0, 2.0));
        assert_eq!(recent.add(6.0, 2.0, 0.5), rates(12.0, 4.0));
    }
}
