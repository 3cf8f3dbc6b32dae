mod duplicates;
mod local_opens;
mod threads;

use std::time::Duration;

use super::*;
use crate::protocol::{Context, DescriptorTable, DirectoryId, Entry, Snapshot, SnapshotKind};

const TID: HomePid = HomePid::new(7);
const ROOT: DirectoryId = DirectoryId(0);
const FD: u64 = 3;

/// A cache that knows the empty root directory and the thread, whose last call was sent at the returned time.
fn warm_cache() -> (Cache, Instant) {
    let (mut cache, now) = (Cache::default(), Instant::now());
    cache.apply(Update::AddDirectory { id: ROOT, inode: None, parent: None, listing: Some(Vec::new()) });
    cache.apply(Update::SetThread(TID, Some(Context { cwd: Some(ROOT), uid: 5, gid: 6 })));
    round_trip(&mut cache, now);
    (cache, now)
}

fn send_call(cache: &mut Cache, tid: HomePid, call: &Call, now: Instant) {
    cache.flush_for_call(tid, call);
    cache.on_call_sent(tid, call, now);
}

/// Returns what a call that the cache cannot answer asks for.
fn wants_of(cache: &mut Cache, call: &Call, now: Instant) -> Option<Want> {
    assert_eq!(cache.answer(TID, call, now), None);
    cache.on_unanswered(TID, call, now)
}

fn round_trip(cache: &mut Cache, now: Instant) {
    send_call(cache, TID, &harmless_call(), now);
    cache.on_reply(TID);
}

fn call(nr: i64, [first, second, third]: [u64; 3], path: &str) -> Call {
    Call::decode(nr.try_into().unwrap(), &[first, second, third, 0, 0, 0], |_, _| Some(path.into()))
}

fn harmless_call() -> Call {
    call(libc::SYS_uname, [0; 3], "")
}

fn exists(cache: &Cache, path: &str, now: Instant) -> Option<bool> {
    cache.answer(TID, &call(libc::SYS_access, [0; 3], path), now).map(|answer| answer.result == 0)
}

fn open_file(cache: &mut Cache, taken_after: u64, content: &[u8], size: u64) {
    cache.add_snapshot(
        TID,
        Snapshot { fd: 3, taken_after, stat: Vec::new(), size, offset: 0, kind: SnapshotKind::ReadOnly },
        content.to_vec(),
        true,
    );
}

/// Serves a call as the guest warden does.
fn serve(cache: &mut Cache, nr: i64, args: [u64; 3], now: Instant) -> Option<Answer> {
    let call = call(nr, args, "/");
    let answer = cache.answer(TID, &call, now);
    match &answer {
        Some(answer) => cache.on_answered(TID, &call, answer),
        None => _ = cache.on_unanswered(TID, &call, now),
    }
    answer
}

fn read(cache: &mut Cache, count: u64, now: Instant) -> Option<Vec<u8>> {
    serve(cache, libc::SYS_read, [FD, 4096, count], now).map(|answer| answer.output.to_vec())
}

fn changes(cache: &mut Cache) -> Vec<DescriptorChange> {
    let change = |output| if let Output::Change(_, change) = output { Some(change) } else { None };
    std::iter::from_fn(|| cache.next_output()).filter_map(change).collect()
}

#[test]
fn answers_end_soon_after_the_last_call_was_sent() {
    let (mut cache, start) = warm_cache();
    let late = start + CONTACT_VALIDITY;
    assert_eq!(exists(&cache, "a", late - Duration::from_micros(1)), Some(false));
    assert_eq!(exists(&cache, "a", late), None);
    send_call(&mut cache, TID, &harmless_call(), late);
    assert_eq!(exists(&cache, "a", late), None, "home has not replied");
    cache.on_reply(TID);
    assert_eq!(exists(&cache, "a", late), Some(false));
}

fn start_renewal(cache: &mut Cache, now: Instant) -> Option<u64> {
    cache.renew_contact(TID, now);
    let Output::RenewContact(TID, number) = cache.next_output()? else { panic!("expected a renewal") };
    Some(number)
}

#[test]
fn a_renewal_extends_the_answers_from_when_it_was_sent_but_shows_no_newer_promise() {
    let (mut cache, start) = warm_cache();
    let (sent, late) = (start + CONTACT_VALIDITY / 2, start + CONTACT_VALIDITY);
    cache.apply(Update::SetEntry(ROOT, b"b".to_vec(), Entry::File(None)));
    assert_eq!(start_renewal(&mut cache, sent - Duration::from_micros(1)), None);
    let number = start_renewal(&mut cache, sent).unwrap();
    assert_eq!((start_renewal(&mut cache, late), exists(&cache, "a", late)), (None, None));
    cache.on_contact_renewed(TID, number);
    assert_eq!([exists(&cache, "a", late), exists(&cache, "b", late)], [Some(false), None]);
    assert_eq!(exists(&cache, "a", sent + CONTACT_VALIDITY), None);
}

