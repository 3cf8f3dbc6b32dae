//! Accumulates how well recovery has covered the families of one run.

use cluster::queue::RunCoverage;

/// The samples of a run's families that were away with recovery on.
#[derive(Clone, Debug, Default)]
pub(super) struct CoverageMeter {
    sample_count: u64,
    covered_count: u64,
    point_age_max_ms: u64,
    recoveries: u32,
}

impl CoverageMeter {
    /// Adds a sample of one family: the age of its point, or `None` if it is not covered.
    pub(super) fn add_sample(&mut self, point_age_ms: Option<u64>) {
        self.sample_count += 1;
        self.covered_count += u64::from(point_age_ms.is_some());
        self.point_age_max_ms = self.point_age_max_ms.max(point_age_ms.unwrap_or(0));
    }

    pub(super) fn count_recovery(&mut self) {
        self.recoveries = self.recoveries.saturating_add(1);
    }

    /// Returns `None` if no family has been seen away with recovery on.
    pub(super) fn summary(&self) -> Option<RunCoverage> {
        (self.sample_count > 0 || self.recoveries > 0).then(|| RunCoverage {
            covered_percent: (self.covered_count * 100)
                .checked_div(self.sample_count)
                .and_then(|percent| percent.try_into().ok())
                .unwrap_or(100),
            point_age_max_ms: self.point_age_max_ms,
            recoveries: self.recoveries,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_the_covered_share_and_the_oldest_point() {
        let mut meter = CoverageMeter::default();
        assert_eq!(meter.summary(), None);
        [Some(7000), None, Some(20)].into_iter().for_each(|age| meter.add_sample(age));
        meter.count_recovery();
        assert_eq!(
            meter.summary(),
            Some(RunCoverage { covered_percent: 66, point_age_max_ms: 7000, recoveries: 1 })
        );
    }
}
