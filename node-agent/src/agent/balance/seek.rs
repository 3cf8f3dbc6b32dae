//! The node where a family is: would one of them fare better elsewhere?

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::migration::{self, Process, Surroundings};
use policy::balance::{Cause, NodeLoad, NodeNumber};
use policy::balance::{payback, usher};
use policy::gossip::LoadEntry;
use transport::ProcessId;

use super::distance::Distances;
use super::meter::Appetite;
use super::talk::{Facts, Wish};
use super::{Action, Balancer, Context};

impl Balancer {
    /// Asks home for a better place for the families that would gain most, as many as may leave at a time, and for those
    /// that have just begun.
    pub(super) fn seek(&mut self, context: &Context<'_>) {
        if !self.takes_part() || self.eviction.is_some() {
            return;
        }
        // A request that is refused at once frees its slot at once.
        for _ in 0..REQUESTS_MAX {
            let leaving_mib = self.leaving.keys().map(|process| self.mem_mib_of(process));
            if !self.tunables.has_out_slot(self.own_load.cores(), leaving_mib) {
                return;
            }
            let Some(wish) = self.wish(context).or_else(|| self.wish_for_new(context)) else { return };
            self.send_wish(context, wish);
        }
    }

    /// Returns the memory of a family that is here or is just leaving.
    fn mem_mib_of(&self, process: &ProcessId) -> f64 {
        let told = || Some(self.residents.get(process)?.told.as_ref()?.mem_mib);
        self.meter.get(process).map(|appetite| appetite.mem_mib).or_else(told).unwrap_or(f64::INFINITY)
    }

    /// Tells the home of a family what would be better for it.
    pub(super) fn send_wish(&mut self, context: &Context<'_>, wish: Wish) {
        let now = context.now;
        let process = wish.facts.process;
        self.leaving.insert(process, now);
        if process.home == context.me.id {
            return self.begin_inquiry(context, context.me.id, wish, None);
        }
        self.wanted.push(Action::Wish(Box::new(wish)));
    }

    /// Home has decided about a guest.
    pub(super) fn on_decided(&mut self, process: ProcessId, to: Option<NodeNumber>, now: Duration) {
        let Some(to) = to else { return self.stays(process, now) };
        if let Some(appetite) = self.meter.get(&process) {
            let (demand, mem_mib) = (appetite.demand, appetite.mem_mib);
            self.sends.note(to, demand, mem_mib, now);
        }
    }

    /// A family that was to leave does not, and is not asked about again at once.
    pub(super) fn stays(&mut self, process: ProcessId, now: Duration) {
        self.leaving.remove(&process);
        let resident = self.resident(process);
        resident.quiet_until = resident.quiet_until.max(now + QUIET);
    }

    /// The family that would gain most by a move, with the nodes to ask.
    fn wish(&self, context: &Context<'_>) -> Option<Wish> {
        let now = context.now;
        let Balancer { tunables, gossip, brake, .. } = self;
        let here = self.load_without_leaving(context)?;
        let told = gossip.table().freshest(now, tunables.window);
        let benefit_min_s = brake.benefit_min_s(now, told.iter().map(|entry| entry.moves_30s), tunables);
        let load = |entry: &LoadEntry| self.beside(&here, entry, now);
        let window: Vec<NodeLoad> = told.iter().filter_map(load).collect();
        let facts = self.facts();
        let processes: Vec<Process<'_>> = (0..)
            .zip(&facts)
            .filter_map(|(number, facts)| {
                let resident = self.residents.get(&facts.process)?;
                let movable = self.may_wish(context, &facts.process, Cause::Benefit);
                Some(facts.process(number, &resident.journey, movable))
            })
            .collect();
        let tied = migration::tied_nodes(&processes).into_iter().filter(|node| *node != here.node);
        let known: Vec<NodeLoad> = tied.filter_map(|node| load(&gossip.table().get(node, now)?)).collect();
        let distance = self.distances(context);
        let around = Surroundings {
            window: &window,
            known: &known,
            distance: &distance,
            now,
            benefit_min_s,
            tunables,
        };
        // Who needs memory first gives away, and then looks who would gain.
        let is_short = usher::needed(&here, self.own_load.pressure(), tunables);
        let mut proposals = if is_short { usher::rank(&here, &processes, &around) } else { Vec::new() };
        let repaying = processes.iter().filter(|process| {
            let facts = usize::try_from(process.number).ok().and_then(|index| facts.get(index));
            process.movable && facts.is_some_and(|facts| self.repays(context, facts))
        });
        proposals.extend(migration::rank(&here, &repaying.copied().collect::<Vec<_>>(), &around));
        let best = proposals.first()?;
        let of_it = proposals.iter().filter(|one| one.process == best.process && one.cause == best.cause);
        Some(Wish {
            facts: facts.get(usize::try_from(best.process).ok()?)?.clone(),
            cause: best.cause,
            here: LoadEntry::of(&here),
            benefit_min_s,
            targets: of_it.map(|proposal| (LoadEntry::of(&proposal.there), proposal.estimate)).collect(),
        })
    }

