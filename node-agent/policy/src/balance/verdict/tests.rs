use std::time::Duration;

use StayReason::*;

use super::*;
use crate::balance::adoption::{OpenGuest, ShortTask};
use crate::balance::distance::RttEstimates;
use crate::balance::payback::CallRates;
use crate::balance::profile::PredictedUsage;

const HOME: NodeNumber = NodeNumber(1);
const OTHER: NodeNumber = NodeNumber(2);
const COST: AwayCost = AwayCost { home_s: 2.0, work_s: 1.0 };

fn node(number: NodeNumber, demand: f64) -> NodeLoad {
    NodeLoad::new(number, 1.0, 1.0, 1000.0).unwrap().plus_load(demand, 100.0)
}

/// An overloaded home beside an idle node.
fn surroundings() -> Surroundings {
    let mut distance = RttEstimates::new(HOME, 0.0);
    distance.update([(OTHER, 200e-6)].into_iter());
    Surroundings {
        now: Duration::from_secs(1000),
        load: node(HOME, 4.0),
        targets: vec![node(OTHER, 0.0)],
        homes_and_peers: Vec::new(),
        distance,
        seed: 1,
    }
}

/// Returns the verdict for a worker at home that has computed for ten seconds, after `change`.
fn at_home(
    restraints: &[Restraint],
    change: impl FnOnce(&mut Resident, &mut AtHome, &mut Surroundings),
) -> Verdict {
    let mut resident = Resident { home: HOME, demand: 1.0, age_s: 10.0, mem_mib: 4.0, ..Resident::default() };
    let (mut own, mut node) = (AtHome { cpu_used_s: 10.0, ..AtHome::default() }, surroundings());
    change(&mut resident, &mut own, &mut node);
    resident.at_home = Some(own);
    decide(Facts::Here(&resident, &node), restraints, &Tunables::default())
}

fn reason(change: impl FnOnce(&mut Resident, &mut AtHome, &mut Surroundings)) -> Option<StayReason> {
    at_home(&[], change).stay_reason()
}

fn make_young(resident: &mut Resident, own: &mut AtHome, _: &mut Surroundings) {
    (resident.age_s, own.cpu_used_s) = (0.3, 0.3);
}

/// Returns the verdict for a family whose two busy processes share a guest of one core, after `change`.
fn away(restraints: &[Restraint], change: impl FnOnce(&mut AwayFamily)) -> &'static str {
    let mut family = AwayFamily {
        guest: Some(node(NodeNumber(3), 2.0)),
        body_cores: vec![0.5, 0.5],
        allowed_nodes: Some(vec![OTHER]),
        ..AwayFamily::default()
    };
    change(&mut family);
    decide(Facts::Away(&family, &surroundings()), restraints, &Tunables::default()).code()
}

#[test]
fn a_young_family_leaves_its_guest_only_to_save_calls() {
    let reason = |age_s, calls_per_cpu_s| {
        let resident = Resident {
            home: OTHER,
            demand: 1.0,
            age_s,
            mem_mib: 100.0,
            calls_per_cpu_s,
            ..Resident::default()
        };
        decide(Facts::Here(&resident, &surroundings()), &[], &Tunables::default()).stay_reason()
    };
    assert_eq!([reason(2.0, 0.0), reason(6.0, 0.0), reason(2.0, 20_000.0)], [Some(TooShort), None, None]);
}