#[test]
fn home_gets_the_offset_of_a_reader_that_forwards_no_call() {
    let (mut cache, mut now) = warm_cache();
    open_file(&mut cache, 2, &[0; 100], 100);
    for number in 1..=RENEWALS_PER_OFFSET {
        now += CONTACT_VALIDITY / 2;
        assert!(read(&mut cache, 1, now).is_some());
        cache.renew_contact(TID, now);
        cache.on_contact_renewed(TID, number);
    }
    assert_eq!(changes(&mut cache), [DescriptorChange::Seek(3, RENEWALS_PER_OFFSET)]);
}

#[test]
fn the_reply_to_an_outdated_renewal_is_ignored() {
    let (mut cache, start) = warm_cache();
    let at = |halves: u32| start + CONTACT_VALIDITY / 2 * halves;
    let first = start_renewal(&mut cache, at(1)).unwrap();
    round_trip(&mut cache, at(1));
    let second = start_renewal(&mut cache, at(2)).unwrap();
    cache.on_contact_renewed(TID, first);
    assert_eq!(exists(&cache, "a", at(3)), None);
    cache.on_outside_input();
    cache.on_contact_renewed(TID, second);
    assert_eq!((exists(&cache, "a", at(2)), start_renewal(&mut cache, at(3))), (None, None));
}

#[test]
fn nothing_is_answered_while_a_withdrawal_is_delayed() {
    let (mut cache, now) = warm_cache();
    cache.announce_withdrawal(3);
    assert_eq!([exists(&cache, "a", now), exists(&cache, "b", now)], [None, None]);
    cache.apply(Update::SetEntry(ROOT, b"a".to_vec(), Entry::Unknown));
    assert_eq!([exists(&cache, "a", now), exists(&cache, "b", now)], [None, Some(false)]);
}

#[test]
fn a_promise_is_used_only_after_a_later_call() {
    let (mut cache, now) = warm_cache();
    send_call(&mut cache, TID, &harmless_call(), now);
    cache.apply(Update::SetEntry(ROOT, b"a".to_vec(), Entry::File(None)));
    cache.on_reply(TID);
    assert_eq!(exists(&cache, "a", now), None);
    round_trip(&mut cache, now);
    assert_eq!(exists(&cache, "a", now), Some(true));
}

#[test]
fn outside_input_also_outdates_a_call_in_flight() {
    let (mut cache, now) = warm_cache();
    send_call(&mut cache, TID, &harmless_call(), now);
    cache.on_outside_input();
    cache.on_reply(TID);
    assert_eq!(exists(&cache, "a", now), None);
}

#[test]
fn a_family_with_few_calls_asks_for_no_promises() {
    let (mut cache, start) = (Cache::default(), Instant::now());
    let mut lookups = |interval: Duration| {
        let calls = (0..64).map(|index| start + interval * index);
        calls.for_each(|now| _ = cache.on_unanswered(TID, &call(libc::SYS_stat, [0; 3], "/"), now));
        std::iter::from_fn(|| cache.next_output()).count()
    };
    assert_eq!(lookups(Duration::from_millis(40)), 0);
    assert_eq!(lookups(Duration::ZERO), 2);
}

#[test]
fn home_gets_the_offset_before_any_forwarded_call_and_then_the_close() {
    let (mut cache, now) = warm_cache();
    open_file(&mut cache, 2, b"abcdef", 6);
    assert_eq!(read(&mut cache, 4, now).unwrap(), b"abcd");
    assert_eq!(serve(&mut cache, libc::SYS_write, [1, 0, 0], now), None);
    assert_eq!(changes(&mut cache), [], "a direct channel may serve the call");
    round_trip(&mut cache, now);
    assert_eq!(changes(&mut cache), [DescriptorChange::Seek(3, 4)]);
    assert_eq!([read(&mut cache, 4, now), read(&mut cache, 4, now)].map(Option::unwrap), [&b"ef"[..], b""]);
    assert!(serve(&mut cache, libc::SYS_close, [FD, 0, 0], now).is_some());
    assert_eq!(changes(&mut cache), [DescriptorChange::Close(3)]);
    assert_eq!(read(&mut cache, 4, now), None);
}

#[test]
fn a_call_that_could_share_or_move_a_descriptor_gives_it_back() {
    for (nr, args) in
        [(libc::SYS_dup, [FD, 0, 0]), (libc::SYS_sendmsg, [9, 0, 0]), (libc::SYS_readv, [FD, 4096, 9])]
    {
        let (mut cache, now) = warm_cache();
        open_file(&mut cache, 2, b"abcdef", 100);
        assert_eq!(read(&mut cache, 2, now).unwrap(), b"ab");
        assert_eq!(serve(&mut cache, nr, args, now), None);
        assert_eq!(changes(&mut cache), [DescriptorChange::Seek(3, 2)]);
        assert_eq!(read(&mut cache, 1, now), None);
        assert_eq!(serve(&mut cache, libc::SYS_close, [FD, 0, 0], now), None);
    }
}

