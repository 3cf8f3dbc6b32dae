//! Migration decisions of each simulated policy.

use policy::balance::distance::RttEstimates;
use policy::balance::facts::{AtHome, Facts, Resident, Restraint, Surroundings};
use policy::balance::migration::{self, Proposal};
use policy::balance::reservations::Applicant;
use policy::balance::{Cause, NodeLoad, Verdict, decide, payback};

use super::baseline::{self, CostModel};
use super::machine::Stage;
use super::moves::FROZEN_FRACTION;
use super::place::{actual_load, claim, load_window, record_reply};
use super::policy::Policy;
use super::world::{RTT_S, World, node_number};

/// Runs one load-balancing pass over the processes of `node`.
pub(super) fn balance(world: &mut World<'_>, node: usize) {
    if world.machines[node].jobs.is_empty() || world.machines[node].outgoing_moves >= DEPARTURES_MAX {
        return;
    }
    world.account(node);
    match world.policy {
        Policy::Homing | Policy::HomingProfile => migrate_by_benefit(world, node),
        Policy::EMosix => migrate_by_opportunity_cost(world, node),
        Policy::HarcholBalter => migrate_by_age(world, node),
        _ => {}
    }
}

fn migrate_by_benefit(world: &mut World<'_>, node: usize) {
    let tunables = world.tunables;
    let jobs = world.machines[node].jobs.clone();
    let mut residents: Vec<Resident> = jobs.iter().map(|job| resident(world, *job)).collect();
    let here = surroundings(world, node, &residents);
    here.choose_for_memory(&mut residents, |index| restraints(world, jobs[index]).is_empty(), &tunables);
    let verdict = |(job, resident): (&usize, _)| {
        decide(Facts::Here(resident, &here), restraints(world, *job), &tunables)
    };
    let verdicts: Vec<Verdict> = jobs.iter().zip(&residents).map(verdict).collect();
    let mut refused = 0;
    for proposal in here.proposals(&residents, &verdicts, &tunables) {
        let Ok(job) = usize::try_from(proposal.process).map(|index| jobs[index]) else { continue };
        if world.jobs[job].stage != Stage::Running {
            // The job has just started migrating to a better-ranked target.
            continue;
        }
        if world.machines[node].outgoing_moves >= DEPARTURES_MAX || refused == tunables.target_queries_max {
            return;
        }
        if !propose_move(world, job, &here, &proposal) {
            refused += 1;
        }
    }
}

/// Asks the proposed target to accept the job; returns true if the migration starts.
fn propose_move(world: &mut World<'_>, job: usize, here: &Surroundings, proposal: &Proposal) -> bool {
    let (from, to) = (world.jobs[job].node, proposal.target.node.0 as usize);
    let (resident, tunables) = (resident(world, job), world.tunables);
    let claim = claim(world, from, job, resident.mem_mib);
    let measured = world.machines[to].measured_load();
    let reservations = &mut world.machines[to].reservations;
    // Simulated jobs are too large to repay a migration while they are new.
    let cause = if proposal.cause == Cause::Memory { Cause::Memory } else { Cause::Benefit };
    let process = resident.as_process(proposal.process, here);
    let applicant = Applicant { cause, process, source: here.load, benefit_min_s: tunables.benefit_min_s };
    let reply =
        reservations.admit_migration(&claim, &measured, &applicant, &here.distance, &tunables).map(drop);
    let accepted = record_reply(world, from, to, &claim, reply);
    if accepted {
        world.start_move(job, to, proposal.cause);
    }
    accepted
}

fn surroundings(world: &World<'_>, node: usize, residents: &[Resident]) -> Surroundings {
    let tied = migration::home_and_peer_nodes(residents.iter().map(Resident::affinity));
    let tied = tied.into_iter().map(|tied| tied.0 as usize).filter(|tied| *tied != node);
    Surroundings {
        now: world.now(),
        load: actual_load(world, node),
        targets: load_window(world, node),
        homes_and_peers: tied.map(|tied| actual_load(world, tied)).collect(),
        distance: RttEstimates::new(node_number(node), RTT_S),
        seed: world.scenario.seed,
    }
}

fn resident(world: &World<'_>, job: usize) -> Resident {
    let (spec, state) = (&world.workload.jobs[job], &world.jobs[job]);
    let cpu_demanded_s = world.now_s - state.moved_s.unwrap_or(spec.arrival_s);
    let at_home = AtHome { cpu_used_s: state.age_s, cpu_demanded_s, ..AtHome::default() };
    Resident {
        home: node_number(spec.home),
        demand: 1.0,
        age_s: payback::age_s(state.age_s, cpu_demanded_s, &world.tunables),
        mem_mib: spec.mem_mib,
        dirty_mib_s: FROZEN_FRACTION * world.tunables.bandwidth_mib_s,
        calls_per_cpu_s: spec.calls_per_cpu_s,
        peers: state.peers.clone(),
        history: state.journey.clone(),
        at_home: (state.node == spec.home).then_some(at_home),
        ..Resident::default()
    }
}