#[test]
fn a_worker_leaves_unless_it_has_a_reason_to_stay() {
    assert_eq!(at_home(&[], |_, _, _| {}), Verdict::Leave(Cause::Benefit, Some(OTHER)));
    let probation = super::Probation { cost: COST, wait_cpu_s: 1.0 };
    assert_eq!(reason(|_, own, _| own.probation = Some(probation)), Some(StayReason::Probation(probation)));
    assert_eq!(reason(|_, own, _| own.role = Role::Coordinator), Some(Coordinator));
    assert_eq!(reason(|_, own, _| own.role = Role::Loading), Some(Loading));
    assert_eq!(reason(|one, own, _| (one.demand, own.role) = (0.1, Role::Loading)), Some(Idle));
    assert_eq!(reason(|_, own, _| own.earlier_s = vec![10.01; 3]), Some(TooShort));
    assert_eq!(reason(|one, _, _| one.calls_per_cpu_s = 10_000.0), Some(ManyCalls));
    assert_eq!(reason(|one, _, _| one.demand = 3.9), Some(TooWide));
    assert_eq!(reason(|one, _, node| one.history.record_migration(OTHER, node.now)), Some(RecentMigration));
    assert_eq!(reason(|_, _, node| node.targets.clear()), Some(NoGain));
}

#[test]
fn a_sharer_leaves_only_with_long_tasks_and_idle_memory() {
    let sharer = |memory, cpu_s, writes_per_cpu_s| {
        reason(|_, own, _| {
            (own.shared_memory, own.cpu_used_s) = (memory, cpu_s);
            own.recent = Some(CallRates { calls_per_cpu_s: 600.0, writes_per_cpu_s });
        })
    };
    assert_eq!(sharer(SharedMemory::StaysHome(0.0), 10.0, 1.0), None);
    assert_eq!(sharer(SharedMemory::StaysHome(0.0), 10.0, 500.0), Some(ShortTasks));
    assert_eq!(sharer(SharedMemory::StaysHome(0.5), 10.0, 1.0), Some(BusyMemory));
    assert_eq!(sharer(SharedMemory::TiedToHome, 10.0, 1.0), Some(SharerAway));
    assert_eq!(
        [0.9, 1.0].map(|cpu_s| sharer(SharedMemory::Expected, cpu_s, 1.0)),
        [Some(StartingWorker), None]
    );
}

#[test]
fn a_young_program_is_judged_by_its_earlier_runs() {
    assert_eq!(at_home(&[], make_young), Verdict::Leave(Cause::Start, Some(OTHER)));
    let too_large = reason(|one, own, node| {
        make_young(one, own, node);
        own.predicted = Some(PredictedUsage { calls_per_cpu_s: 0.0, mem_mib: 900.0 });
    });
    assert_eq!(too_large, Some(NoGain));
}

#[test]
fn memory_pressure_overrides_behaviour_but_not_a_pin() {
    let code = |restraint| {
        let verdict = at_home(&[restraint], |_, own, node| {
            (own.role, node.load) = (Role::Coordinator, node.load.plus_load(0.0, 880.0));
        });
        verdict.code()
    };
    assert_eq!([Restraint::UnlistedSharers, Restraint::Pinned].map(code), ["leave_for_memory", "pinned"]);
    assert_eq!(code(Restraint::PlacedByAdoption), "placed_by_adoption");
}

#[test]
fn a_small_process_does_not_leave_for_memory_in_place_of_large_ones_that_fit_nowhere() {
    let (tunables, node) =
        (Tunables::default(), Surroundings { load: node(HOME, 4.0).plus_load(0.0, 899.0), ..surroundings() });
    let resident =
        |mem_mib| Resident { home: HOME, mem_mib, at_home: Some(AtHome::default()), ..Resident::default() };
    let code_of_small = |free_count| {
        let mut residents = vec![resident(900.0); tunables.target_queries_max + 1];
        residents[0] = resident(1.0);
        node.choose_for_memory(&mut residents, |index| index <= free_count, &tunables);
        decide(Facts::Here(&residents[0], &node), &[], &tunables).code()
    };
    let limit = tunables.target_queries_max;
    assert_eq!([limit - 1, limit].map(code_of_small), ["leave_for_memory", "idle"]);
}

#[test]
fn a_restraint_is_the_reason_only_if_there_is_no_other() {
    assert_eq!(at_home(&[Restraint::MemoryReserved], |_, _, _| {}).code(), "memory_reserved");
    assert_eq!(at_home(&[Restraint::MemoryReserved], |_, own, _| own.role = Role::Loading).code(), "loading");
    assert_eq!(at_home(&[Restraint::NotExecuted], |_, _, _| {}).code(), "leave");
    assert_eq!(at_home(&[Restraint::NotExecuted], make_young).code(), "not_executed");
}

