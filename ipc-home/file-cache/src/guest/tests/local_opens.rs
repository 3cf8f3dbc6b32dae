use super::*;
use crate::protocol::{Attributes, Detail, HeldFile, InodeId, Wanted};

pub(super) const FILE: FileId = FileId(1);

fn held(id: FileId, content: &[u8], listing_end: Option<u64>) -> Option<Box<Attributes>> {
    let held = Some(HeldFile { id, content: content.to_vec(), listing_end });
    Some(Box::new(Attributes { stat: Vec::new(), is_executable: false, held }))
}

/// A cache that holds the file `/a`, for a thread that has descriptors 0, 1, 2 and 4.
pub(super) fn cache_with_file() -> (Cache, Instant) {
    let (mut cache, now) = warm_cache();
    cache.apply(Update::SetEntry(ROOT, b"a".to_vec(), Entry::File(held(FILE, b"abcdef", None))));
    let table = DescriptorTable { used: 0b1_0111, allows_local_opens: true, ..DescriptorTable::default() };
    cache.add_descriptor_table(TID, table);
    round_trip(&mut cache, now);
    (cache, now)
}

fn open_at(cache: &mut Cache, dirfd: i32, path: &str, flags: i32, now: Instant) -> Option<i64> {
    let call = call(libc::SYS_openat, [dirfd.cast_unsigned().into(), 0, flags.cast_unsigned().into()], path);
    let answer = cache.answer(TID, &call, now);
    match &answer {
        Some(answer) => cache.on_answered(TID, &call, answer),
        None => _ = cache.on_unanswered(TID, &call, now),
    }
    answer.map(|answer| answer.result)
}

pub(super) fn open(cache: &mut Cache, now: Instant) -> Option<i64> {
    open_at(cache, libc::AT_FDCWD, "a", 0, now)
}

pub(super) fn forward(cache: &mut Cache, nr: i64, args: [u64; 3], result: i64, now: Instant) {
    let call = call(nr, args, "new");
    cache.on_unanswered(TID, &call, now);
    send_call(cache, TID, &call, now);
    cache.on_reply(TID);
    cache.on_changes_confirmed(TID);
    cache.on_completed(TID, &call, result);
}

pub(super) fn outputs(cache: &mut Cache) -> Vec<Output> {
    std::iter::from_fn(|| cache.next_output()).collect()
}

#[test]
fn an_open_and_its_close_cancel_out() {
    let (mut cache, now) = cache_with_file();
    for _ in 0..100 {
        assert_eq!(open(&mut cache, now), Some(3));
        assert_eq!(read(&mut cache, 9, now).unwrap(), b"abcdef");
        assert!(serve(&mut cache, libc::SYS_close, [FD, 0, 0], now).is_some());
    }
    round_trip(&mut cache, now);
    assert_eq!(outputs(&mut cache), []);
}

#[test]
fn home_gets_a_descriptor_with_its_state_before_any_forwarded_call() {
    let (mut cache, now) = cache_with_file();
    assert_eq!(open(&mut cache, now), Some(3));
    assert_eq!(read(&mut cache, 2, now).unwrap(), b"ab");
    assert!(serve(&mut cache, libc::SYS_fcntl, [FD, libc::F_SETFD as u64, 1], now).is_some());
    round_trip(&mut cache, now);
    let sent = LocalOpen { fd: 3, file: FILE, flags: libc::O_CLOEXEC, offset: 2 };
    assert_eq!(outputs(&mut cache), [Output::Open(TID, sent)]);

    assert!(serve(&mut cache, libc::SYS_close, [FD, 0, 0], now).is_some());
    assert_eq!(open(&mut cache, now), Some(3));
    cache.give_back_descriptors(TID);
    let again = Output::Open(TID, LocalOpen { flags: 0, offset: 0, ..sent });
    assert_eq!(outputs(&mut cache), [Output::Change(TID, DescriptorChange::Close(3)), again]);
}

fn duplicate(cache: &mut Cache, fd: u64, lowest: u64, now: Instant) -> Option<i64> {
    serve(cache, libc::SYS_fcntl, [fd, libc::F_DUPFD_CLOEXEC as u64, lowest], now).map(|answer| answer.result)
}

