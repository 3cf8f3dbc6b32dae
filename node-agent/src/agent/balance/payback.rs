//! Keeps a process at home if it would not run long enough to repay the cost of its migration.

use policy::balance::payback::{self, Candidate};

use super::talk::Facts;
use super::{Balancer, Context};

impl Balancer {
    /// Returns whether migrating a family is worth the CPU time that it costs its home. Always true for a guest family.
    pub(super) fn repays(&self, context: &Context<'_>, facts: &Facts) -> bool {
        if facts.process.home != context.me.id {
            return true;
        }
        // A shell or `make` that waits for its workers would only slow them down from another node.
        let Some(appetite) = self.meter.get(&facts.process).filter(|_| facts.demand >= DEMAND_MIN) else {
            return false;
        };
        let program = self.residents.get(&facts.process).and_then(|resident| resident.program.as_deref());
        let earlier_s = program.map(|program| self.history.recent_cpu_s(program)).unwrap_or_default();
        let candidate = Candidate {
            age_s: appetite.age_s,
            wanted_s: appetite.asked_s,
            mem_mib: facts.mem_mib,
            calls_per_cpu_s: facts.calls_per_cpu_s,
        };
        payback::repays(&candidate, &earlier_s, &self.tunables)
    }
}

/// Minimum CPU demand, in cores, for a process to be migrated away from home for load.
const DEMAND_MIN: f64 = 0.2;
