//! Churn damping: when the cluster-wide migration rate is too high, every migration must gain twice as much.

use std::collections::VecDeque;
use std::time::Duration;

use super::tunables::Tunables;

/// Records when processes left this node, to find the rate for [`Tunables::required_benefit_s`].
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

    /// Returns the cluster's migrations per second and node, given the recent migration counts of the other nodes.
    #[must_use]
    pub fn rate_per_s(&self, now: Duration, others: impl Iterator<Item = u8>, tunables: &Tunables) -> f64 {
        let own = (f64::from(self.recent_migrations(now, tunables)), 1.0);
        let (moves, nodes) = others.fold(own, |sum, moves| (sum.0 + f64::from(moves), sum.1 + 1.0));
        moves / nodes / tunables.rate_window.as_secs_f64()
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
            tunables.required_benefit_s(brake.rate_per_s(
                Duration::from_secs(now_s),
                others.iter().copied(),
                &tunables,
            ))
        };
        assert_eq!(needed(20, &[]), 1.0);
        assert_eq!(needed(20, &[16, 12]), 1.0);
        assert_eq!(needed(20, &[0, 1]), 0.5, "one busy node must not trigger the brake");
        assert_eq!(needed(50, &[]), 0.5, "migrations outside the window must not count");
    }
}
