//! Places programs that have just started on an overloaded home. They migrate to a faster node long before their age
//! alone would justify it.

use machine::proc;
use policy::balance::placement;
use policy::balance::{Cause, NodeLoad};
use policy::gossip::LoadEntry;

use super::talk::{Facts, Wish};
use super::{Balancer, Context};
use crate::agent::access::check_not_homing;

impl Balancer {
    /// Returns a rebalance request for the first new program that would run faster elsewhere.
    pub(super) fn wish_for_new(&mut self, context: &Context<'_>) -> Option<Wish> {
        let now = context.now;
        let here = self.load_without_leaving(context)?;
        let new: Vec<Facts> = self.facts().into_iter().filter(|facts| self.is_new(context, facts)).collect();
        if new.is_empty() {
            return None;
        }
        let window = self.window(&here, now);
        new.into_iter().find_map(|facts| self.wish_to_start(context, &here, &window, facts))
    }

    /// Returns a rebalance request for a new program if it would run faster on any node in `window` than here.
    pub(in crate::agent) fn wish_to_start(
        &mut self,
        context: &Context<'_>,
        here: &NodeLoad,
        window: &[NodeLoad],
        facts: Facts,
    ) -> Option<Wish> {
        // Subtract the program's current usage from the local load; its predicted usage is added later. The target
        // receives rounded figures, so home must use the same ones, or the two would disagree about home's cost.
        let home = LoadEntry::of(&here.with(-facts.demand, -facts.mem_mib));
        let told = home.load().ok()?;
        let facts = self.as_ever(facts);
        let (distance, tunables) = (self.distances(context), self.tunables);
        let offers = placement::rank(&facts.program(), &told, window, &distance, &mut self.random, &tunables);
        let targets: Vec<_> = offers
            .iter()
            .map(|offer| (LoadEntry::of(&offer.node), placement::estimate(offer.at_home, offer.cost)))
            .collect();
        let benefit_min_s = tunables.benefit_min_s;
        (!targets.is_empty()).then_some(Wish {
            facts,
            cause: Cause::Start,
            here: home,
            benefit_min_s,
            targets,
        })
    }

    /// Returns whether a family started on this node, is CPU-bound, is too young for a regular migration, and may be
    /// moved.
    fn is_new(&self, context: &Context<'_>, facts: &Facts) -> bool {
        let now = context.now;
        let tunables = &self.tunables;
        let resident = self.residents.get(&facts.process);
        facts.process.home == context.me.id
            && facts.age_s < tunables.age_min_s
            && facts.demand >= DEMAND_MIN
            && resident.is_some_and(|resident| resident.journey.may_leave(Cause::Start, now, tunables))
            && self.repays(context, facts)
            && self.may_wish(context, &facts.process, Cause::Start)
            && self.has_begun(context, facts.process.pid)
    }

    /// Returns whether the process has executed its program; `homing run` registers before the `exec`.
    fn has_begun(&self, context: &Context<'_>, pid: u32) -> bool {
        proc::process(pid).is_some_and(|process| {
            check_not_homing(&process, &context.programs.nursery.program, &context.me.name).is_ok()
        })
    }
}

/// Minimum CPU demand, in cores, for a new program to be placed elsewhere.
const DEMAND_MIN: f64 = 0.5;
