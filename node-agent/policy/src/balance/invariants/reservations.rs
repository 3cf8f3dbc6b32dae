//! A target accepts no more than it has reserved.

use super::*;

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
        assert_eq!(offers.len(), 1);
        let history = MigrationHistory::default();
        let process = Process { mem_mib: 256.0, ..process(1, program(*home).affinity, &history) };
        let applicant = Applicant { cause: Cause::Start, process, source: home_load, benefit_min_s: 0.0 };
        reservations.admit_migration(&request, &idle, &applicant, &LAN_DISTANCE, &tunables).is_ok()
    });
    assert_eq!(accepted.count() as f64, tunables::concurrent_migrations_max(4.0));
}

#[test]
fn a_full_node_accepts_only_its_own_evicted_processes() {
    let (full, history) = (node(1, 4.0, 1.0).with_load(0.0, 8100.0).unwrap(), MigrationHistory::default());
    let admit = |home, cause| {
        let process = process(1, Affinity::home_only(NodeNumber(home)), &history);
        let applicant = Applicant { cause, ..for_benefit(process, node(2, 4.0, 1.0)) };
        let request =
            ReservationRequest { key: (NodeNumber(home), 1), demand: 1.0, mem_mib: 0.0, now: seconds(1.0) };
        Reservations::default()
            .admit_migration(&request, &full, &applicant, &LAN_DISTANCE, &Tunables::default())
            .err()
    };
    assert_eq!([1, 3].map(|home| admit(home, Cause::Drain)), [None, Some(Refusal::Memory)]);
    for cause in [Cause::Benefit, Cause::Memory, Cause::Start] {
        assert_eq!(admit(1, cause), Some(Refusal::Memory));
    }
}
