//! The parameters of the policy, with their units and origins.
//!
//! "Tuned by simulation" means that the default was the best of the values tried on the reference workload.

use std::time::Duration;

/// Parameters of the load-balancing policy. All nodes of a cluster should use the same values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tunables {
    /// How far the gain from a faster CPU alone is discounted: at 0 it counts fully, at 1 not at all. Tuned by
    /// simulation.
    pub faster_cpu_discount: f64,
    /// Fixed part of the time that a migration must save to be worthwhile, in seconds.
    pub benefit_min_s: f64,
    /// Margin for load measurement error that is added to the required benefit, as a fraction of the time that the
    /// process and those it delays need on the source. Without it, overloaded nodes exchange processes forever. In the
    /// simulator, all values up to the default perform alike.
    pub load_error_margin: f64,
    /// Fixed part of the time for which a migration freezes the process, in seconds. The default of 50 ms is a generous
    /// bound on lab results.
    pub base_freeze_s: f64,
    /// Fraction of the transfer time that counts as cost; the program keeps running during pre-copy.
    pub transfer_time_weight: f64,
    /// Memory throughput of a migration, in MiB/s. Agents replace the default with their measurements.
    pub bandwidth_mib_s: f64,
    /// CPU-seconds that a process must have used before it is migrated. Most younger ones exit soon.
    pub cpu_used_min_s: f64,
    /// Interval between two balancing passes over a node's processes. Tuned by simulation.
    pub balance_interval: Duration,
    /// Minimum time that a process stays on a node after migrating there. Tuned by simulation.
    pub min_stay: Duration,
    /// Time for which a process does not return to a node that it left, except once to an idle core, or for a reason
    /// stronger than CPU load. Tuned by simulation.
    pub no_return_period: Duration,
    /// Number of other nodes that a balancing decision considers: those with the most recent gossip entries. Tuned by
    /// simulation.
    pub candidate_nodes_max: usize,
    /// Time after which an unused reservation expires.
    pub reservation_timeout: Duration,
    /// Maximum number of capacity requests to target nodes for one process. If all are refused, it stays where it is.
    pub target_queries_max: usize,
    /// Time to start a program on another node, as a fraction of a new program's assumed lifetime: 20 ms of 0.5 s.
    pub remote_startup_cost: f64,
    /// A program starts on another node only if that costs less than this fraction of the cost at home.
    pub remote_cost_ratio_max: f64,
    /// Memory assumed for a program without a profile, in MiB.
    pub default_memory_mib: f64,
    /// Memory usage, as a fraction, above which placement avoids a node, and which memory relief, adoption and
    /// recalls do not exceed.
    pub avoid_memory_fraction: f64,
    /// Memory usage, as a fraction, that no incoming process may push a node above.
    pub memory_admit_max: f64,
    /// Number of failed migrations after which a process is not migrated for `failure_backoff`.
    pub migration_failures_max: u8,
    /// Time for which a process is not migrated after repeated failures or a refusal.
    pub failure_backoff: Duration,
}

impl Default for Tunables {
    fn default() -> Tunables {
        Tunables {
            faster_cpu_discount: 0.5,
            benefit_min_s: 0.5,
            load_error_margin: 0.07,
            base_freeze_s: 0.05,
            transfer_time_weight: 0.25,
            bandwidth_mib_s: 1000.0,
            cpu_used_min_s: 0.5,
            balance_interval: Duration::from_millis(500),
            min_stay: Duration::from_secs(5),
            no_return_period: Duration::from_secs(60),
            candidate_nodes_max: 128,
            reservation_timeout: Duration::from_secs(5),
            target_queries_max: 16,
            remote_startup_cost: 0.04,
            remote_cost_ratio_max: 0.95,
            default_memory_mib: 256.0,
            avoid_memory_fraction: 0.85,
            memory_admit_max: 0.9,
            migration_failures_max: 5,
            failure_backoff: Duration::from_secs(300),
        }
    }
}

impl Tunables {
    /// Returns the defaults for a node whose network interface has this speed. Above 10 Gbit/s the CPU is the limit.
    #[must_use]
    pub fn for_link(mbit_s: u32) -> Tunables {
        let defaults = Tunables::default();
        let link_mib_s = f64::from(mbit_s) * 1e6 / 8.0 / f64::from(1 << 20);
        Tunables { bandwidth_mib_s: link_mib_s.min(defaults.bandwidth_mib_s), ..defaults }
    }

    /// Returns how much migrations of these sizes, in MiB, count against the limit on concurrent migrations. A large
    /// one counts as 1 (one *slot*). Small ones mostly wait for round trips, and count as less.
    pub(super) fn weighted_migration_count(&self, sizes_mib: impl Iterator<Item = f64>) -> f64 {
        let large_mib = self.bandwidth_mib_s * LARGE_MIGRATION_MIN_S;
        sizes_mib.map(|mib| (mib / large_mib).clamp(MIGRATION_WEIGHT_MIN, 1.0)).sum()
    }

    /// Returns whether a node may start another migration while those of these sizes, in MiB, are under way.
    #[must_use]
    pub fn may_start_migration(&self, cores: f64, leaving_mib: impl Iterator<Item = f64>) -> bool {
        self.weighted_migration_count(leaving_mib) < concurrent_migrations_max(cores)
    }
}

/// Transfer time, in seconds, from which a migration counts fully against the limit on concurrent migrations.
const LARGE_MIGRATION_MIN_S: f64 = 0.1;

/// Smallest fraction by which a migration counts against the limit on concurrent migrations.
///
/// A small migration mostly waits for its wardens to be
/// scheduled, and its target holds the slot until it has measured the arrival.
const MIGRATION_WEIGHT_MIN: f64 = 1.0 / 16.0;

/// Returns the maximum number of concurrent large migrations to or from a node: a quarter of its cores, but at least two.
pub(super) fn concurrent_migrations_max(cores: f64) -> f64 {
    (cores / 4.0).floor().clamp(2.0, CONCURRENT_MIGRATIONS_MAX)
}

/// Maximum number of concurrent large migrations to or from a node, however many cores it has.
const CONCURRENT_MIGRATIONS_MAX: f64 = 64.0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_estimate_of_bandwidth_follows_the_interface() {
        assert_eq!(
            [1000, 100_000].map(|mbit_s| Tunables::for_link(mbit_s).bandwidth_mib_s.round()),
            [119.0, 1000.0]
        );
    }

    #[test]
    fn a_node_has_a_slot_for_every_four_cores_from_2_to_64() {
        assert_eq!(
            [1.0, 11.0, 12.0, 255.0, 256.0, 260.0].map(concurrent_migrations_max),
            [2.0, 2.0, 3.0, 63.0, 64.0, 64.0]
        );
    }
}
