//! Gathers the facts about this node's processes, and turns the policy's verdicts into requests.

use cluster::membership::node_number;
use machine::mark::RunMark;
use policy::balance::facts::{AtHome, AwayFamily, Facts, Resident, Restraint, Surroundings};
use policy::balance::home_cost::AwayCost;
use policy::balance::migration::{self, Proposal};
use policy::balance::targets::{Target, replace_unusable_targets};
use policy::balance::{Cause, NodeLoad, NodeNumber, Tunables, Verdict};
use policy::gossip::LoadEntry;
use protocol::balance::{FamilyUsage, RebalanceRequest};
use transport::ProcessId;

use super::Context;
use super::adopt::Adopter;
use super::state::State;
use crate::access::check_not_homing;
use crate::programs::families::Family;
use crate::programs::managed::exec_lock;

/// A read-only view of the balancer and the rest of the agent at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Survey<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) state: &'a State,
    pub(super) adopter: &'a Adopter,
}

impl Survey<'_> {
    /// Returns the request for the best migration, if there is one and this node may start another. Returns its process as
    /// an error if a closer inspection shows that it is premature.
    pub(super) fn best_request(&self) -> Option<Result<RebalanceRequest, ProcessId>> {
        let Survey { context, state, .. } = *self;
        let mem_mib = |process| {
            let reported_mib = || Some(state.records.get(process)?.last_usage.as_ref()?.mem_mib);
            state
                .meter
                .get(process)
                .map(|measured| measured.mem_mib)
                .or_else(reported_mib)
                .unwrap_or(f64::INFINITY)
        };
        state
            .tunables
            .may_start_migration(state.own_load.threads(), state.departures.iter().map(mem_mib))
            .then_some(())?;
        let usages = state.usages(context);
        let (residents, node, verdicts) = self.judge(&usages)?;
        let proposals = node.proposals(&residents, &verdicts, &state.tunables);
        let index = usize::try_from(proposals.first()?.process).ok()?;
        let (process, resident) = (usages[index].process, &residents[index]);
        // Only the chosen process is inspected, because this reads `/proc`.
        let verdict = state.decide(process.pid, Facts::Here(resident, &node), || self.inspect(&process));
        let request = || request(usages[index].clone(), resident, &node, &proposals, &state.tunables);
        Some(verdict.target().map(|_| request()).ok_or(process))
    }

    /// Returns the facts and the verdicts for families that run here, or `None` until this node has been measured.
    pub(super) fn judge(
        &self,
        usages: &[FamilyUsage],
    ) -> Option<(Vec<Resident>, Surroundings, Vec<Verdict>)> {
        let Survey { context, state, .. } = *self;
        let mut residents: Vec<Resident> = usages.iter().map(|usage| self.resident(usage)).collect();
        let leaving = state.departures.iter().filter_map(|process| state.meter.get(process));
        let load = leaving.fold(state.load(context)?, |load, one| load.plus_load(-one.demand, -one.mem_mib));
        let node = self.surroundings(load, &residents);
        let is_free = |index: usize| self.may_evict(&usages[index].process, Cause::Memory);
        node.choose_for_memory(&mut residents, is_free, &state.tunables);
        let verdicts = usages.iter().zip(&residents).map(|(FamilyUsage { process, .. }, resident)| {
            state.decide(process.pid, Facts::Here(resident, &node), || self.restraints_at_source(process))
        });
        let verdicts = verdicts.collect();
        Some((residents, node, verdicts))
    }

    /// Returns the verdict for a family of this home at a guest, or `None` if nothing could bring it back.
    pub(super) fn judge_away(
        &self,
        family: &Family,
        loss: Option<AwayCost>,
        returning_mib: f64,
    ) -> Option<Verdict> {
        let (Survey { context, state, .. }, process) = (*self, &family.status.process);
        let (programs, record) = (context.programs, state.records.get(process));
        // Processes that share much memory would leave together again.
        let is_divisible = family.status.processes.len() > 1
            && record.is_none_or(|record| !record.shares_memory)
            && programs.may_members_migrate_apart(process);
        let home = self.surroundings((is_divisible || loss.is_some()).then(|| state.load(context))??, &[]);
        let pid = programs.managed_members(process).first().copied().unwrap_or(process.pid);
        // The processes would leave home again with wardens of this version.
        let is_allowed = |node: &NodeNumber| {
            !context.runs_another_version(*node)
                && programs.job_allows_node(context.cluster_state, pid, &context.peers.name_of_number(*node))
        };
        let guest = context.peers.id_of(&family.status.at).ok();
        let facts = AwayFamily {
            guest: guest.and_then(|guest| state.cluster.get(node_number(guest), context.now)),
            body_cores: context.bodies(family).map(|body| f64::from(body.cpu_percent) / 100.0).collect(),
            mem_mib: context.size_mib(family),
            returning_mib,
            loss,
            allowed_nodes: is_divisible
                .then(|| home.targets.iter().map(|load| load.node).filter(is_allowed).collect()),
            split_at: record.and_then(|record| record.split_at),
            history: state.records.history(process),
        };
        Some(state.decide(process.pid, Facts::Away(&facts, &home), || {
            let of_return = present([
                (Restraint::HomeClosed, !state.gate.can_rebalance(context.jobs)),
                (Restraint::Confined, !context.may_run_on(process, home.load.node)),
            ]);
            [of_return, self.restraints_at_home(process)].concat()
        }))
    }

    /// Returns whether this home grants the requested migration of one of its processes.
    pub(crate) fn may_migrate(&self, process: &ProcessId, cause: Cause) -> bool {
        let facts = Facts::Requested { cause, is_away: self.context.is_away(process) };
        self.state.decide(process.pid, facts, || self.restraints_at_home(process)).stay_reason().is_none()
    }

    /// Returns whether this node may request the eviction of a family that runs here.
    pub(super) fn may_evict(&self, process: &ProcessId, cause: Cause) -> bool {
        let facts = Facts::Requested { cause, is_away: self.context.is_away(process) };
        self.state.decide(process.pid, facts, || self.restraints_at_source(process)).stay_reason().is_none()
    }

    /// Returns whether a process of `run` may be adopted. It must be managed, so that its job's limits apply to it.
    pub(crate) fn may_be_adopted(&self, process: &ProcessId, run: RunMark) -> bool {
        let programs = self.context.programs;
        let known = programs.managed.get(process.pid).map(|managed| (managed.start_ticks, managed.run));
        let restraints = || {
            present([
                (Restraint::Unmanaged, known != Some((process.start_ticks, Some(run)))),
                (Restraint::Pinned, programs.is_process_pinned(process.pid)),
            ])
        };
        let facts = Facts::Requested { cause: Cause::Start, is_away: false };
        self.state.decide(process.pid, facts, restraints).stay_reason().is_none()
    }

    /// Removes the targets of a request that its family cannot use. Those of an eviction are replaced by others.
    pub(super) fn keep_allowed_targets(&self, request: &mut RebalanceRequest) {
        let Survey { context, state, adopter } = *self;
        let (process, cause, now, tunables) =
            (request.usage.process, request.cause, context.now, &state.tunables);
        let history = state.records.history(&process);
        // A family that is away may have older wardens. One at home would get new ones.
        let wardens_are_current = match context.is_away(&process) {
            true => state.records.get(&process).and_then(|record| record.wardens_match_version),
            false => Some(true),
        };
        let is_allowed = |node| {
            let (is_permitted, is_current) =
                (context.may_run_on(&process, node), context.runs_current_version(node));
            let target = Target { node, is_permitted, is_current, wardens_are_current };
            let prospect = || adopter.prospect(context, state, &process, node);
            target.is_usable(cause, &history, prospect, now, tunables)
        };
        let mut spare_nodes = if cause.is_load_balancing() { Vec::new() } else { state.cluster.all(now) };
        spare_nodes.retain(|spare| spare.node.0 != request.source.node);
        request.targets.truncate(tunables.target_queries_max);
        let refused_at = |node| history.refused_at(node, now, tunables);
        replace_unusable_targets(&mut request.targets, &spare_nodes, refused_at, is_allowed);
    }

    pub(super) fn resident(&self, usage: &FamilyUsage) -> Resident {
        let (Survey { context, state, .. }, process) = (*self, &usage.process);
        let (program, profiles) = (state.records.program_key(process), state.records.profiles());
        let at_home =
            state.meter.get(process).filter(|_| process.home == context.me.id).map(|measured| AtHome {
                role: measured.role,
                cpu_used_s: measured.cpu_age_s,
                cpu_demanded_s: measured.cpu_demanded_s,
                recent: measured.recent,
                earlier_s: program.map(|program| profiles.recent_cpu_s(program)).unwrap_or_default(),
                predicted: program.and_then(|program| profiles.predict(program)),
                probation: state.costs.probation(context, &state.records, process, measured.cpu_age_s),
                shared_memory: state.sharers.memory_of(context, process.pid),
            });
        Resident {
            home: node_number(process.home),
            demand: usage.demand,
            age_s: usage.age_s,
            mem_mib: usage.mem_mib,
            dirty_mib_s: usage.dirty_mib_s,
            calls_per_cpu_s: usage.calls_per_cpu_s,
            peers: usage.peers.clone(),
            history: state.records.history(process),
            contention: state.records.get(process).map(|record| record.contention).unwrap_or_default(),
            is_outranked_for_memory: false,
            at_home,
        }
    }

    pub(super) fn surroundings(&self, load: NodeLoad, residents: &[Resident]) -> Surroundings {
        let (State { cluster, departures, tunables, .. }, now) = (self.state, self.context.now);
        let with_requests = |target: NodeLoad| {
            let requested = departures.asking(target.node);
            requested
                .fold(target, |sum, usage| sum.plus_load(usage.demand, usage.mem_mib))
                .with_speed_if_similar(&load)
        };
        let targets = cluster.candidates(now, tunables);
        let tied = migration::home_and_peer_nodes(residents.iter().map(Resident::affinity));
        let tied = tied.into_iter().filter(|node| *node != load.node);
        Surroundings {
            now,
            load,
            targets: targets.into_iter().map(with_requests).collect(),
            homes_and_peers: tied
                .filter_map(|node| cluster.candidate(node, now))
                .map(with_requests)
                .collect(),
            distance: cluster.distance().clone(),
            // The requests of one pass have the same time.
            seed: u64::from(now.subsec_nanos()) + departures.iter().count() as u64,
        }
    }

    fn restraints_at_home(&self, process: &ProcessId) -> Vec<Restraint> {
        let (Survey { context, state, adopter }, programs) = (*self, self.context.programs);
        let is_away = context.is_away(process);
        let has_pinned_sharer =
            state.sharers.group_of(process.pid).any(|pid| programs.is_process_pinned(pid));
        present([
            // A process that has exited is no longer managed, but its family may still be running away from home.
            (Restraint::Unmanaged, !is_away && programs.managed_members(process).is_empty()),
            (Restraint::Pinned, programs.is_pinned(process) || has_pinned_sharer),
            (Restraint::MemoryReserved, programs.is_reserved_away(process)),
            (Restraint::Migrating, state.departures.is_negotiating(process) || context.is_moving(process)),
            (Restraint::CoolingDown, programs.cooldown(process).is_some()),
            (Restraint::PlacedByAdoption, adopter.has_placed(context, process)),
        ])
    }

    fn restraints_at_source(&self, process: &ProcessId) -> Vec<Restraint> {
        let (Survey { context, state, .. }, programs) = (*self, self.context.programs);
        let is_own = process.home == context.me.id;
        let is_departing =
            || programs.families.hosted_by_first_process(process).is_none_or(|family| family.status.moving);
        let of_source = present([
            (Restraint::Migrating, state.departures.contains(process) || !is_own && is_departing()),
            (
                Restraint::BackingOff,
                state.records.get(process).is_none_or(|record| context.now < record.retry_after),
            ),
            (Restraint::Uninspected, is_own && !programs.inspector.is_memory_sharing_known(process.pid)),
        ]);
        if is_own { [self.restraints_at_home(process), of_source].concat() } else { of_source }
    }

    fn inspect(&self, process: &ProcessId) -> Vec<Restraint> {
        let Context { programs, me, .. } = *self.context;
        let is_own = process.home == me.id;
        let has_executed = || {
            let process = exec_lock::unlocked_process(process.pid);
            process.is_some_and(|process| {
                check_not_homing(&process, &programs.supervisor.homing_exe, &me.name).is_ok()
            })
        };
        present([
            (Restraint::NotExecuted, is_own && !has_executed()),
            (
                Restraint::UnlistedSharers,
                is_own && self.state.sharers.may_have_unlisted_sharers(programs, process.pid),
            ),
        ])
    }
}

