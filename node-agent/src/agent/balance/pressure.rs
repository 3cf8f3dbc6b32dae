//! Reads the memory pressure indicators that used memory does not show: swap-in rate and PSI stalls.

use std::fs;
use std::time::Duration;

use policy::balance::usher::Pressure;

use super::count::PAGES_PER_MIB;

/// Measures memory pressure. Holds the time and the swap-in total of the previous reading.
#[derive(Debug, Default)]
pub(super) struct Gauge(Option<(Duration, f64)>);

impl Gauge {
    /// Returns the current memory pressure. It is machine-wide, so a node that shares its machine must not use it.
    pub(super) fn look(&mut self, now: Duration) -> Pressure {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        // Most kernels enable PSI only with a boot parameter; without it the file is missing.
        self.judge(now, &read("/proc/vmstat"), &read("/proc/pressure/memory"))
    }

    fn judge(&mut self, now: Duration, vmstat: &str, stalls: &str) -> Pressure {
        let pages = vmstat.lines().find_map(|line| line.strip_prefix("pswpin ")?.trim().parse::<f64>().ok());
        let read_mib = pages.unwrap_or(0.0) / PAGES_PER_MIB;
        let rate = |(then, before): (Duration, f64)| {
            let elapsed_s = now.saturating_sub(then).as_secs_f64();
            if elapsed_s > 0.0 { (read_mib - before).max(0.0) / elapsed_s } else { 0.0 }
        };
        let swap_in_mib_s = self.0.map_or(0.0, rate);
        self.0 = Some((now, read_mib));
        let some = stalls.lines().find_map(|line| line.strip_prefix("some "));
        let words = some.into_iter().flat_map(str::split_whitespace);
        let stalled = words.filter_map(|word| word.strip_prefix("avg10=")?.parse().ok()).next();
        Pressure { swap_in_mib_s, stalled_percent: stalled.unwrap_or(0.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapping_and_stalls_are_signs() {
        let stalls =
            "some avg10=25.50 avg60=1.00 avg300=0.00 total=1\nfull avg10=9.00 avg60=0 avg300=0 total=0\n";
        let mut gauge = Gauge::default();
        let first = gauge.judge(Duration::from_secs(1), "pswpin 2560\npswpout 1\n", "");
        assert_eq!(first, Pressure::default(), "swap-ins before the first reading must not count");
        let second = gauge.judge(Duration::from_secs(3), "pswpin 5120\npswpout 1\n", stalls);
        assert_eq!(second, Pressure { swap_in_mib_s: 5.0, stalled_percent: 25.5 });
        assert_eq!(Gauge::default().judge(Duration::ZERO, "", ""), Pressure::default());
    }
}
