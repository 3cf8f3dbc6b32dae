//! Tests of the policy's invariants, numbered as in the list in [`super`].

use std::time::Duration;

mod properties;

use super::Random;
use super::affinity::{Affinity, MessagePeer, UniformRtt};
use super::decision::Cause;
use super::evict::{Action, CONCURRENT_EVICTIONS_MAX, Evictee, Eviction};
use super::load::{AdmissionState, NodeLoad, NodeNumber};
use super::memory_relief::{self, MemoryPressure};
use super::migration::{self, Process, RankingContext};
use super::migration_history::MigrationHistory;
use super::placement::{self, Program};
use super::reservations::{Refusal, ReservationRequest, Reservations};
use super::tunables::{self, Tunables};

const LAN_DISTANCE: UniformRtt = UniformRtt(100e-6);

fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

fn node(number: u32, cores: f64, speed: f64) -> NodeLoad {
    NodeLoad::new(NodeNumber(number), cores, speed, 8192.0).unwrap()
}

fn process<'a>(number: u64, affinity: Affinity<'a>, history: &'a MigrationHistory) -> Process<'a> {
    let (age_s, mem_mib, dirty_mib_s) = (20.0, 300.0, 50.0);
    Process {
        id: number,
        demand: 1.0,
        cpu_age_s: age_s,
        mem_mib,
        dirty_mib_s,
        affinity,
        history,
        movable: true,
        has_node_to_itself: false,
    }
}

fn rank_context<'a>(
    window: &'a [NodeLoad],
    affine_nodes: &'a [NodeLoad],
    now: Duration,
    tunables: &'a Tunables,
) -> RankingContext<'a, UniformRtt> {
    RankingContext {
        target_loads: window,
        home_and_peer_loads: affine_nodes,
        distance: &LAN_DISTANCE,
        now,
        benefit_min_s: tunables.benefit_min_s,
        tunables,
    }
}

/// Returns the best target for `process` when it is the only candidate on its node.
fn best_target(
    here: &NodeLoad,
    process: Process<'_>,
    window: &[NodeLoad],
    affine_nodes: &[NodeLoad],
    now: Duration,
) -> Option<u32> {
    let tunables = Tunables::default();
    let proposals = migration::rank(here, &[process], &rank_context(window, affine_nodes, now, &tunables));
    proposals.first().map(|proposal| proposal.target.node.0)
}

#[test]
fn no_return_within_a_minute_unless_forced() {
    let tunables = Tunables::default();
    let mut history = MigrationHistory::default();
    history.record_migration(NodeNumber(2), seconds(100.0));
    let affinity = Affinity::home_only(NodeNumber(2));
    let here = node(1, 4.0, 1.0).with_load(12.0, 1000.0).unwrap();
    let window = [node(2, 4.0, 1.0).with_load(3.5, 1000.0).unwrap()];
    let migrates_to =
        |now_s| best_target(&here, process(1, affinity, &history), &window, &window, seconds(now_s));
    assert_eq!(migrates_to(159.9), None);
    assert_eq!(migrates_to(160.1), Some(2));
    history.record_migration(NodeNumber(3), seconds(105.0));
    for cause in [Cause::Owner, Cause::Drain, Cause::Memory, Cause::Recall] {
        assert!(history.may_go_to(NodeNumber(2), cause, seconds(110.0), &tunables));
    }
}

#[test]
fn one_early_return_to_an_idle_core() {
    let migrates = |history: &MigrationHistory, from, to, now_s| {
        let here = node(from, 1.0, 1.0).with_load(3.0, 1000.0).unwrap();
        let window = [node(to, 1.0, 1.0).with_load(0.1, 1000.0).unwrap()];
        let process = process(1, Affinity::home_only(NodeNumber(1)), history);
        best_target(&here, process, &window, &window, seconds(now_s)).is_some()
    };
    let mut history = MigrationHistory::default();
    history.record_migration(NodeNumber(1), seconds(100.0));
    assert_eq!([104.9, 105.0].map(|now_s| migrates(&history, 2, 1, now_s)), [false, true]);

    history.record_migration(NodeNumber(2), seconds(105.0));
    assert_eq!([110.0, 159.9, 160.1].map(|now_s| migrates(&history, 1, 2, now_s)), [false, false, true]);
    assert!(migrates(&history, 1, 3, 110.0));

    history.record_migration(NodeNumber(1), seconds(110.0));
    assert_eq!([115.0, 165.1].map(|now_s| migrates(&history, 3, 1, now_s)), [false, true]);
}

