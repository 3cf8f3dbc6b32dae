//! The one decision about where a process should be.

use super::decision::Cause;
use super::facts::{
    AtHome, AwayFamily, Facts, Resident, Restraint, SharedMemory, Surroundings, YoungProcess,
};
use super::home_cost::{AwayCost, Probation};
use super::home_shared::{self, AccessLoad};
use super::load::{NodeLoad, NodeNumber};
use super::migration::{self, Proposal};
use super::payback::{self, CandidateUsage};
use super::role::{BUSY_DEMAND_MIN, COMPUTING_DEMAND_MIN, LOADING_CALLS_PER_CPU_S, Role};
use super::{Random, Tunables, adoption, memory_relief, placement};
use crate::gossip::LoadEntry;

/// Where a process should be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// Where it is.
    Stay(StayReason),
    /// On another node. The node is the best target, which has yet to accept it; a request brings its own targets.
    Leave(Cause, Option<NodeNumber>),
    /// At home.
    Return(ReturnReason),
}

/// Why a process stays where it is.
#[derive(Clone, Copy, Debug, PartialEq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StayReason {
    /// Its own migration, or those of its program, have cost home too much.
    Probation(Probation),
    /// The process starts or serves other processes.
    Coordinator,
    /// The process computes too little to gain anywhere.
    Idle,
    /// The process is still loading its libraries.
    Loading,
    /// The process is not expected to run long enough to repay its migration or adoption.
    TooShort,
    /// The process would gain too little, and makes many calls.
    ManyCalls,
    /// The process would gain too little, because it overloads its node alone and cannot be split.
    TooWide,
    /// The process is a pool's worker whose tasks have not begun, so that their length is unknown.
    StartingWorker,
    /// The process would spend too much of its time on trips to its shared memory.
    ShortTasks,
    /// The trips of its sharers already keep its shared memory busy.
    BusyMemory,
    /// Its shared memory must stay at home for a sharer that is away.
    SharerAway,
    /// The process has migrated, or repeatedly failed to, too recently.
    RecentMigration,
    /// Its program is not a series of short tasks, or their adoption is paused.
    NotAdoptable,
    /// Its home lacks the memory to take it back.
    HomeIsFull,
    /// No node is better by enough.
    NoGain,
    /// The process would migrate, but must not.
    Restrained(Restraint),
}

/// Why a family comes home.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReturnReason {
    /// The family costs its home more than it computes.
    Costly(AwayCost),
    /// Several of its processes overload their guest, and they can spread only from home.
    Crowded {
        /// The number of its CPU-bound processes.
        busy_count: usize,
        /// The load of the guest.
        guest: NodeLoad,
    },
}

/// Decides where a process should be.
///
/// `restraints` can only turn another verdict into [`Verdict::Stay`]. Some cost a system call to find, so a caller may
/// first decide without them, and look for them only if the process would migrate.
#[must_use]
pub fn decide(facts: Facts<'_>, restraints: &[Restraint], tunables: &Tunables) -> Verdict {
    let (migration, is_away) = match facts {
        Facts::Here(resident, node) => (departure(resident, node, tunables), resident.at_home.is_none()),
        Facts::Away(family, home) => (recall(family, home, tunables).map(Verdict::Return), true),
        Facts::Young(process) => (adoption(process), false),
        Facts::Requested { cause, is_away } => (Ok(Verdict::Leave(cause, None)), is_away),
    };
    let restrain = |verdict| {
        let found = restraints.iter().find(|restraint| forbids(**restraint, verdict, is_away));
        found.map_or(verdict, |restraint| Verdict::Stay(StayReason::Restrained(*restraint)))
    };
    migration.map_or_else(Verdict::Stay, restrain)
}

fn forbids(restraint: Restraint, verdict: Verdict, is_away: bool) -> bool {
    use Restraint::*;
    let cause = if let Verdict::Leave(cause, _) = verdict { cause } else { Cause::Benefit };
    match restraint {
        Unmanaged | MemoryReserved | Migrating | BackingOff | Uninspected => true,
        // A guest that closes must get rid of pinned families too.
        Pinned => cause.is_load_balancing() || !is_away,
        CoolingDown => cause.is_load_balancing() && !is_away,
        PlacedByAdoption if matches!(verdict, Verdict::Return(ReturnReason::Costly(_))) => false,
        PlacedByAdoption if cause == Cause::Memory => !is_away,
        PlacedByAdoption | UnlistedSharers => matches!(cause, Cause::Start | Cause::Benefit),
        NotExecuted => cause == Cause::Start,
        Confined | HomeClosed => matches!(verdict, Verdict::Return(_)),
    }
}