/// Two jobs that communicate would exchange their places if they migrated at the same time.
fn restraints(world: &World<'_>, job: usize) -> &'static [Restraint] {
    let peer_moves = world.workload.jobs[job].peer.is_some_and(|(peer, _)| {
        let peer = &world.jobs[peer];
        let moved = peer.moved_s.is_some_and(|moved_s| world.now_s - moved_s < PEER_COOLDOWN_S);
        moved || matches!(peer.stage, Stage::Copying(_) | Stage::Frozen(_))
    });
    if world.jobs[job].stage != Stage::Running || peer_moves { &[Restraint::Migrating] } else { &[] }
}

/// Enhanced MOSIX: makes the migration that lowers the total cost the most.
fn migrate_by_opportunity_cost(world: &mut World<'_>, node: usize) {
    let cost_model = CostModel::opportunity(world);
    let here = actual_load(world, node);
    let window = load_window(world, node);
    let mut best: Option<(f64, usize, usize)> = None;
    for job in movable_jobs(world, node) {
        let mem_mib = world.workload.jobs[job].mem_mib;
        let relief = cost_model.cost(&here.plus_load(-1.0, -mem_mib), mem_mib);
        for candidate in window.iter().filter(|candidate| fits(candidate, mem_mib)) {
            let gain = relief - cost_model.cost(candidate, mem_mib);
            if gain > 0.0 && best.is_none_or(|best| gain > best.0) {
                best = Some((gain, job, candidate.node.0 as usize));
            }
        }
    }
    if let Some((_, job, to)) = best {
        let mem_mib = world.workload.jobs[job].mem_mib;
        let relief = cost_model.cost(&here.plus_load(-1.0, -mem_mib), mem_mib);
        offer(world, node, job, to, |candidate| cost_model.cost(candidate, mem_mib) < relief);
    }
}

/// Harchol-Balter and Downey: migrates the oldest process that is old enough to the node with the shortest queue.
fn migrate_by_age(world: &mut World<'_>, node: usize) {
    let here = actual_load(world, node);
    let window = load_window(world, node);
    let mut jobs = movable_jobs(world, node);
    jobs.sort_by(|a, b| world.jobs[*b].age_s.total_cmp(&world.jobs[*a].age_s));
    let best =
        window.iter().min_by(|a, b| CostModel::Load.cost(a, 0.0).total_cmp(&CostModel::Load.cost(b, 0.0)));
    let Some(candidate) = best else { return };
    for job in jobs {
        let (mem_mib, age_s) = (world.workload.jobs[job].mem_mib, world.jobs[job].age_s);
        let cost_s = world.tunables.base_freeze_s
            + (1.15 + FROZEN_FRACTION) * mem_mib / world.tunables.bandwidth_mib_s;
        if fits(candidate, mem_mib) && baseline::old_enough(age_s, cost_s, &here, candidate) {
            let to = candidate.node.0 as usize;
            offer(world, node, job, to, |actual| baseline::old_enough(age_s, cost_s, &here, actual));
            return;
        }
    }
}

/// Returns the running jobs that have been on `node` long enough to migrate again.
fn movable_jobs(world: &World<'_>, node: usize) -> Vec<usize> {
    let (now, tunables) = (world.now(), &world.tunables);
    let is_movable = |job: &usize| {
        let job = &world.jobs[*job];
        job.stage == Stage::Running && job.journey.may_leave(Cause::Benefit, now, tunables)
    };
    world.machines[node].jobs.iter().copied().filter(is_movable).collect()
}

fn fits(candidate: &NodeLoad, mem_mib: f64) -> bool {
    candidate.plus_load(0.0, mem_mib).memory_used_fraction() <= 0.9
}

fn offer(
    world: &mut World<'_>,
    node: usize,
    job: usize,
    to: usize,
    worth_it: impl FnOnce(&NodeLoad) -> bool,
) {
    let claim = claim(world, node, job, world.workload.jobs[job].mem_mib);
    let tunables = world.tunables;
    let target = &mut world.machines[to];
    let measured = target.measured_load();
    let reply = target.reservations.admit(&claim, &measured, tunables.memory_admit_max, &tunables, worth_it);
    if record_reply(world, node, to, &claim, reply) {
        world.start_move(job, to, Cause::Benefit);
    }
}

/// Concurrent migrations away from a node, under every policy. A simulated transfer has the whole link.
const DEPARTURES_MAX: usize = 2;

/// Minimum time between the migrations of two jobs that communicate with each other, in seconds.
const PEER_COOLDOWN_S: f64 = 5.0;