#[test]
fn one_move_per_residency() {
    let mut history = MigrationHistory::default();
    history.record_migration(NodeNumber(9), seconds(100.0));
    let here = node(1, 4.0, 1.0).with_load(12.0, 1000.0).unwrap();
    let affinity = Affinity::home_only(NodeNumber(1));
    let migrates_to =
        |now_s| best_target(&here, process(1, affinity, &history), &[node(2, 4.0, 1.0)], &[], seconds(now_s));
    assert_eq!(migrates_to(104.9), None);
    assert_eq!(migrates_to(105.0), Some(2));
}

/// Both nodes are overloaded, and their loads differ by less than the measurement error.
#[test]
fn measurement_error_causes_no_migration() {
    let crowded = |number, cores, demand| node(number, cores, 1.0).with_load(demand, 1000.0).unwrap();
    let (here, target) = (crowded(1, 0.8, 15.4), crowded(2, 0.2, 2.5));
    let (history, affinity) = (MigrationHistory::default(), Affinity::home_only(NodeNumber(1)));
    let process = process(1, affinity, &history);
    let migrates = |tunables: &Tunables| {
        !migration::rank(&here, &[process], &rank_context(&[target], &[], seconds(100.0), tunables))
            .is_empty()
    };
    assert!(!migrates(&Tunables::default()));
    assert!(migrates(&Tunables { load_error_margin: 0.0, ..Tunables::default() }));
}

/// The error margin is small enough to distinguish a load of five from a load of three.
#[test]
fn load_difference_of_two_causes_a_migration() {
    let best_among_equal_nodes = |cores, most, least| {
        let load = |number, demand| node(number, cores, 1.0).with_load(demand, 1000.0).unwrap();
        let (history, affinity) = (MigrationHistory::default(), Affinity::home_only(NodeNumber(1)));
        best_target(&load(1, most), process(1, affinity, &history), &[load(2, least)], &[], seconds(100.0))
    };
    assert_eq!(best_among_equal_nodes(1.0, 5.0, 3.0), Some(2));
    assert_eq!(best_among_equal_nodes(1.0, 6.0, 4.0), Some(2));
    assert_eq!(best_among_equal_nodes(2.0, 10.0, 7.0), Some(2));
    assert_eq!(best_among_equal_nodes(4.0, 20.0, 15.0), Some(2));
    assert_eq!(best_among_equal_nodes(1.0, 5.0, 4.0), None);
}

/// Runs the policy on a cluster with a fixed set of processes, and returns the tick of the last migration.
fn last_migration_tick(speeds: &[f64], processes: usize, stale_ticks: usize, ticks: usize) -> usize {
    let tunables = Tunables::default();
    let mut locations: Vec<usize> = vec![0; processes];
    let mut histories = vec![MigrationHistory::default(); processes];
    let loads = |locations: &[usize]| -> Vec<NodeLoad> {
        let load_of = |number: usize| {
            let here = locations.iter().filter(|one| **one == number).count() as f64;
            node(u32::try_from(number).unwrap(), 4.0, speeds[number]).with_load(here, 50.0 * here).unwrap()
        };
        (0..speeds.len()).map(load_of).collect()
    };
    let mut load_history = vec![loads(&locations)];
    let mut last = 0;
    for tick in 0..ticks {
        let now = tunables.balance_interval * u32::try_from(tick).unwrap() + seconds(100.0);
        for number in 0..speeds.len() {
            let actual_load = loads(&locations);
            let stale_loads = &load_history[load_history.len().saturating_sub(stale_ticks + 1)];
            let here: Vec<Process<'_>> = (0..processes)
                .filter(|one| locations[*one] == number)
                .map(|one| {
                    let affinity = Affinity::home_only(NodeNumber(0));
                    Process {
                        cpu_age_s: 60.0,
                        mem_mib: 50.0,
                        ..process(one as u64, affinity, &histories[one])
                    }
                })
                .collect();
            let proposals = migration::rank(
                &actual_load[number],
                &here,
                &rank_context(stale_loads, &actual_load[..1], now, &tunables),
            );
            let accepted = proposals.iter().find_map(|proposal| {
                let mover = here.iter().find(|process| process.id == proposal.process)?;
                let to = proposal.target.node.0 as usize;
                let request =
                    ReservationRequest { key: (NodeNumber(0), mover.id), demand: 1.0, mem_mib: 50.0, now };
                let (from, limit) = (&actual_load[number], tunables.benefit_min_s);
                let mut reservations = Reservations::default();
                let reply = migration::admit_process(
                    &mut reservations,
                    &request,
                    &actual_load[to],
                    mover,
                    from,
                    &LAN_DISTANCE,
                    limit,
                    &tunables,
                );
                reply.ok().map(|_| (usize::try_from(mover.id).unwrap(), to))
            });
            if let Some((mover, to)) = accepted {
                histories[mover].record_migration(NodeNumber(u32::try_from(number).unwrap()), now);
                locations[mover] = to;
                last = tick;
            }
        }
        load_history.push(loads(&locations));
    }
    last
}

