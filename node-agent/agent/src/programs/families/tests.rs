use std::time::Duration;

use transport::{Epoch, KeyHash, NodeId, ProcessId};

use super::*;

fn status(role: WardenRole, calls: u64) -> WardenStatus {
    WardenStatus {
        pid: 100,
        key: KeyHash([3; 32]),
        role,
        process: ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 1 },
        home_name: "alpha".into(),
        at: "bravo".into(),
        epoch: Epoch(1),
        moving: false,
        processes: vec![ProcessStatus { pid: 7, local_pid: 70, command: "sim".into(), threads: 1 }],
        calls,
        call_bytes: 10 * calls,
        effects: 0,
        refused_calls: vec![],
        is_in_contact: None,
        guest_silence: None,
        home_shared: Vec::new(),
        remote_access_percent: 0,
        cached_calls: 0,
        file_cache_off: None,
        file_cache_off_code: None,
        frequent_calls: Vec::new(),
        recovery: None,
    }
}

#[test]
fn rate_is_calls_divided_by_elapsed_time() {
    let (mut families, start) = (Families::default(), Instant::now());
    let socket = Path::new("/r/home-7-1.sock");
    assert!(families.update(socket, status(WardenRole::Home, 100), start));
    assert!(!families.update(socket, status(WardenRole::Home, 150), start + Duration::from_millis(10)));
    families.update(socket, status(WardenRole::Home, 300), start + Duration::from_secs(2));
    let family = families.by_home_pid(7).unwrap();
    assert_eq!((family.calls_per_s, family.call_bytes_per_s), (100.0, 1000.0));
    families.remove(socket);
    assert!(families.by_home_pid(7).is_none());
}

#[test]
fn failed_migration_clears_the_moving_flag() {
    let (mut families, socket) = (Families::default(), Path::new("/r/home-7-1.sock"));
    families.update(socket, WardenStatus { moving: true, ..status(WardenRole::Home, 0) }, Instant::now());
    families.record_failed_migration(8);
    assert!(families.by_home_pid(7).unwrap().status.moving);
    families.record_failed_migration(7);
    assert!(!families.by_home_pid(7).unwrap().status.moving);
}

#[test]
fn migration_applies_immediately_and_stale_status_is_ignored() {
    let (mut families, socket) = (Families::default(), Path::new("/r/home-7-1.sock"));
    let status_at =
        |at: &str, epoch| WardenStatus { at: at.into(), epoch: Epoch(epoch), ..status(WardenRole::Home, 0) };
    families.record_migration(socket, status_at("bravo", 1));
    assert_eq!(families.by_home_pid(7).unwrap().status.at, "bravo");
    families.record_migration(socket, status_at("alpha", 2));
    assert!(families.by_home_pid(7).is_none());
    families.update(socket, status_at("bravo", 1), Instant::now());
    assert!(families.by_home_pid(7).is_none());
    families.update(socket, status_at("charlie", 3), Instant::now());
    assert_eq!(families.by_home_pid(7).unwrap().status.at, "charlie");
}

#[test]
fn a_status_requested_before_the_end_of_a_migration_is_outdated() {
    let (mut families, socket) = (Families::default(), Path::new("/r/home-7-1.sock"));
    let ends: [fn(&mut Families, &Path); 3] = [
        |families, socket| families.record_migration(socket, status(WardenRole::Home, 0)),
        |families, _| families.record_failed_migration(7),
        |families, _| families.record_homecoming(&status(WardenRole::Home, 0).process),
    ];
    for end in ends {
        families.remove(socket);
        families.update(socket, status(WardenRole::Home, 0), Instant::now());
        let before = Instant::now() - Duration::from_micros(1);
        assert!(!families.has_migration_ended_since(socket, before));
        end(&mut families, socket);
        assert!(families.has_migration_ended_since(socket, before));
        assert!(!families.has_migration_ended_since(socket, Instant::now()));
    }
}

#[test]
fn a_later_process_with_the_pid_of_the_first_is_another_family() {
    let (mut families, away) =
        (Families::default(), WardenStatus { at: "bravo".into(), ..status(WardenRole::Home, 0) });
    let later = ProcessId { start_ticks: away.process.start_ticks + 1, ..away.process };
    families.update(Path::new("/r/home-7-1.sock"), away, Instant::now());
    families.record_homecoming(&later);
    assert_eq!(families.running_away().count(), 1);
}

#[test]
fn family_is_removed_when_its_socket_disappears() {
    let (mut families, socket) = (Families::default(), PathBuf::from("/r/home-7-1.sock"));
    families.update(&socket, status(WardenRole::Home, 0), Instant::now());
    assert!(families.retain_sockets(std::slice::from_ref(&socket)).is_empty());
    assert!(matches!(&families.retain_sockets(&[])[..], [(gone, _)] if *gone == socket));
    assert!(families.by_home_pid(7).is_none());
}

#[test]
fn home_and_guest_families_are_distinguished() {
    let (mut families, now) = (Families::default(), Instant::now());
    families.update(Path::new("/r/guest.sock"), status(WardenRole::Guest, 0), now);
    assert!(families.by_home_pid(7).is_none());
    assert!(families.by_body_pid(7).is_none());
    assert_eq!(families.by_body_pid(70).unwrap().status.home_name, "alpha");
}

#[test]
fn rate_after_an_idle_period_covers_only_the_last_second() {
    let (mut families, start) = (Families::default(), Instant::now());
    let (socket, at) = (Path::new("/r/home-7-1.sock"), |seconds| start + Duration::from_secs(seconds));
    families.update(socket, status(WardenRole::Home, 100), start);
    assert_eq!(families.poll(at(3)), [(socket.to_owned(), Query::Watch)]);
    assert!(families.poll(at(1000)).is_empty() && families.is_idle(socket));
    families.update(socket, status(WardenRole::Home, 150), at(1001));
    assert_eq!(families.by_home_pid(7).unwrap().calls_per_s, 50.0);
    assert_eq!(families.poll(at(1002)), [(socket.to_owned(), Query::Status)]);
}

#[test]
fn remote_accesses_are_summed_for_each_object_once_the_family_is_away() {
    let (mut families, start) = (Families::default(), Instant::now());
    let mut rates_after = |seconds, accesses| {
        let usage = |pid| protocol::control::HomeSharedUsage { pid, memory: 5, accesses, bytes: 0 };
        let status = WardenStatus { home_shared: vec![usage(7), usage(8)], ..status(WardenRole::Home, 0) };
        families.update(Path::new("/r/home-7-1.sock"), status, start + Duration::from_secs(seconds));
        families.by_home_pid(7).unwrap().remote_access_rates.clone()
    };
    assert_eq!(
        [rates_after(0, 0), rates_after(1, 10), rates_after(3, 40)],
        [None, None, Some(vec![(5, 30.0)])]
    );
}