    /// The loads of other nodes that a decision looks at, as they are beside this one.
    pub(super) fn window(&self, here: &NodeLoad, now: Duration) -> Vec<NodeLoad> {
        let told = self.gossip.table().freshest(now, self.tunables.window);
        told.iter().filter_map(|entry| self.beside(here, entry, now)).collect()
    }

    /// Returns another node's reported load, plus what was sent there since and what it is being asked to take.
    fn beside(&self, here: &NodeLoad, entry: &LoadEntry, now: Duration) -> Option<NodeLoad> {
        let load = self.sends.correct(&entry.load().ok()?, entry.age(), now);
        let asked = self.inquiries.values().filter_map(|inquiry| inquiry.facts_if_asking(load.node));
        Some(asked.fold(load, |load, facts| load.with(facts.demand, facts.mem_mib)).beside(here))
    }

    /// This node's load with all that is promised, but without those that are on their way out.
    pub(super) fn load_without_leaving(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let now = context.now;
        let Balancer { desk, leaving, meter, .. } = self;
        let leaving = leaving.keys().filter_map(|process| meter.get(process));
        let all = desk.load(&self.load(context)?, now);
        Some(leaving.fold(all, |load, family| load.with(-family.demand, -family.mem_mib)))
    }

    /// What is known of each family here.
    pub(super) fn facts(&self) -> Vec<Facts> {
        let Balancer { meter, tunables, residents, .. } = self;
        let speed = self.own_load.speed();
        // On a crowded node nobody grows old. Who has waited for so long is not about to end either.
        let waited =
            |appetite: &Appetite| (appetite.asked_s / payback::WANTED_PER_AGE).min(tunables.age_min_s);
        meter
            .iter()
            .map(|(process, appetite)| Facts {
                process: *process,
                demand: appetite.demand,
                age_s: (appetite.age_s * speed).max(waited(appetite)),
                mem_mib: appetite.mem_mib,
                dirty_mib_s: residents.get(process).map_or(0.0, |resident| resident.dirty_mib_s),
                calls_per_cpu_s: appetite.calls_per_cpu_s(),
                peers: self.peers.get(process).cloned().unwrap_or_default(),
            })
            .collect()
    }

    /// Whether this node may ask for another place for a family: nobody else is about to move it.
    pub(super) fn may_wish(&self, context: &Context<'_>, process: &ProcessId, cause: Cause) -> bool {
        let now = context.now;
        let Balancer { residents, leaving, .. } = self;
        let quiet = residents.get(process).is_none_or(|resident| now < resident.quiet_until);
        if quiet || leaving.contains_key(process) {
            return false;
        }
        if process.home == context.me.id {
            return self.is_free(context, process, cause)
                && context.programs.inspector.is_settled(process.pid);
        }
        let mut guests =
            context.programs.families.guests().filter(|family| family.status.process == *process);
        guests.next().is_some_and(|family| !family.status.moving)
    }

    pub(super) fn distances(&self, context: &Context<'_>) -> Distances {
        Distances::new(node_number(context.me.id), self.round_trips.all())
    }
}

/// Bounds the work of one search.
const REQUESTS_MAX: usize = 64;

/// After a refusal, other families are asked for first.
const QUIET: Duration = Duration::from_secs(2);