#[test]
fn constant_load_converges() {
    for (speeds, processes) in [
        (vec![1.0; 4], 12),
        (vec![1.0; 4], 24),
        (vec![0.7, 1.0, 1.0, 1.5], 12),
        (vec![0.7, 1.0, 1.0, 1.5], 23),
    ] {
        // A node migrates one process per tick, so allow one tick for each process that must leave, plus ten.
        let leaving = processes - processes / speeds.len();
        for stale_ticks in [0, 16] {
            let last = last_migration_tick(&speeds, processes, stale_ticks, 1200);
            let limit = leaving + 10 + 2 * stale_ticks;
            assert!(
                last <= limit,
                "last migration at tick {last}, limit {limit}: speeds {speeds:?}, {processes} processes, \
             stale by {stale_ticks} ticks"
            );
        }
    }
}

#[test]
fn only_the_target_reserves_capacity() {
    let tunables = Tunables::default();
    let target = node(1, 64.0, 1.0).with_load(0.0, 6000.0).unwrap();
    let mut reservations = Reservations::default();
    let request = |number, now_s| ReservationRequest {
        key: (NodeNumber(7), number),
        demand: 1.0,
        mem_mib: 400.0,
        now: seconds(now_s),
    };
    let mut reserve = |number, now_s| {
        reservations.admit(&request(number, now_s), &target, tunables.memory_admit_max, &tunables, |_| true)
    };
    assert_eq!([reserve(1, 0.0), reserve(2, 0.0), reserve(3, 0.0)], [Ok(()), Ok(()), Ok(())]);
    assert_eq!(reserve(4, 0.0), Err(Refusal::Memory), "7600 of 8192 MiB would exceed the 90 % limit");
    assert_eq!(reserve(5, 5.0), Ok(()), "the earlier reservations must have expired");
    assert_eq!(reservations.total_cores_and_mib(seconds(5.0)), (1.0, 400.0));
    assert_eq!(reservations.total_cores_and_mib(seconds(10.0)), (0.0, 0.0), "the reservation has expired");
    let admission = AdmissionState { draining: true, ..AdmissionState::default() };
    let closed = target.with_admission(admission);
    let refused =
        reservations.admit(&request(6, 20.0), &closed, tunables.memory_admit_max, &tunables, |_| true);
    assert_eq!(refused, Err(Refusal::Closed));
}

#[test]
fn thundering_herd_is_limited_by_slots() {
    let tunables = Tunables::default();
    let idle = node(1, 4.0, 1.0);
    let mut reservations = Reservations::default();
    let program =
        |home| Program { demand: 1.0, mem_mib: 256.0, affinity: Affinity::home_only(NodeNumber(home)) };
    let accepted = (100..164).filter(|home| {
        let home_load = node(*home, 4.0, 1.0).with_load(12.0, 100.0).unwrap();
        let mut random = Random::new(u64::from(*home));
        let offers =
            placement::rank(&program(*home), &home_load, &[idle], &LAN_DISTANCE, &mut random, &tunables);
        let request = ReservationRequest {
            key: (NodeNumber(*home), 1),
            demand: 1.0,
            mem_mib: 256.0,
            now: seconds(1.0),
        };
        let cost_max = placement::acceptable_cost_max(offers[0].home_cost, 0.0);
        placement::admit(
            &mut reservations,
            &request,
            &idle,
            cost_max,
            &program(*home),
            &LAN_DISTANCE,
            &tunables,
        )
        .is_ok()
    });
    assert_eq!(accepted.count() as f64, tunables::incoming_migration_limit(4.0));
}

