//! The source's side of load balancing: finds the local families that would run faster on another node.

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
    /// Requests migrations for the families that would gain most and for new programs, while migration slots are free.
    pub(super) fn seek(&mut self, context: &Context<'_>) {
        if !self.takes_part() || self.eviction.is_some() {
            return;
        }
        // A request that is refused immediately also frees its slot immediately, so the loop needs a bound.
        for _ in 0..REQUESTS_MAX {
            let leaving_mib = self.leaving.keys().map(|process| self.mem_mib_of(process));
            if !self.tunables.has_out_slot(self.own_load.cores(), leaving_mib) {
                return;
            }
            let Some(wish) = self.wish(context).or_else(|| self.wish_for_new(context)) else { return };
            self.send_wish(context, wish);
        }
    }

    /// Returns the memory size of a family that is here or is leaving, in MiB.
    fn mem_mib_of(&self, process: &ProcessId) -> f64 {
        let told = || Some(self.residents.get(process)?.told.as_ref()?.mem_mib);
        self.meter.get(process).map(|appetite| appetite.mem_mib).or_else(told).unwrap_or(f64::INFINITY)
    }

    /// Sends a rebalance request to the family's home, or handles it directly if that is this node.
    pub(super) fn send_wish(&mut self, context: &Context<'_>, wish: Wish) {
        let now = context.now;
        let process = wish.facts.process;
        self.leaving.insert(process, now);
        if process.home == context.me.id {
            return self.begin_inquiry(context, context.me.id, wish, None);
        }
        self.wanted.push(Action::Wish(Box::new(wish)));
    }

    /// Handles home's decision about a guest family.
    pub(super) fn on_decided(&mut self, process: ProcessId, to: Option<NodeNumber>, now: Duration) {
        let Some(to) = to else { return self.stays(process, now) };
        if let Some(appetite) = self.meter.get(&process) {
            let (demand, mem_mib) = (appetite.demand, appetite.mem_mib);
            self.sends.note(to, demand, mem_mib, now);
        }
    }

    /// Cancels a family's planned departure, and delays the next request for it.
    pub(super) fn stays(&mut self, process: ProcessId, now: Duration) {
        self.leaving.remove(&process);
        let resident = self.resident(process);
        resident.quiet_until = resident.quiet_until.max(now + QUIET);
    }

    /// Returns a rebalance request for the family that would gain most from a migration.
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
        // Relieving memory pressure takes priority over migrations for CPU load.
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

    /// Returns the loads of the other nodes that a decision considers, adjusted for comparison with this node.
    pub(super) fn window(&self, here: &NodeLoad, now: Duration) -> Vec<NodeLoad> {
        let told = self.gossip.table().freshest(now, self.tunables.window);
        told.iter().filter_map(|entry| self.beside(here, entry, now)).collect()
    }

    /// Returns another node's reported load, plus the load sent there since and the load that it is being asked to
    /// take.
    fn beside(&self, here: &NodeLoad, entry: &LoadEntry, now: Duration) -> Option<NodeLoad> {
        let load = self.sends.correct(&entry.load().ok()?, entry.age(), now);
        let asked = self.inquiries.values().filter_map(|inquiry| inquiry.facts_if_asking(load.node));
        Some(asked.fold(load, |load, facts| load.with(facts.demand, facts.mem_mib)).beside(here))
    }

    /// Returns this node's load including reservations, but excluding the families that are leaving.
    pub(super) fn load_without_leaving(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let now = context.now;
        let Balancer { desk, leaving, meter, .. } = self;
        let leaving = leaving.keys().filter_map(|process| meter.get(process));
        let all = desk.load(&self.load(context)?, now);
        Some(leaving.fold(all, |load, family| load.with(-family.demand, -family.mem_mib)))
    }

    /// Returns the usage of every family on this node.
    pub(super) fn facts(&self) -> Vec<Facts> {
        let Balancer { meter, tunables, residents, .. } = self;
        let speed = self.own_load.speed();
        // On an overloaded node processes accumulate little CPU time. One that has waited this long is unlikely to exit
        // soon either.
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

    /// Returns whether this node may request a migration for a family: it is not backing off, and no other migration is
    /// pending.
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

/// Maximum number of rebalance requests in one pass.
const REQUESTS_MAX: usize = 64;

/// Delay before a refused family is requested again, so that other families get their turn.
const QUIET: Duration = Duration::from_secs(2);