#[test]
fn a_duplicate_shares_the_offset_and_outlives_its_original() {
    let (mut cache, now) = cache_with_file();
    assert_eq!(open(&mut cache, now), Some(3));
    assert_eq!([4, 9].map(|lowest| duplicate(&mut cache, FD, lowest, now)), [Some(5), Some(9)]);
    assert_eq!(serve(&mut cache, libc::SYS_read, [5, 4096, 2], now).unwrap().output, "ab");
    assert_eq!(read(&mut cache, 1, now).unwrap(), b"c");
    for fd in [FD, 5] {
        assert!(serve(&mut cache, libc::SYS_close, [fd, 0, 0], now).is_some());
    }
    round_trip(&mut cache, now);
    let sent = LocalOpen { fd: 9, file: FILE, flags: libc::O_CLOEXEC, offset: 3 };
    assert_eq!(outputs(&mut cache), [Output::Open(TID, sent)]);
    assert_eq!(serve(&mut cache, libc::SYS_read, [9, 4096, 9], now).unwrap().output, "def");
}

#[test]
fn home_maintains_an_offset_that_its_descriptors_share() {
    let (mut cache, now) = cache_with_file();
    assert_eq!([open(&mut cache, now), duplicate(&mut cache, FD, 0, now)], [Some(3), Some(5)]);
    assert_eq!(duplicate(&mut cache, 5, 64, now), None);
    let original = Output::Open(TID, LocalOpen { fd: 3, file: FILE, flags: 0, offset: 0 });
    let copy = Output::Change(TID, DescriptorChange::Duplicate { old: 3, new: 5, close_on_exec: true });
    assert_eq!(outputs(&mut cache), [original, copy]);
    assert_eq!(read(&mut cache, 1, now), None);
}

#[test]
fn a_snapshot_outlasts_a_seek_that_only_home_can_answer() {
    let (mut cache, now) = cache_with_file();
    assert_eq!(open(&mut cache, now), Some(3));
    forward(&mut cache, libc::SYS_lseek, [FD, 4, libc::SEEK_DATA as u64], 4, now);
    assert_eq!(read(&mut cache, 9, now).unwrap(), b"ef");
    forward(&mut cache, libc::SYS_lseek, [FD, 1 << 62, libc::SEEK_SET as u64], 1 << 62, now);
    assert_eq!(read(&mut cache, 9, now), None);
}

#[test]
fn the_lowest_free_number_follows_forwarded_calls() {
    let (mut cache, now) = cache_with_file();
    forward(&mut cache, libc::SYS_open, [0, libc::O_CREAT as u64, 0], 3, now);
    forward(&mut cache, libc::SYS_dup, [1, 0, 0], 5, now);
    forward(&mut cache, libc::SYS_open, [0, libc::O_CREAT as u64, 0], -i64::from(libc::EACCES), now);
    assert_eq!(open(&mut cache, now), Some(6));
    forward(&mut cache, libc::SYS_close, [0, 0, 0], 0, now);
    assert_eq!([open(&mut cache, now), open(&mut cache, now)], [Some(0), Some(7)]);
}

#[test]
fn no_number_is_given_out_while_the_table_is_uncertain() {
    let causes: [fn(&mut Cache, Instant); 5] = [
        |cache, now| forward(cache, libc::SYS_pipe, [0; 3], 0, now),
        |cache, now| forward(cache, libc::SYS_close, [4, 0, 0], -i64::from(libc::EIO), now),
        |cache, now| forward(cache, libc::SYS_prlimit64, [0, libc::RLIMIT_NOFILE.into(), 4096], 0, now),
        |cache, now| _ = cache.on_unanswered(TID, &call(libc::SYS_close, [4, 0, 0], ""), now),
        |cache, _| cache.give_back_descriptors(TID),
    ];
    for (index, cause) in causes.into_iter().enumerate() {
        let (mut cache, now) = cache_with_file();
        cause(&mut cache, now);
        let wants = wants_of(&mut cache, &call(libc::SYS_open, [0; 3], "a"), now);
        assert_eq!((wants, outputs(&mut cache)), (Some(Want::DescriptorTable), Vec::new()), "cause {index}");
    }
}