#[test]
fn eviction_empties_the_node() {
    let tunables = Tunables::default();
    let home = node(1, 4.0, 1.0);
    let nodes = [home, node(2, 4.0, 1.0), node(3, 4.0, 1.0)];
    let body = |number| Evictee {
        id: number,
        demand: 1.0,
        mem_mib: 1000.0 - 10.0 * number as f64,
        affinity: Affinity::home_only(NodeNumber(1)),
    };
    let mut here: Vec<Evictee<'_>> = (0..10).map(body).collect();
    let mut eviction = Eviction::new(NodeNumber(9));
    let mut steps = 0;
    while !here.is_empty() {
        let actions = eviction.start_migrations(&here, &nodes, &LAN_DISTANCE, &tunables);
        let moved: Vec<u64> = actions
            .iter()
            .filter_map(|action| match action {
                Action::Move { number, to } => {
                    assert_ne!(*to, NodeNumber(9));
                    Some(*number)
                }
                Action::ReportNodeEmpty => None,
            })
            .collect();
        assert!(moved.len() <= CONCURRENT_EVICTIONS_MAX && !moved.is_empty());
        let smallest = here.iter().map(|body| body.mem_mib).fold(f64::INFINITY, f64::min);
        assert!(here.iter().any(|body| body.id == moved[0] && body.mem_mib == smallest));
        for number in moved {
            eviction.record_departure(number);
            here.retain(|body| body.id != number);
        }
        steps += 1;
    }
    assert_eq!(steps, 3, "four bodies must leave per step");
    let rest = eviction.start_migrations(&[], &nodes, &LAN_DISTANCE, &tunables);
    assert_eq!(rest, [Action::ReportNodeEmpty]);
}

#[test]
fn without_capacity_bodies_go_home_or_wait() {
    let tunables = Tunables::default();
    let full = |number| node(number, 4.0, 1.0).with_load(4.0, 8000.0).unwrap();
    let body = Evictee { id: 1, demand: 1.0, mem_mib: 500.0, affinity: Affinity::home_only(NodeNumber(1)) };
    let mut eviction = Eviction::new(NodeNumber(9));
    let nodes = [full(2)];
    let actions = eviction.start_migrations(&[body], &nodes, &LAN_DISTANCE, &tunables);
    assert_eq!(actions, [], "the body must stay while home is unreachable");
    let nodes = [full(1), full(2)];
    let actions = eviction.start_migrations(&[body], &nodes, &LAN_DISTANCE, &tunables);
    assert_eq!(
        actions,
        [Action::Move { number: 1, to: NodeNumber(1) }],
        "home must accept its own process even when full"
    );
    eviction.record_failure(1);
    let actions = eviction.start_migrations(&[body], &nodes, &LAN_DISTANCE, &tunables);
    assert_eq!(
        actions,
        [Action::Move { number: 1, to: NodeNumber(1) }],
        "a failed migration must be retried"
    );
}

#[test]
fn invalid_loads_are_rejected() {
    for bad in [0.0, -1.0, f64::NAN, f64::INFINITY] {
        assert!(NodeLoad::new(NodeNumber(1), bad, 1.0, 1.0).is_err());
        assert!(NodeLoad::new(NodeNumber(1), 1.0, bad, 1.0).is_err());
        assert!(NodeLoad::new(NodeNumber(1), 1.0, 1.0, bad).is_err());
    }
    for bad in [-1.0, f64::NAN, f64::INFINITY] {
        assert!(node(1, 1.0, 1.0).with_load(bad, 1.0).is_err());
        assert!(node(1, 1.0, 1.0).with_load(1.0, bad).is_err());
    }
}

#[test]
fn syscall_heavy_program_ends_up_at_home() {
    let affinity = |home| Affinity { home: NodeNumber(home), calls_per_cpu_s: 15_000.0, peers: &[] };
    let history = MigrationHistory::default();
    let away = node(2, 8.0, 1.5).with_load(1.0, 300.0).unwrap();
    for demand in 0..7 {
        let home = node(1, 4.0, 1.0).with_load(f64::from(demand), 300.0).unwrap();
        assert!(home.slowdown() < 2.0);
        assert_eq!(
            best_target(&away, process(1, affinity(1), &history), &[], &[home], seconds(9.0)),
            Some(1),
            "{demand}"
        );
        let program = Program { demand: 1.0, mem_mib: 256.0, affinity: affinity(1) };
        let offers = placement::rank(
            &program,
            &home,
            &[away],
            &LAN_DISTANCE,
            &mut Random::new(1),
            &Tunables::default(),
        );
        assert!(demand > 3 || offers.is_empty(), "a home with free cores must keep the program");
    }
}

