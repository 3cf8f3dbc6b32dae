//! Churn damping: when the cluster-wide migration rate is too high, every migration must gain twice as much.

use std::collections::VecDeque;
use std::time::Duration;

use super::tunables::Tunables;

/// Damps excessive migration: records when processes left this node, and raises the required benefit if the
/// cluster-wide rate is too high.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationDamper {
    migration_times: VecDeque<Duration>,
}

impl MigrationDamper {
    /// Records a migration away from this node.
    pub fn record_migration(&mut self, now: Duration) {
        if self.migration_times.len() == REMEMBERED_MIGRATIONS_MAX {
            self.migration_times.pop_front();
        }
        self.migration_times.push_back(now);
    }

    /// Returns the number of migrations away from this node within [`Tunables::rate_window`]. The number is gossiped
    /// to other nodes.
    #[must_use]
    pub fn recent_migrations(&self, now: Duration, tunables: &Tunables) -> u8 {
        let recent =
            self.migration_times.iter().filter(|at| now.saturating_sub(**at) < tunables.rate_window).count();
        u8::try_from(recent).unwrap_or(u8::MAX)
    }

    /// Returns the minimum benefit for a migration, in seconds, given the recent migration counts of the other nodes.
    #[must_use]
    pub fn benefit_min_s(&self, now: Duration, others: impl Iterator<Item = u8>, tunables: &Tunables) -> f64 {
        let own = (f64::from(self.recent_migrations(now, tunables)), 1.0);
        let (moves, nodes) = others.fold(own, |sum, moves| (sum.0 + f64::from(moves), sum.1 + 1.0));
        let per_s = moves / nodes / tunables.rate_window.as_secs_f64();
        let factor = if per_s > tunables.migration_rate_max_per_s { 2.0 } else { 1.0 };
        factor * tunables.benefit_min_s
    }
}

/// Maximum number of migration times kept for computing the migration rate; far more than the rate limit needs.
const REMEMBERED_MIGRATIONS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_cluster_wide_churn_doubles_the_required_benefit() {
        let (mut brake, tunables) = (MigrationDamper::default(), Tunables::default());
        for second in 0..20 {
            brake.record_migration(Duration::from_secs(second));
        }
        let needed = |now_s, others: &[u8]| {
            brake.benefit_min_s(Duration::from_secs(now_s), others.iter().copied(), &tunables)
        };
        assert_eq!(needed(20, &[]), 1.0);
        assert_eq!(needed(20, &[16, 12]), 1.0);
        assert_eq!(needed(20, &[0, 1]), 0.5, "one busy node must not trigger the brake");
        assert_eq!(needed(50, &[]), 0.5, "migrations outside the window must not count");
    }
}
