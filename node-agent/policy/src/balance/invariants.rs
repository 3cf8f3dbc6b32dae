//! Tests of the policy's invariants, numbered as in the list in [`super`].

use std::time::Duration;

mod eviction;
mod properties;
mod reservations;

use super::Random;
use super::affinity::{Affinity, MessagePeer};
use super::decision::Cause;
use super::distance::RttEstimates;
use super::evict::{CONCURRENT_EVICTIONS_MAX, Evictee, Eviction};
use super::facts::Surroundings;
use super::load::{AdmissionState, NodeLoad, NodeNumber};
use super::memory_relief;
use super::migration::{self, Process};
use super::migration_history::MigrationHistory;
use super::placement::{self, Program};
use super::reservations::{Applicant, Refusal, ReservationRequest, Reservations};
use super::tunables::{self, Tunables};

static LAN_DISTANCE: RttEstimates = RttEstimates::new(NodeNumber(0), 100e-6);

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
        has_node_to_itself: false,
    }
}

fn surroundings(
    load: &NodeLoad,
    window: &[NodeLoad],
    affine_nodes: &[NodeLoad],
    now: Duration,
) -> Surroundings {
    let (targets, homes_and_peers) = (window.to_vec(), affine_nodes.to_vec());
    Surroundings { now, load: *load, targets, homes_and_peers, distance: LAN_DISTANCE.clone(), seed: 1 }
}

fn for_benefit(process: Process<'_>, source: NodeLoad) -> Applicant<'_> {
    Applicant { cause: Cause::Benefit, process, source, benefit_min_s: 0.0 }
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
    let proposals = migration::rank(&surroundings(here, window, affine_nodes, now), &[process], &tunables);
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
        !migration::rank(&surroundings(&here, &[target], &[], seconds(100.0)), &[process], tunables)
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
                &surroundings(&actual_load[number], stale_loads, &actual_load[..1], now),
                &here,
                &tunables,
            );
            let accepted = proposals.iter().find_map(|proposal| {
                let mover = here.iter().find(|process| process.id == proposal.process)?;
                let to = proposal.target.node.0 as usize;
                let request =
                    ReservationRequest { key: (NodeNumber(0), mover.id), demand: 1.0, mem_mib: 50.0, now };
                let applicant = for_benefit(*mover, actual_load[number]);
                let reply = Reservations::default().admit_migration(
                    &request,
                    &actual_load[to],
                    &applicant,
                    &LAN_DISTANCE,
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
