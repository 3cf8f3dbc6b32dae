//! Reads the memory pressure indicators that used memory does not show: swap-in rate and PSI stalls.

use std::fs;
use std::time::Duration;

use policy::balance::memory_relief::MemoryPressure;

use super::counters::PAGES_PER_MIB;

/// Measures memory pressure. Holds the time and the swap-in total of the previous reading.
#[derive(Debug, Default)]
pub(crate) struct MemoryPressureMeter(Option<(Duration, f64)>);

impl MemoryPressureMeter {
    /// Returns the current memory pressure. It is machine-wide, so a node that shares its machine must not use it.
    pub(super) fn read_pressure(&mut self, now: Duration) -> MemoryPressure {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        // Most kernels enable PSI only with a boot parameter; without it the file is missing.
        self.update(now, &read("/proc/vmstat"), &read("/proc/pressure/memory"))
    }

    fn update(&mut self, now: Duration, vmstat: &str, stalls: &str) -> MemoryPressure {
        let pages = vmstat.lines().find_map(|line| line.strip_prefix("pswpin ")?.trim().parse::<f64>().ok());
        let read_mib = pages.unwrap_or(0.0) / PAGES_PER_MIB;
        let rate = |(then, before): (Duration, f64)| {
            let elapsed_s = now.saturating_sub(then).as_secs_f64();
            if elapsed_s > 0.0 { (read_mib - before).max(0.0) / elapsed_s } else { 0.0 }
        };
        let swap_in_mib_s = self.0.map_or(0.0, rate);
        self.0 = Some((now, read_mib));
        let some = stalls.lines().find_map(|line| line.strip_prefix("some "));
        let fields = some.into_iter().flat_map(str::split_whitespace);
        let stalled = fields.filter_map(|field| field.strip_prefix("avg10=")?.parse().ok()).next();
        MemoryPressure { swap_in_mib_s, stalled_percent: stalled.unwrap_or(0.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_in_and_stalls_are_reported() {
        let stalls =
            "some avg10=25.50 avg60=1.00 avg300=0.00 total=1\nfull avg10=9.00 avg60=0 avg300=0 total=0\n";
        let mut gauge = MemoryPressureMeter::default();
        let first = gauge.update(Duration::from_secs(1), "pswpin 2560\npswpout 1\n", "");
        assert_eq!(first, MemoryPressure::default(), "swap-ins before the first reading must not count");
        let second = gauge.update(Duration::from_secs(3), "pswpin 5120\npswpout 1\n", stalls);
        assert_eq!(second, MemoryPressure { swap_in_mib_s: 5.0, stalled_percent: 25.5 });
        assert_eq!(MemoryPressureMeter::default().update(Duration::ZERO, "", ""), MemoryPressure::default());
    }
}
