//! Processes leave a node that is drained, reclaimed or short of memory.

use super::*;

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
        assert!(actions.iter().all(|(_, to)| *to != NodeNumber(9)));
        let moved: Vec<u64> = actions.iter().map(|(number, _)| *number).collect();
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
    assert!(rest.is_empty() && eviction.migrating_ids().is_empty());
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
    assert_eq!(actions, [(1, NodeNumber(1))], "home must accept its own process even when full");
    eviction.record_failure(1);
    let actions = eviction.start_migrations(&[body], &nodes, &LAN_DISTANCE, &tunables);
    assert_eq!(actions, [(1, NodeNumber(1))], "a failed migration must be retried");
}

#[test]
fn processes_leave_above_97_percent_of_the_memory_and_arrive_up_to_90() {
    let tunables = Tunables::default();
    let using = |mib| NodeLoad::new(NodeNumber(1), 4.0, 1.0, 10_000.0).unwrap().with_load(0.0, mib).unwrap();
    let sheds = |mib| using(mib).is_low_on_memory();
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
    assert!(here.is_low_on_memory());
    let window =
        [node(2, 4.0, 1.0).with_load(3.0, 6000.0).unwrap(), node(3, 4.0, 1.0).with_load(9.0, 0.0).unwrap()];
    let proposals =
        memory_relief::rank(&surroundings(&here, &window, &[], seconds(9.0)), &processes, &tunables);
    let order: Vec<_> = proposals.iter().map(|one| (one.process, one.target.node.0)).collect();
    assert_eq!(order[0], (2, 2), "400 MiB cover the excess of 254 MiB, and node 3 is too busy");
    assert!(order.iter().all(|(_, to)| *to == 2));
    let mut refused = MigrationHistory::default();
    refused.record_refusal(NodeNumber(2), seconds(8.0));
    let other = [window[0], node(4, 4.0, 1.0).with_load(7.0, 6000.0).unwrap()];
    let stuck = [Process { history: &refused, ..sized(2, 400.0) }];
    let targets = |processes: &[Process<'_>]| -> Vec<u32> {
        let proposals =
            memory_relief::rank(&surroundings(&here, &other, &[], seconds(9.0)), processes, &tunables);
        proposals.iter().map(|one| one.target.node.0).collect()
    };
    assert_eq!((targets(&processes[1..2]), targets(&stuck)), (vec![2, 4], vec![4]));
    let calm = here.with_load(4.0, 7900.0).unwrap();
    assert!(!calm.is_low_on_memory());
}