#[test]
fn a_withdrawn_file_is_released_only_after_home_has_its_descriptors() {
    let (mut cache, now) = cache_with_file();
    assert_eq!(open(&mut cache, now), Some(3));
    cache.apply(Update::SetEntry(ROOT, b"a".to_vec(), Entry::Missing));
    assert_eq!(outputs(&mut cache), []);
    assert_eq!(read(&mut cache, 1, now), None);
    assert!(matches!(outputs(&mut cache)[..], [Output::Open(..)]));
    cache.on_changes_confirmed(TID);
    assert_eq!(outputs(&mut cache), [Output::Release(vec![FILE])]);
}

#[test]
fn every_held_file_that_is_not_kept_is_released() {
    let (gone, other) = (DirectoryId(9), FileId(2));
    for (updates, released) in [
        (vec![Update::Reset], FILE),
        (vec![Update::SetEntry(ROOT, b"a".to_vec(), Entry::File(held(other, b"", None)))], FILE),
        (vec![Update::SetEntry(gone, b"a".to_vec(), Entry::File(held(other, b"", None)))], other),
        (vec![Update::SetAttributes(gone, held(other, b"", Some(1)))], other),
        (
            vec![
                Update::AddDirectory {
                    id: gone,
                    inode: None,
                    parent: Some((ROOT, b"d".to_vec())),
                    listing: None,
                },
                Update::SetAttributes(gone, held(other, b"", Some(1))),
                Update::SetEntry(ROOT, b"d".to_vec(), Entry::Unknown),
            ],
            other,
        ),
    ] {
        let (mut cache, _) = cache_with_file();
        updates.into_iter().for_each(|update| cache.apply(update));
        assert_eq!(outputs(&mut cache), [Output::Release(vec![released])]);
    }
}

#[test]
fn a_path_can_begin_at_a_descriptor_of_a_directory_or_its_duplicate() {
    let (mut cache, now) = cache_with_file();
    let (id, inode) = (DirectoryId(1), Some(InodeId { mount_id: 1, device: 1, number: 2 }));
    let parent = Some((ROOT, b"d".to_vec()));
    cache.apply(Update::AddDirectory { id, inode, parent, listing: Some(Vec::new()) });
    cache.apply(Update::SetAttributes(id, held(FileId(2), b"entries", Some(99))));
    round_trip(&mut cache, now);
    assert_eq!(open_at(&mut cache, libc::AT_FDCWD, "a", libc::O_DIRECTORY, now), None);
    forward(&mut cache, libc::SYS_openat, [0; 3], -i64::from(libc::ENOTDIR), now);
    assert_eq!(open_at(&mut cache, libc::AT_FDCWD, "d", libc::O_DIRECTORY, now), Some(3));
    let mut list = || serve(&mut cache, libc::SYS_getdents64, [FD, 4096, 4096], now).unwrap().output.to_vec();
    assert_eq!([list(), list()], [&b"entries"[..], b""]);
    round_trip(&mut cache, now);
    forward(&mut cache, libc::SYS_dup, [FD, 0, 0], 5, now);
    assert!(
        outputs(&mut cache).iter().any(|output| matches!(output, Output::Open(_, open) if open.offset == 99))
    );
    assert_eq!(open_at(&mut cache, 5, "a", 0, now), Some(-i64::from(libc::ENOENT)));
    assert_eq!(open_at(&mut cache, 5, "../a", 0, now), Some(6));
    assert_eq!(open_at(&mut cache, 4, "a", 0, now), None);
}

#[test]
fn files_are_requested_when_they_are_used_again_or_their_directory_is_scanned() {
    let (mut cache, now) = warm_cache();
    ["a", "b", "c", "d", "e"]
        .into_iter()
        .for_each(|name| cache.apply(Update::SetEntry(ROOT, name.into(), Entry::File(None))));
    let wanted = ["a", "a", "b", "c", "d", "e"].map(|name| {
        assert_eq!(open_at(&mut cache, libc::AT_FDCWD, name, 0, now), None);
        if let Some(Output::Lookup(lookup)) = cache.next_output() { Some(lookup.wanted) } else { None }
    });
    let (file, siblings) = (Wanted::File(Detail::Content), Wanted::FileAndSiblings(Detail::Content));
    let first = Wanted::Remembered(Detail::Content);
    assert_eq!(wanted, [first, file, first, first, siblings, first].map(Some));
}