fn departure(resident: &Resident, node: &Surroundings, tunables: &Tunables) -> Result<Verdict, StayReason> {
    let leave = |cause| {
        let best = node.rank(cause, &[(0, resident)], tunables).first()?.target.node;
        Some(Verdict::Leave(cause, Some(best)))
    };
    if node.load.is_low_on_memory()
        && !resident.is_outranked_for_memory
        && let Some(verdict) = leave(Cause::Memory)
    {
        return Ok(verdict);
    }
    let cause = match &resident.at_home {
        None if resident.demand < GUEST_DEMAND_MIN => return Err(StayReason::Idle),
        None => Cause::Benefit,
        Some(at_home) => {
            check_behaviour(resident, at_home, node, tunables)?;
            check_shared_memory(resident, at_home, node)?;
            if resident.age_s < tunables.cpu_used_min_s { Cause::Start } else { Cause::Benefit }
        }
    };
    if !resident.history.may_leave(cause, node.now, tunables) {
        return Err(StayReason::RecentMigration);
    }
    if cause == Cause::Start && resident.demand < COMPUTING_DEMAND_MIN {
        return Err(StayReason::Idle);
    }
    let verdict =
        leave(cause).ok_or_else(|| cause_of_low_gain(resident, node).unwrap_or(StayReason::NoGain))?;
    let is_worth_it = resident.at_home.is_some() || is_worth_another_migration(resident, node, tunables);
    is_worth_it.then_some(verdict).ok_or(StayReason::TooShort)
}

/// A family that mostly waits for its home or its peers gets little CPU time until it is near them.
fn is_worth_another_migration(resident: &Resident, node: &Surroundings, tunables: &Tunables) -> bool {
    payback::has_earned_another_migration(resident.age_s, resident.mem_mib, tunables)
        || !resident.peers.is_empty()
        || resident.affinity().is_forwarding_bound(node.load.node, &node.distance)
}

fn check_behaviour(
    resident: &Resident,
    at_home: &AtHome,
    node: &Surroundings,
    tunables: &Tunables,
) -> Result<(), StayReason> {
    let usage = CandidateUsage {
        cpu_used_s: at_home.cpu_used_s,
        cpu_demanded_s: at_home.cpu_demanded_s,
        mem_mib: resident.mem_mib,
        calls_per_cpu_s: resident.calls_per_cpu_s,
        writes_per_cpu_s: at_home.recent.map_or(0.0, |recent| recent.writes_per_cpu_s),
    };
    Err(match (at_home.probation, at_home.role) {
        (Some(probation), _) => StayReason::Probation(probation),
        (_, Role::Coordinator) => StayReason::Coordinator,
        _ if resident.demand < BUSY_DEMAND_MIN => StayReason::Idle,
        (_, Role::Loading) => StayReason::Loading,
        _ if payback::repays_migration_cost(&usage, &at_home.earlier_s, tunables) => return Ok(()),
        _ => cause_of_low_gain(resident, node).unwrap_or(StayReason::TooShort),
    })
}

/// Names a trait of the process that its user could change. The process stays in any case.
fn cause_of_low_gain(resident: &Resident, node: &Surroundings) -> Option<StayReason> {
    let is_wide = resident.demand > node.load.cores().max(1.0) + COMPUTING_DEMAND_MIN;
    if is_wide && resident.as_process(0, node).has_node_to_itself {
        return Some(StayReason::TooWide);
    }
    (resident.calls_per_cpu_s > MANY_CALLS_PER_CPU_S).then_some(StayReason::ManyCalls)
}