fn present<const N: usize>(checks: [(Restraint, bool); N]) -> Vec<Restraint> {
    checks.into_iter().filter_map(|(restraint, is_present)| is_present.then_some(restraint)).collect()
}

/// Builds the request for the first of `proposals`, with all the targets of its process.
fn request(
    mut usage: FamilyUsage,
    resident: &Resident,
    node: &Surroundings,
    proposals: &[Proposal],
    tunables: &Tunables,
) -> RebalanceRequest {
    let Proposal { process, cause, .. } = proposals[0];
    if cause == Cause::Start {
        let program = resident.as_program();
        (usage.mem_mib, usage.calls_per_cpu_s) = (program.mem_mib, program.affinity.calls_per_cpu_s);
    }
    let own = proposals.iter().filter(|proposal| proposal.process == process);
    let targets = own.map(|proposal| (LoadEntry::from_load(&proposal.target), proposal.estimate)).collect();
    let benefit_min_s = tunables.benefit_min_s;
    RebalanceRequest { usage, cause, source: node.source_entry(cause, resident), benefit_min_s, targets }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use policy::balance::distance::RttEstimates;
    use policy::balance::placement;
    use transport::NodeId;

    use super::*;

    /// The target computes with the rounded load that home reports, so home must use the same values.
    #[test]
    fn home_computes_with_the_rounded_load_that_it_reports() {
        let process = ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 1 };
        let (home, tunables) = (node_number(process.home), Tunables::default());
        let load =
            |node, cores, demand| NodeLoad::new(node, cores, 1.0, 1000.0).unwrap().plus_load(demand, 110.0);
        let node = Surroundings {
            now: Duration::ZERO,
            load: load(home, 0.3, 41.0),
            targets: vec![load(NodeNumber(2), 1.0, 2.0)],
            homes_and_peers: Vec::new(),
            distance: RttEstimates::new(home, 0.0),
            seed: 1,
        };
        let (demand, mem_mib) = (1.0, 100.0);
        let usage = FamilyUsage {
            process,
            demand,
            age_s: 0.0,
            mem_mib,
            dirty_mib_s: 0.0,
            calls_per_cpu_s: 0.0,
            peers: Vec::new(),
        };
        let residents = [Resident { home, demand, mem_mib, ..Resident::default() }];
        let proposals = node.proposals(&residents, &[Verdict::Leave(Cause::Start, None)], &tunables);
        let request = request(usage, &residents[0], &node, &proposals, &tunables);
        let (program, source) = (request.usage.as_placement_input(), request.source.load().unwrap());
        assert_eq!(
            request.targets[0].1.here_s,
            placement::cost(&program, &source, &node.distance, &tunables)
        );
    }
}
