//! Keeps a process at home if it would not run long enough to repay the cost of its migration.

use policy::balance::payback::{self, CandidateUsage};
use protocol::balance::FamilyUsage;

use crate::balance::{Balancer, Context};

impl Balancer {
    /// Returns whether migrating a family is worth the CPU time that it costs its home, and the trips to its shared
    /// memory. Always true for a guest family.
    pub(super) fn is_worth_migrating(&self, context: &Context<'_>, usage: &FamilyUsage) -> bool {
        if usage.process.home != context.me.id {
            return true;
        }
        // A shell or `make` that waits for its workers would only slow them down from another node.
        let Some(measurement) = self.meter.get(&usage.process).filter(|_| usage.demand >= CPU_DEMAND_MIN)
        else {
            return false;
        };
        let program = self.program_key_of(&usage.process);
        let earlier_s = program.map(|program| self.profiles.recent_cpu_s(program)).unwrap_or_default();
        let candidate = CandidateUsage {
            cpu_used_s: measurement.cpu_age_s,
            cpu_demanded_s: measurement.cpu_demanded_s,
            mem_mib: usage.mem_mib,
            calls_per_cpu_s: usage.calls_per_cpu_s,
        };
        payback::repays_migration_cost(&candidate, &earlier_s, &self.tunables)
            && self.shared_memory_allows_leaving(context, &usage.process)
    }
}

/// Minimum CPU demand, in cores, for a process to be migrated away from home to balance CPU load.
const CPU_DEMAND_MIN: f64 = 0.2;