fn check_shared_memory(resident: &Resident, at_home: &AtHome, node: &Surroundings) -> Result<(), StayReason> {
    let is_starting = at_home.cpu_used_s < WORKER_STARTUP_CPU_S
        && at_home.recent.is_none_or(|recent| recent.calls_per_cpu_s >= LOADING_CALLS_PER_CPU_S);
    match at_home.shared_memory {
        SharedMemory::Expected | SharedMemory::StaysHome(_) if is_starting => Err(StayReason::StartingWorker),
        SharedMemory::Portable | SharedMemory::Expected => Ok(()),
        SharedMemory::TiedToHome => Err(StayReason::SharerAway),
        SharedMemory::StaysHome(busiest) => {
            let writes_per_cpu_s = at_home.recent.ok_or(StayReason::StartingWorker)?.writes_per_cpu_s;
            let own = AccessLoad::estimate(writes_per_cpu_s, resident.demand, node.distance.nearest_rtt_s());
            home_shared::reason_to_stay(own, busiest).map_or(Ok(()), Err)
        }
    }
}

fn recall(family: &AwayFamily, home: &Surroundings, tunables: &Tunables) -> Result<ReturnReason, StayReason> {
    let fits = |mem_mib| home.load.memory_used_fraction_with(mem_mib) <= tunables.avoid_memory_fraction;
    match (family.loss, crowding(family, home, tunables)) {
        (Some(cost), _) if fits(family.returning_mib + family.mem_mib) => Ok(ReturnReason::Costly(cost)),
        (_, Some(reason)) if fits(family.mem_mib) => Ok(reason),
        (None, None) => Err(StayReason::NoGain),
        _ => Err(StayReason::HomeIsFull),
    }
}

fn crowding(family: &AwayFamily, home: &Surroundings, tunables: &Tunables) -> Option<ReturnReason> {
    let (guest, allowed) = (family.guest?, family.allowed_nodes.as_ref()?);
    let overload = guest.demand() / guest.cores();
    let is_busy = |cores: &&f64| **cores >= CPU_BOUND_FAIR_SHARE_MIN / overload.max(1.0);
    let busy_count = family.body_cores.iter().filter(is_busy).count();
    let is_usable = |node: &&NodeLoad| {
        node.admission.is_open() && node.node != guest.node && allowed.contains(&node.node)
    };
    let is_better =
        |node: &NodeLoad| GUEST_OVERLOAD_RATIO * ((node.demand() + 1.0) / node.cores()).max(1.0) <= overload;
    let is_crowded = busy_count > 1
        && family.split_at.is_none_or(|at| home.now >= at + SPLIT_INTERVAL_MIN)
        && family.history.may_leave(Cause::Benefit, home.now, tunables)
        && home.targets.iter().filter(is_usable).chain([&home.load]).any(is_better);
    is_crowded.then_some(ReturnReason::Crowded { busy_count, guest })
}

fn adoption(process: &YoungProcess) -> Result<Verdict, StayReason> {
    let task = process.task.ok_or(StayReason::NotAdoptable)?;
    task.has_enough_left(process.cpu_s).then_some(()).ok_or(StayReason::TooShort)?;
    let index = adoption::choose_guest(&task, &process.home, process.adopted_count, &process.guests);
    Ok(Verdict::Leave(Cause::Start, Some(process.guests[index.ok_or(StayReason::NoGain)?].load.node)))
}

impl Surroundings {
    /// Marks all residents but the best for freeing memory, if this node is low on it. `is_free` takes the index of one.
    pub fn choose_for_memory(
        &self,
        residents: &mut [Resident],
        is_free: impl Fn(usize) -> bool,
        tunables: &Tunables,
    ) {
        if !self.load.is_low_on_memory() {
            return;
        }
        let may_leave = |index: &usize| {
            residents[*index].history.may_leave(Cause::Memory, self.now, tunables) && is_free(*index)
        };
        let movable = (0..residents.len()).filter(may_leave).collect();
        let best =
            memory_relief::candidates(&self.load, movable, |index| residents[*index].mem_mib, tunables);
        (0..).zip(residents).for_each(|(index, one)| one.is_outranked_for_memory = !best.contains(&index));
    }

