//! Keeps a process at home if it would not run long enough to repay the cost of its migration.

use policy::balance::payback::{self, CandidateUsage};
use protocol::balance::FamilyUsage;

use crate::balance::{Balancer, Context};

impl Balancer {
    /// Returns whether migrating a family is worth the CPU time that it costs its home, and the trips to its shared
    /// memory. A guest family only has to be active.
    pub(super) fn is_worth_migrating(&self, context: &Context<'_>, usage: &FamilyUsage) -> bool {
        if usage.process.home != context.me.id {
            return usage.demand >= GUEST_DEMAND_MIN;
        }
        let Some(measurement) = self.meter.get(&usage.process) else { return false };
        if !measurement.role.may_leave(usage.demand) {
            return false;
        }
        let program = self.program_key_of(&usage.process);
        let earlier_s = program.map(|program| self.profiles.recent_cpu_s(program)).unwrap_or_default();
        let candidate = CandidateUsage {
            cpu_used_s: measurement.cpu_age_s,
            cpu_demanded_s: measurement.cpu_demanded_s,
            mem_mib: usage.mem_mib,
            calls_per_cpu_s: usage.calls_per_cpu_s,
            writes_per_cpu_s: measurement.recent.map_or(0.0, |recent| recent.writes_per_cpu_s),
        };
        payback::repays_migration_cost(&candidate, &earlier_s, &self.tunables)
            && self.shared_memory_allows_leaving(context, &usage.process)
            && self.probation(context, &usage.process).is_none()
    }
}

/// CPU demand, in cores, below which a guest family is idle, so that no node would run it faster.
const GUEST_DEMAND_MIN: f64 = 0.02;