#[test]
fn a_withdrawal_that_overtakes_its_snapshot_still_applies() {
    for withdrawal in [Update::ForgetSnapshot(TID, 3), Update::Reset] {
        let (mut cache, now) = warm_cache();
        cache.apply(withdrawal);
        open_file(&mut cache, 2, b"old", 3);
        assert_eq!(read(&mut cache, 3, now), None);
        open_file(&mut cache, 3, b"new", 3);
        assert_eq!(read(&mut cache, 3, now).unwrap(), b"new");
    }
}

#[test]
fn a_home_that_promises_too_much_is_ignored() {
    let (mut cache, now) = warm_cache();
    for index in 0..10_000 {
        cache.apply(Update::SetEntry(ROOT, format!("{index}").into(), Entry::Symlink(vec![b'x'; 4000])));
    }
    cache.apply(Update::AddDirectory { id: ROOT, inode: None, parent: None, listing: Some(Vec::new()) });
    round_trip(&mut cache, now);
    assert!(!cache.is_enabled() && !cache.tree.has_root());
}

/// Forwards a read that returns `result`, and returns what the cache sends home for it.
fn forward_read(cache: &mut Cache, count: u64, result: i64, now: Instant) -> Vec<Output> {
    assert_eq!(read(cache, count, now), None);
    round_trip(cache, now);
    cache.on_completed(TID, &call(libc::SYS_read, [FD, 4096, count], ""), result);
    std::iter::from_fn(|| cache.next_output()).collect()
}

#[test]
fn a_forwarded_read_moves_the_offset_and_starts_the_read_ahead() {
    let (mut cache, now) = warm_cache();
    open_file(&mut cache, 2, b"ab", 20_003);
    let chunk = Chunk { fd: 3, offset: 0 };
    assert_eq!(forward_read(&mut cache, 20_000, 20_000, now), [Output::ReadAhead(TID, chunk)]);
    cache.add_chunk(TID, chunk, [&[0; 20_000][..], b"xyz"].concat());
    assert_eq!(read(&mut cache, 2, now).unwrap(), b"xy");
    cache.apply(Update::ForgetSnapshot(TID, 3));
    assert_eq!(forward_read(&mut cache, 2, 1, now), [Output::Change(TID, DescriptorChange::Seek(3, 20_002))]);
}

#[test]
fn a_descriptor_that_is_read_often_gets_a_snapshot_but_is_closed_at_home() {
    let (mut cache, now) = warm_cache();
    let is_requested = |_: &u32| {
        let read = call(libc::SYS_read, [FD, 4096, 1], "");
        let wants = wants_of(&mut cache, &read, now);
        round_trip(&mut cache, now);
        cache.on_completed(TID, &read, 1);
        assert_eq!(cache.next_output(), None);
        wants == Some(Want::Snapshot(3))
    };
    assert_eq!((0..100).filter(is_requested).collect::<Vec<_>>(), [16, 32, 64]);
    let snapshot = Snapshot {
        fd: 3,
        taken_after: 2,
        stat: Vec::new(),
        size: 6,
        offset: 4,
        kind: SnapshotKind::ReadOnly,
    };
    cache.add_snapshot(TID, snapshot, b"abcdef".to_vec(), false);
    assert_eq!(read(&mut cache, 9, now).unwrap(), b"ef");
    assert_eq!(serve(&mut cache, libc::SYS_close, [FD, 0, 0], now), None);
}

#[test]
fn a_forwarded_read_without_a_result_gives_the_descriptor_back() {
    let (mut cache, now) = warm_cache();
    open_file(&mut cache, 2, b"ab", 100);
    assert_eq!(read(&mut cache, 50, now), None);
    round_trip(&mut cache, now);
    assert_eq!(read(&mut cache, 1, now), None);
    cache.on_completed(TID, &call(libc::SYS_read, [FD, 4096, 1], ""), 1);
    assert_eq!((read(&mut cache, 1, now), changes(&mut cache)), (None, Vec::new()));
}

#[test]
fn a_discarded_session_takes_no_memory_and_the_next_one_is_used() {
    let (mut cache, now) = warm_cache();
    open_file(&mut cache, 2, b"data", 4);
    assert!(cache.memory_bytes() > 1 << 20);
    let promise_root = |cache: &mut Cache| {
        cache.apply(Update::AddDirectory { id: ROOT, inode: None, parent: None, listing: Some(Vec::new()) });
        cache.apply(Update::SetThread(TID, Some(Context { cwd: Some(ROOT), uid: 5, gid: 6 })));
        round_trip(cache, now);
    };
    cache.discard(Update::SetEntry(ROOT, b"new".to_vec(), Entry::File(None)));
    promise_root(&mut cache);
    assert_eq!((cache.memory_bytes(), exists(&cache, "/new", now)), (0, None));
    assert_eq!(read(&mut cache, 4, now), None);
    (0..100).for_each(|_| assert_eq!(serve(&mut cache, libc::SYS_access, [0; 3], now), None));
    assert!(!std::iter::from_fn(|| cache.next_output()).any(|output| matches!(output, Output::Lookup(_))));
    cache.apply(Update::Reset);
    promise_root(&mut cache);
    assert_eq!(exists(&cache, "/new", now), Some(false));
}