    /// Returns the migrations of the processes that leave according to their `verdicts`, best first. The ID of a process is
    /// its index. Relieving memory comes first, and new programs come last.
    #[must_use]
    pub fn proposals(
        &self,
        residents: &[Resident],
        verdicts: &[Verdict],
        tunables: &Tunables,
    ) -> Vec<Proposal> {
        let of_cause = |cause| {
            let is_leaving = |verdict: &Verdict| matches!(verdict, Verdict::Leave(own, _) if *own == cause);
            let all = (0..).zip(residents).zip(verdicts);
            let leaving: Vec<_> =
                all.filter_map(|(one, verdict)| is_leaving(verdict).then_some(one)).collect();
            if leaving.is_empty() { Vec::new() } else { self.rank(cause, &leaving, tunables) }
        };
        [Cause::Memory, Cause::Benefit, Cause::Start].map(of_cause).concat()
    }

    /// New programs are not compared with each other, so only the first of them gets targets.
    fn rank(&self, cause: Cause, residents: &[(u64, &Resident)], tunables: &Tunables) -> Vec<Proposal> {
        if let (Cause::Start, Some((process, resident))) = (cause, residents.first()) {
            let Ok(home) = self.source_entry(cause, resident).load() else { return Vec::new() };
            let (program, random) = (resident.as_program(), &mut Random::new(self.seed));
            let offers = placement::rank(&program, &home, &self.targets, &self.distance, random, tunables);
            let propose = |(target, estimate)| Proposal { process: *process, cause, target, estimate };
            return offers.into_iter().map(propose).collect();
        }
        let processes: Vec<_> = residents.iter().map(|(id, one)| one.as_process(*id, self)).collect();
        let rank = if cause == Cause::Memory { memory_relief::rank } else { migration::rank };
        rank(self, &processes, tunables)
    }

    /// Returns the load that a request reports for this node. For a new program it excludes the program, whose predicted
    /// usage is added later, and home computes with these rounded figures so that it agrees with the target.
    #[must_use]
    pub fn source_entry(&self, cause: Cause, resident: &Resident) -> LoadEntry {
        if cause != Cause::Start {
            return LoadEntry::from_load(&self.load);
        }
        let is_alone = resident.as_process(0, self).has_node_to_itself;
        let demand = if is_alone { self.load.demand() } else { resident.demand };
        LoadEntry::from_load(&self.load.plus_load(-demand, -resident.mem_mib))
    }
}

impl Verdict {
    /// Returns the stable name of the verdict and its reason.
    #[must_use]
    pub fn code(self) -> &'static str {
        match self {
            Verdict::Stay(reason) => reason.code(),
            Verdict::Leave(Cause::Start, _) => "leave_young",
            Verdict::Leave(Cause::Memory, _) => "leave_for_memory",
            Verdict::Leave(..) => "leave",
            Verdict::Return(ReturnReason::Costly(_)) => "return_costly",
            Verdict::Return(ReturnReason::Crowded { .. }) => "return_crowded",
        }
    }

    /// Returns why the process stays, if it does.
    #[must_use]
    pub fn stay_reason(self) -> Option<StayReason> {
        if let Verdict::Stay(reason) = self { Some(reason) } else { None }
    }

    /// Returns the best target of a process that leaves.
    #[must_use]
    pub fn target(self) -> Option<NodeNumber> {
        if let Verdict::Leave(_, target) = self { target } else { None }
    }
}

impl StayReason {
    /// Returns the stable name of the reason, for programs.
    #[must_use]
    pub fn code(self) -> &'static str {
        if let StayReason::Restrained(restraint) = self { restraint.into() } else { self.into() }
    }
}

/// CPU demand, in cores, below which a guest family is idle, so that no node would run it faster.
const GUEST_DEMAND_MIN: f64 = 0.02;

/// The rate at which calls would take a fifth of a process's time on a LAN.
const MANY_CALLS_PER_CPU_S: f64 = 1000.0;

/// CPU-seconds within which a new worker is assumed to have opened its pool's shared memory.
const WORKER_STARTUP_CPU_S: f64 = 1.0;

/// A process counts as CPU-bound if it gets at least this fraction of a fair CPU share on its guest.
const CPU_BOUND_FAIR_SHARE_MIN: f64 = 0.3;

/// A guest counts as overloaded if its load per core is at least this many times that of another node, or of a node
/// whose cores are just busy.
const GUEST_OVERLOAD_RATIO: f64 = 1.25;

/// Minimum time between two attempts to bring the same family home so that its processes can migrate separately.
const SPLIT_INTERVAL_MIN: std::time::Duration = std::time::Duration::from_secs(300);

#[cfg(test)]
mod tests;
