//! Places programs that have just started on an overloaded home. They migrate to a faster node long before their age
//! alone would justify it.

use policy::balance::{Cause, NodeLoad, placement};
use policy::gossip::LoadEntry;
use protocol::balance::{FamilyUsage, RebalanceRequest};

use crate::access::check_not_homing;
use crate::balance::{Balancer, Context};
use crate::programs::managed::exec_lock;

impl Balancer {
    /// Returns a rebalance request for the first new program that would run faster elsewhere.
    pub(super) fn request_for_new_program(&mut self, context: &Context<'_>) -> Option<RebalanceRequest> {
        let now = context.now;
        let local_load = self.load_after_departures(context)?;
        let mut new_programs = self.family_usages();
        new_programs.retain(|usage| self.is_placement_candidate(context, usage));
        if new_programs.is_empty() {
            return None;
        }
        let candidates = self.candidate_loads(&local_load, now);
        new_programs.into_iter().find_map(|usage| {
            let others = (local_load.demand() - usage.demand).max(0.0);
            let ignored = if self.has_node_to_itself(&usage, &local_load, now) { others } else { 0.0 };
            self.placement_request(&local_load.plus_load(-ignored, 0.0), &candidates, usage)
        })
    }

    /// Returns a rebalance request for a new program if it would run faster on any node in `candidates` than here.
    pub(crate) fn placement_request(
        &mut self,
        local_load: &NodeLoad,
        candidates: &[NodeLoad],
        usage: FamilyUsage,
    ) -> Option<RebalanceRequest> {
        // Subtract the program's current usage from the local load; its predicted usage is added later. The target
        // receives rounded figures, so home must use the same ones, or the two would disagree about home's cost.
        let home = LoadEntry::from_load(&local_load.plus_load(-usage.demand, -usage.mem_mib));
        let rounded_load = home.load().ok()?;
        // The calls of a pool's worker depend on its tasks, so earlier runs do not predict them.
        let usage = match self.program_key_of(&usage.process).filter(|_| !self.is_lone_sharer(&usage.process))
        {
            Some(program) => self.profiles.predict_usage(program, usage),
            None => usage,
        };
        let Balancer { rtt_estimates: round_trips, random, tunables, .. } = self;
        let program = usage.as_placement_input();
        let offers = placement::rank(&program, &rounded_load, candidates, round_trips, random, tunables);
        let mut targets = Vec::new();
        for offer in &offers {
            let estimate = placement::estimate(offer.home_cost, offer.cost);
            targets.push((LoadEntry::from_load(&offer.node), estimate));
        }
        let (cause, source, benefit_min_s) = (Cause::Start, home, tunables.benefit_min_s);
        (!targets.is_empty()).then_some(RebalanceRequest { usage, cause, source, benefit_min_s, targets })
    }

    /// Returns whether a family may be placed on another node as a new program: it started here, is CPU-bound, is too
    /// young for a regular migration, and may be moved.
    fn is_placement_candidate(&self, context: &Context<'_>, usage: &FamilyUsage) -> bool {
        let now = context.now;
        let tunables = &self.tunables;
        let tracked = self.tracked_families.get(&usage.process);
        usage.process.home == context.me.id
            && usage.age_s < tunables.cpu_used_min_s
            && usage.demand >= PLACEMENT_DEMAND_MIN
            && tracked.is_some_and(|tracked| tracked.migration_history.may_leave(Cause::Start, now, tunables))
            && self.is_worth_migrating(context, usage)
            && self.may_request_migration(context, &usage.process, Cause::Start)
            && self.has_execed(context, usage.process.pid)
    }

    /// Returns whether the process has executed its program; `homing run` registers before the `exec`.
    fn has_execed(&self, context: &Context<'_>, pid: u32) -> bool {
        exec_lock::unlocked_process(pid).is_some_and(|process| {
            check_not_homing(&process, &context.programs.supervisor.homing_exe, &context.me.name).is_ok()
        })
    }
}

/// Minimum CPU demand, in cores, for a new program to be placed elsewhere.
const PLACEMENT_DEMAND_MIN: f64 = 0.5;
