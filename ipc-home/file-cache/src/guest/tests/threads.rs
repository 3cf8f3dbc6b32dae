use super::local_opens::{FILE, cache_with_file, open, outputs};
use super::*;

const OTHER: HomePid = HomePid::new(8);

fn send_from_other(cache: &mut Cache, nr: i64, first: u64, now: Instant) {
    cache.add_thread(TID, OTHER);
    send_call(cache, OTHER, &call(nr, [first, 4096, 1], "x"), now);
}

#[test]
fn another_threads_call_gets_the_descriptors_first_and_takes_only_what_it_can_affect() {
    for (nr, first, keeps_file, keeps_table) in [
        (libc::SYS_read, 4, true, true),
        (libc::SYS_read, FD, false, true),
        (libc::SYS_close, 4, true, false),
        (libc::SYS_sendmsg, 4, false, false),
    ] {
        let (mut cache, now) = cache_with_file();
        assert_eq!(open(&mut cache, now), Some(3));
        assert_eq!(read(&mut cache, 2, now).unwrap(), b"ab");
        send_from_other(&mut cache, nr, first, now);
        assert_eq!(
            outputs(&mut cache),
            [Output::Open(TID, LocalOpen { fd: 3, file: FILE, flags: 0, offset: 2 })]
        );
        let kept = (read(&mut cache, 1, now).is_some(), open(&mut cache, now).is_some());
        assert_eq!(kept, (keeps_file, keeps_table), "call {nr} on {first}");
    }
}

#[test]
fn a_snapshot_is_dropped_if_another_threads_call_has_overlapped() {
    type Calls = fn(&mut Cache, Instant);
    let orders: [(Calls, bool); 5] = [
        (|cache, now| send_from_other(cache, libc::SYS_read, 4, now), true),
        (|cache, now| send_from_other(cache, libc::SYS_read, FD, now), false),
        (
            |cache, now| {
                send_from_other(cache, libc::SYS_read, FD, now);
                cache.on_reply(OTHER);
            },
            true,
        ),
        (
            |cache, now| {
                send_call(cache, TID, &harmless_call(), now);
                send_from_other(cache, libc::SYS_read, FD, now);
                cache.on_reply(OTHER);
            },
            false,
        ),
        (
            |cache, _| {
                cache.add_thread(TID, OTHER);
                cache.on_clone_or_exec(OTHER);
            },
            false,
        ),
    ];
    for (index, (before, is_kept)) in orders.into_iter().enumerate() {
        let (mut cache, now) = warm_cache();
        before(&mut cache, now);
        round_trip(&mut cache, now);
        open_file(&mut cache, 2, b"ab", 2);
        assert_eq!(read(&mut cache, 1, now).is_some(), is_kept, "order {index}");
    }
}

#[test]
fn a_close_at_the_guest_is_sent_for_the_process_and_outdates_other_threads_tables() {
    let (mut cache, now) = cache_with_file();
    send_from_other(&mut cache, libc::SYS_uname, 0, now);
    cache.on_reply(OTHER);
    let snapshot = Snapshot {
        fd: 4,
        taken_after: 3,
        stat: Vec::new(),
        size: 0,
        offset: 0,
        kind: SnapshotKind::ReadOnly,
    };
    cache.add_snapshot(OTHER, snapshot, Vec::new(), true);
    let (read, close) = (call(libc::SYS_read, [4, 4096, 1], ""), call(libc::SYS_close, [4, 0, 0], ""));
    assert!(cache.answer(OTHER, &read, now).is_some());
    cache.apply(Update::ForgetSnapshot(TID, 4));
    assert_eq!(cache.answer(OTHER, &read, now), None);
    let answer = cache.answer(OTHER, &close, now).unwrap();
    cache.on_answered(OTHER, &close, &answer);
    assert_eq!(outputs(&mut cache), [Output::Change(TID, DescriptorChange::Close(4))]);
    assert_eq!(open(&mut cache, now), None);
}
