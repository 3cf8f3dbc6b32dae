//! Property tests of the policy's invariants.

use proptest::prelude::*;

use super::*;

fn loads() -> impl Strategy<Value = (f64, f64, f64, f64)> {
    (1.0_f64..64.0, 0.2_f64..4.0, 0.0_f64..200.0, 0.0_f64..12_000.0)
}

fn loaded(number: u32, (cores, speed, demand, used_mib): (f64, f64, f64, f64)) -> NodeLoad {
    node(number, cores, speed).with_load(demand, used_mib).unwrap()
}

fn benefit(here: &NodeLoad, target: &NodeLoad, age_s: f64, mem_mib: f64, affinity: Affinity<'_>) -> f64 {
    let (history, tunables) = (MigrationHistory::default(), Tunables::default());
    let process = Process { cpu_age_s: age_s, mem_mib, ..process(1, affinity, &history) };
    let estimate = migration::estimate(&process, here, target, &LAN_DISTANCE, &tunables);
    estimate.benefit_s
}

/// Tolerance for rounding errors in a benefit, in seconds.
const TOLERANCE_S: f64 = 1e-6;

proptest! {
    #[test]
    fn no_move_without_benefit_under_the_targets_numbers(
        here in loads(), claimed in loads(), actual_load in loads(), cpu_age_s in 0.0_f64..1000.0, mem_mib in 1.0_f64..4000.0
    ) {
        let tunables = Tunables::default();
        let history = MigrationHistory::default();
        let here = loaded(1, here).plus_load(1.0, mem_mib);
        let process = Process { cpu_age_s, mem_mib, ..process(1, Affinity::home_only(NodeNumber(1)), &history) };
        let window = [loaded(2, claimed)];
        let actual_load = loaded(2, actual_load);
        for proposal in migration::rank(&surroundings(&here, &window, &[], seconds(9.0)), &[process], &tunables) {
            prop_assert!(proposal.estimate.benefit_s > proposal.estimate.threshold_s);
            let claim = ReservationRequest { key: (NodeNumber(1), 1), demand: 1.0, mem_mib, now: seconds(9.0) };
            let mut reservations = Reservations::default();
            let answer = reservations.admit_migration(&claim, &actual_load, &for_benefit(process, here), &LAN_DISTANCE, &tunables);
            if let Ok(confirmed) = answer {
                prop_assert!(confirmed.benefit_s > confirmed.threshold_s);
                prop_assert!(actual_load.plus_load(0.0, mem_mib).memory_used_fraction() <= tunables.memory_admit_max);
            }
        }
    }

    #[test]
    fn promises_never_exceed_the_memory(
        asked in proptest::collection::vec((0_u64..8, 0.0_f64..3000.0, 0.0_f64..4.0), 1..40)
    ) {
        let tunables = Tunables::default();
        let target = node(1, 64.0, 1.0).with_load(0.0, 1000.0).unwrap();
        let (mut reservations, mut now_s) = (Reservations::default(), 0.0);
        for (number, mem_mib, later_s) in asked {
            now_s += later_s;
            let claim = ReservationRequest { key: (NodeNumber(2), number), demand: 1.0, mem_mib, now: seconds(now_s) };
            let _ = reservations.admit(&claim, &target, tunables.memory_admit_max, &tunables, |_| true);
            prop_assert!(reservations.add_to_load(&target, seconds(now_s)).memory_used_fraction() <= tunables.memory_admit_max);
            prop_assert!(reservations.active_count(seconds(now_s)) as f64 <= tunables::concurrent_migrations_max(64.0));
        }
    }

    #[test]
    fn the_same_input_makes_the_same_decision(
        home in loads(), nodes in proptest::collection::vec(loads(), 0..40), seed in any::<u64>()
    ) {
        let tunables = Tunables::default();
        let home = loaded(1, home);
        let nodes: Vec<NodeLoad> =
            nodes.into_iter().zip(2..).map(|(load, number)| loaded(number, load)).collect();
        let program = Program { demand: 1.0, mem_mib: 256.0, affinity: Affinity::home_only(NodeNumber(1)) };
        let offers = |seed| -> Vec<_> {
            placement::rank(&program, &home, &nodes, &LAN_DISTANCE, &mut Random::new(seed), &tunables)
        };
        prop_assert_eq!(offers(seed), offers(seed));
        for (_, offer) in offers(seed) {
            prop_assert!(offer.there_s.is_finite() && offer.there_s < tunables.remote_cost_ratio_max * offer.here_s);
        }
        let history = MigrationHistory::default();
        let process = process(1, Affinity::home_only(NodeNumber(1)), &history);
        let here = home.plus_load(1.0, process.mem_mib);
        for proposal in migration::rank(&surroundings(&here, &nodes, &[], seconds(9.0)), &[process], &tunables) {
            prop_assert!(proposal.estimate.benefit_s.is_finite() && proposal.estimate.benefit_per_cost().is_finite());
        }
    }

    #[test]
    fn more_load_never_attracts(
        here in loads(), target in loads(), age_s in 0.0_f64..1000.0, more in 0.0_f64..50.0
    ) {
        let here = loaded(1, here).plus_load(1.0, 300.0);
        let target = loaded(2, target);
        let affinity = Affinity::home_only(NodeNumber(1));
        let before = benefit(&here, &target, age_s, 300.0, affinity);
        prop_assert!(benefit(&here, &target.plus_load(more, 0.0), age_s, 300.0, affinity) <= before + TOLERANCE_S);
    }

    /// This holds only if the source has free memory: on a swapping node, moving more memory away brings more relief.
    #[test]
    fn more_memory_to_move_is_never_better(
        here in loads(), target in loads(), age_s in 0.0_f64..1000.0, mem_mib in 1.0_f64..4000.0, more in 0.0_f64..4000.0
    ) {
        let here = loaded(1, (here.0, here.1, here.2 + 1.0, here.3.min(7900.0)));
        let target = loaded(2, target);
        let affinity = Affinity::home_only(NodeNumber(1));
        let before = benefit(&here, &target, age_s, mem_mib, affinity);
        prop_assert!(benefit(&here, &target, age_s, mem_mib + more, affinity) <= before + TOLERANCE_S);
    }

    #[test]
    fn more_calls_never_drive_a_process_from_home(
        home in loads(), guest in loads(), age_s in 0.0_f64..1000.0, calls in 0.0_f64..30_000.0, more in 0.0_f64..30_000.0
    ) {
        let (home, guest) = (loaded(1, home), loaded(2, guest));
        let affinity = |calls_per_cpu_s| Affinity { home: NodeNumber(1), calls_per_cpu_s, peers: &[] };
        let away = |calls| benefit(&home.plus_load(1.0, 300.0), &guest, age_s, 300.0, affinity(calls));
        prop_assert!(away(calls + more) <= away(calls) + TOLERANCE_S);
        let back = |calls| benefit(&guest.plus_load(1.0, 300.0), &home, age_s, 300.0, affinity(calls));
        prop_assert!(back(calls + more) >= back(calls) - TOLERANCE_S);
    }
}
