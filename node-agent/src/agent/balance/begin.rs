//! Programs that have just begun at a crowded home: they go on where they get on better, long before they would be worth a
//! move for their age.

use machine::proc;
use policy::balance::placement;
use policy::balance::{Cause, NodeLoad};
use policy::gossip::LoadEntry;

use super::talk::{Facts, Wish};
use super::{Balancer, Context};
use crate::agent::access::check_not_homing;

impl Balancer {
    /// The first new program that would get on better elsewhere, with the nodes to ask.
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

    /// The nodes to ask for one of the new programs, if it would get on better at any of `window` than here.
    pub(in crate::agent) fn wish_to_start(
        &mut self,
        context: &Context<'_>,
        here: &NodeLoad,
        window: &[NodeLoad],
        facts: Facts,
    ) -> Option<Wish> {
        // What it has now is a part of the load here; what it will have is not. A target is told rounded numbers: unless home
        // reckons with the same ones, the two disagree about a crowded home.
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

    /// Whether a family has begun here, computes, and is too young to be worth a move for its age.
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

    /// `homing run` registers before it becomes the program.
    fn has_begun(&self, context: &Context<'_>, pid: u32) -> bool {
        proc::process(pid).is_some_and(|process| {
            check_not_homing(&process, &context.programs.nursery.program, &context.me.name).is_ok()
        })
    }
}

/// Processors: who asks for less is in nobody's way.
const DEMAND_MIN: f64 = 0.5;
