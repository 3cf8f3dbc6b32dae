//! Initial job placement of each simulated policy.

use policy::balance::migration::Process;
use policy::balance::migration_history::MigrationHistory;
use policy::balance::placement::{self, Program};
use policy::balance::reservations::{Applicant, Refusal, ReservationRequest};
use policy::balance::search::{TargetQuery, TargetSearch};
use policy::balance::{Affinity, Cause, NodeLoad};
use policy::gossip::LoadEntry;

use super::baseline::{self, CostModel};
use super::policy::Policy;
use super::world::{World, node_number};

/// Chooses a node for a job that has just arrived and starts it there.
pub(super) fn place(world: &mut World<'_>, job: usize) {
    let home = world.workload.jobs[job].home;
    let nodes = world.machines.len();
    let node = match world.policy {
        Policy::HomeOnly | Policy::Ideal => home,
        Policy::Random => world.random.below(nodes),
        Policy::PowerOfTwo => {
            let (first, second) = (world.random.below(nodes), world.random.below(nodes));
            let load = |node: usize| CostModel::Load.cost(&actual_load(world, node), ASSUMED_MEM_MIB);
            if load(first) <= load(second) { first } else { second }
        }
        Policy::LeastLoaded => place_by_cost(world, job, CostModel::Load, false),
        Policy::LeastLoadedHandshake | Policy::HarcholBalter => {
            place_by_cost(world, job, CostModel::Load, true)
        }
        Policy::EPvm | Policy::EMosix => place_by_cost(world, job, CostModel::opportunity(world), true),
        Policy::StretchPlacement | Policy::Homing | Policy::HomingProfile => place_by_stretch(world, job),
    };
    world.start(job, node);
}

/// Returns the node's actual load, including its reservations.
pub(super) fn actual_load(world: &World<'_>, node: usize) -> NodeLoad {
    let machine = &world.machines[node];
    machine.reservations.add_to_load(&machine.measured_load(), world.now())
}

/// Returns the freshest loads of other nodes that `node` knows, corrected for the jobs that it has sent them since.
pub(super) fn load_window(world: &World<'_>, node: usize) -> Vec<NodeLoad> {
    let (now, machine) = (world.now(), &world.machines[node]);
    let Some(gossip) = &machine.gossip else { return Vec::new() };
    let entries = gossip.table().freshest(now, world.tunables.candidate_nodes_max);
    entries
        .iter()
        .filter_map(|entry| {
            entry.load().ok().map(|load| machine.sends.add_unreported(&load, entry.age(), now))
        })
        .collect()
}

fn place_by_stretch(world: &mut World<'_>, job: usize) -> usize {
    let spec = world.workload.jobs[job];
    let home = spec.home;
    let with_estimate = world.policy == Policy::HomingProfile;
    let (calls_per_cpu_s, mem_mib) =
        if with_estimate { (spec.calls_per_cpu_s, spec.mem_mib) } else { (0.0, ASSUMED_MEM_MIB) };
    let affinity = Affinity { home: node_number(home), calls_per_cpu_s, peers: &[] };
    let program = Program { demand: 1.0, mem_mib, affinity };
    let (candidates, here) = (load_window(world, home), actual_load(world, home));
    let World { tunables, distance, random, .. } = world;
    let (tunables, distance) = (*tunables, distance.clone());
    let offers = placement::rank(&program, &here, &candidates, &distance, random, &tunables);
    let offers = offers.iter().map(|(load, estimate)| (load.node.0 as usize, *estimate));
    let history = &MigrationHistory::default();
    let process = Process {
        id: 0,
        demand: program.demand,
        cpu_age_s: 0.0,
        mem_mib,
        dirty_mib_s: 0.0,
        affinity,
        history,
        has_node_to_itself: false,
    };
    let mut search = TargetSearch::new(offers, tunables.target_queries_max);
    while let Some(question) = search.next_query() {
        let TargetQuery { node: to, home_estimate: source_estimate, benefit_min_s } = question;
        let applicant = Applicant { cause: Cause::Start, process, source: here, benefit_min_s };
        let claim = claim(world, home, job, mem_mib);
        let target = &mut world.machines[to];
        let measured = target.measured_load();
        let reservations = &mut target.reservations;
        let reply =
            reservations.admit_migration(&claim, &measured, &applicant, &distance, &tunables).map(drop);
        if record_reply(world, home, to, &claim, reply) {
            return to;
        }
        if reply == Err(Refusal::NotWorthIt) {
            let cost = placement::cost(&program, &actual_load(world, to), &distance, &tunables);
            search.record_refusal(question, placement::estimate(source_estimate.here_s, cost));
        }
    }
    home
}

/// Returns the cheapest node. With `handshake` a target may refuse, and the next cheapest is tried.
fn place_by_cost(world: &mut World<'_>, job: usize, cost_model: CostModel, handshake: bool) -> usize {
    let home = world.workload.jobs[job].home;
    let here = actual_load(world, home);
    let cost = |node: &NodeLoad| cost_model.cost(node, ASSUMED_MEM_MIB);
    let home_cost = cost(&here);
    let mut offers: Vec<(f64, u64, usize)> = Vec::new();
    for node in load_window(world, home) {
        if cost(&node) < home_cost {
            offers.push((cost(&node), world.random.next_bits(), node.node.0 as usize));
        }
    }
    offers.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    for (claimed, _, to) in offers.into_iter().take(world.tunables.target_queries_max) {
        let claim = claim(world, home, job, ASSUMED_MEM_MIB);
        if !handshake {
            let now = world.now();
            world.machines[home].sends.record(node_number(to), 1.0, ASSUMED_MEM_MIB, now);
            return to;
        }
        let tunables = world.tunables;
        let target = &mut world.machines[to];
        let measured = target.measured_load();
        let reply =
            target.reservations.admit(&claim, &measured, tunables.memory_admit_max, &tunables, |now| {
                baseline::acceptable(cost_model.cost(now, ASSUMED_MEM_MIB), claimed, home_cost)
            });
        if record_reply(world, home, to, &claim, reply) {
            return to;
        }
    }
    home
}

/// Builds the reservation request that node `from` sends to a target for `job`.
pub(super) fn claim(world: &World<'_>, from: usize, job: usize, mem_mib: f64) -> ReservationRequest {
    ReservationRequest { key: (node_number(from), job as u64), demand: 1.0, mem_mib, now: world.now() }
}

/// Records a target's reply, which includes its actual load; returns true if it accepted the job.
pub(super) fn record_reply(
    world: &mut World<'_>,
    from: usize,
    to: usize,
    claim: &ReservationRequest,
    reply: Result<(), Refusal>,
) -> bool {
    let (now, target_number) = (world.now(), node_number(to));
    let entry = LoadEntry { incarnation: 1, ..LoadEntry::from_load(&actual_load(world, to)) };
    let machine = &mut world.machines[from];
    if let Some(gossip) = &mut machine.gossip {
        gossip.record_load(now, entry);
    }
    if reply.is_ok() && machine.gossip.is_none() {
        machine.sends.record(target_number, claim.demand, claim.mem_mib, now);
    }
    reply.is_ok()
}

/// Assumed memory of a job without a profile, in MiB.
pub(super) const ASSUMED_MEM_MIB: f64 = 256.0;