#[test]
fn an_eviction_overrides_a_cooldown_and_only_at_a_guest_a_pin() {
    let drain = |restraint, is_away| {
        decide(Facts::Requested { cause: Cause::Drain, is_away }, &[restraint], &Tunables::default()).code()
    };
    assert_eq!([false, true].map(|is_away| drain(Restraint::Pinned, is_away)), ["pinned", "leave"]);
    assert_eq!(drain(Restraint::CoolingDown, false), "leave");
    assert_eq!(drain(Restraint::MemoryReserved, true), "memory_reserved");
}

#[test]
fn a_family_returns_for_its_cost_or_to_spread() {
    assert_eq!(away(&[], |_| {}), "return_crowded");
    assert_eq!(away(&[], |family| family.body_cores = vec![0.9, 0.1]), "no_gain");
    assert_eq!(away(&[], |family| family.allowed_nodes = Some(Vec::new())), "no_gain");
    assert_eq!(away(&[], |family| family.split_at = Some(Duration::from_secs(701))), "no_gain");
    assert_eq!(away(&[], |family| family.mem_mib = 800.0), "home_is_full");
    assert_eq!(away(&[Restraint::PlacedByAdoption], |_| {}), "placed_by_adoption");
    assert_eq!(away(&[Restraint::PlacedByAdoption], |family| family.loss = Some(COST)), "return_costly");
    assert_eq!(away(&[Restraint::Confined], |family| family.loss = Some(COST)), "confined");
    let behind_others = |family: &mut AwayFamily| {
        (family.loss, family.allowed_nodes, family.returning_mib) = (Some(COST), None, 800.0);
    };
    assert_eq!(away(&[], behind_others), "home_is_full");
}

#[test]
fn a_short_task_is_adopted_unless_it_is_about_to_end() {
    let compile = ShortTask { cpu_s: 0.3, home_s: 0.03, calls: 40.0, mem_mib: 40.0 };
    let verdict = |task, cpu_s| {
        let guest = OpenGuest { load: node(OTHER, 0.0), occupied: 0, allowance_mib: 900.0, rtt_s: 0.0002 };
        let process =
            YoungProcess { cpu_s, task, home: node(HOME, 4.0), adopted_count: 0, guests: vec![guest] };
        decide(Facts::Young(&process), &[], &Tunables::default())
    };
    assert_eq!(verdict(Some(compile), 0.02).target(), Some(OTHER));
    assert_eq!(
        [verdict(Some(compile), 0.29).code(), verdict(None, 0.02).code()],
        ["too_short", "not_adoptable"]
    );
}

#[test]
fn the_codes_of_reasons_never_change() {
    use Restraint::*;
    let probation = StayReason::Probation(super::Probation { cost: COST, wait_cpu_s: 1.0 });
    let of_process = [probation, Coordinator, Idle, Loading, TooShort, ManyCalls, TooWide, StartingWorker];
    let of_others = [ShortTasks, BusyMemory, SharerAway, RecentMigration, NotAdoptable, HomeIsFull, NoGain];
    let of_state = [Unmanaged, Pinned, MemoryReserved, Migrating, BackingOff, CoolingDown].map(Restrained);
    let of_cause =
        [PlacedByAdoption, Uninspected, UnlistedSharers, NotExecuted, Confined, HomeClosed].map(Restrained);
    let reasons = of_process.into_iter().chain(of_others).chain(of_state).chain(of_cause);
    assert_eq!(
        reasons.map(StayReason::code).collect::<Vec<_>>().join(" "),
        "probation coordinator idle loading too_short many_calls too_wide starting_worker short_tasks busy_memory \
         sharer_away recent_migration not_adoptable home_is_full no_gain unmanaged pinned memory_reserved migrating \
         backing_off cooling_down placed_by_adoption uninspected unlisted_sharers not_executed confined home_closed"
    );
}