#[test]
fn communicating_peers_end_up_on_one_node() {
    let history = MigrationHistory::default();
    let peers = [MessagePeer { node: NodeNumber(2), messages_per_cpu_s: 8000.0 }];
    let affinity = Affinity { home: NodeNumber(1), calls_per_cpu_s: 20.0, peers: &peers };
    let (home, target) = (node(1, 4.0, 1.0).with_load(2.0, 600.0).unwrap(), node(2, 4.0, 1.0));
    let target = target.with_load(1.0, 300.0).unwrap();
    assert_eq!(best_target(&home, process(1, affinity, &history), &[], &[target], seconds(9.0)), Some(2));
}

#[test]
fn processes_leave_above_97_percent_of_the_memory_and_arrive_up_to_90() {
    let tunables = Tunables::default();
    let using = |mib| NodeLoad::new(NodeNumber(1), 4.0, 1.0, 10_000.0).unwrap().with_load(0.0, mib).unwrap();
    let sheds = |mib| memory_relief::is_low_on_memory(&using(mib), MemoryPressure::default(), &tunables);
    assert!(!sheds(9699.0) && sheds(9701.0));
    let admit = |mem_mib| {
        let request = ReservationRequest { key: (NodeNumber(7), 1), demand: 1.0, mem_mib, now: seconds(0.0) };
        Reservations::default()
            .admit(&request, &using(8000.0), tunables.memory_admit_max, &tunables, |_| true)
    };
    assert_eq!([admit(999.0), admit(1001.0)], [Ok(()), Err(Refusal::Memory)]);
}

#[test]
fn memory_pressure_evicts_the_smallest_sufficient_process() {
    let tunables = Tunables::default();
    let history = MigrationHistory::default();
    let affinity = Affinity::home_only(NodeNumber(1));
    let sized = |number, mem_mib| Process { cpu_age_s: 0.0, mem_mib, ..process(number, affinity, &history) };
    let processes = [sized(1, 100.0), sized(2, 400.0), sized(3, 900.0), sized(4, 6800.0)];
    let here = node(1, 4.0, 1.0).with_load(4.0, 8200.0).unwrap();
    assert!(memory_relief::is_low_on_memory(&here, MemoryPressure::default(), &tunables));
    let window =
        [node(2, 4.0, 1.0).with_load(3.0, 6000.0).unwrap(), node(3, 4.0, 1.0).with_load(9.0, 0.0).unwrap()];
    let proposals =
        memory_relief::rank(&here, &processes, &rank_context(&window, &[], seconds(9.0), &tunables));
    let order: Vec<_> = proposals.iter().map(|one| (one.process, one.target.node.0)).collect();
    assert_eq!(order[0], (2, 2), "400 MiB cover the excess of 254 MiB, and node 3 is too busy");
    assert!(order.iter().all(|(_, to)| *to == 2));
    let mut refused = MigrationHistory::default();
    refused.record_refusal(NodeNumber(2), seconds(8.0));
    let other = [window[0], node(4, 4.0, 1.0).with_load(7.0, 6000.0).unwrap()];
    let stuck = [Process { history: &refused, ..sized(2, 400.0) }];
    let targets = |processes: &[Process<'_>]| -> Vec<u32> {
        let proposals =
            memory_relief::rank(&here, processes, &rank_context(&other, &[], seconds(9.0), &tunables));
        proposals.iter().map(|one| one.target.node.0).collect()
    };
    assert_eq!((targets(&processes[1..2]), targets(&stuck)), (vec![2, 4], vec![4]));
    let calm = here.with_load(4.0, 7900.0).unwrap();
    assert!(!memory_relief::is_low_on_memory(&calm, MemoryPressure::default(), &tunables));
    assert!(memory_relief::is_low_on_memory(
        &calm,
        MemoryPressure { swap_in_mib_s: 2.0, ..MemoryPressure::default() },
        &tunables
    ));
}
