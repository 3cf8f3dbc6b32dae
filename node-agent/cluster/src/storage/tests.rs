use super::*;
use crate::rows::{Conf, EntryKind, Snapshot};

fn entry(index: u64, term: u64) -> Entry {
    Entry { kind: EntryKind::Normal, term, index, data: vec![7; 100] }
}

fn first() -> Batch {
    let conf = Conf { voters: vec![1], ..Conf::default() };
    Batch {
        snapshot: Some(Snapshot { index: 1, term: 1, conf, state: vec![1, 2, 3] }),
        start: Some((1, 1)),
        hard: Some(Hard { term: 1, vote: 0, commit: 1 }),
        ..Batch::default()
    }
}

#[test]
fn the_disk_keeps_what_the_plain_model_keeps() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let (mut model, mut disk) = (Saved::nothing(), Storage::create(&path, &first()).unwrap());
    model.write(&first());
    let batches = [
        Batch { append: (2..=9).map(|index| entry(index, 1)).collect(), ..Batch::default() },
        Batch { append: (5..=6).map(|index| entry(index, 2)).collect(), ..Batch::default() },
        Batch { start: Some((3, 1)), hard: Some(Hard { term: 2, vote: 9, commit: 5 }), ..Batch::default() },
        Batch {
            clear: true,
            start: Some((20, 3)),
            snapshot: Some(Snapshot { index: 20, term: 3, conf: Conf::default(), state: vec![0; 2 << 20] }),
            append: vec![entry(21, 3)],
            hard: None,
        },
    ];
    for batch in batches {
        model.write(&batch);
        disk.write(&batch).unwrap();
        drop(disk);
        let (again, saved) = Storage::open(&path).unwrap();
        disk = again;
        assert_eq!(saved, model);
    }
}

/// After a failed write the page cache holds data that never reached the disk, so a new agent must not read from it.
#[test]
fn a_log_is_read_from_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let state = vec![7; 4 << 20];
    let snapshot = Snapshot { index: 1, term: 1, conf: Conf::default(), state };
    drop(Storage::create(&path, &Batch { snapshot: Some(snapshot), ..first() }).unwrap());
    let from_disk = |read: &dyn Fn()| {
        let count = || {
            let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            let line = text.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().to_owned();
            line.parse::<usize>().unwrap()
        };
        let before = count();
        read();
        count() - before
    };
    let has_disk = from_disk(&|| {
        forget_what_was_not_written(&path).unwrap();
        std::fs::read(&path).unwrap();
    }) > 0;
    let read = from_disk(&|| drop(Storage::open(&path).unwrap()));
    // An in-memory file system has no disk to read from.
    assert!(!has_disk || read >= 4 << 20, "only {read} bytes were read from disk");
}

#[test]
fn a_lost_log_is_no_empty_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    assert!(matches!(Storage::open(&path), Err(StorageError::Gone { .. })));
    drop(Storage::create(&path, &first()).unwrap());
    assert!(matches!(Storage::create(&path, &first()), Err(StorageError::Exists { .. })));
}

#[test]
fn a_damaged_log_is_refused_and_a_torn_end_is_cut() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut disk = Storage::create(&path, &first()).unwrap();
    for index in 2..50 {
        disk.write(&Batch { append: vec![entry(index, 1)], ..Batch::default() }).unwrap();
    }
    drop(disk);
    let whole = std::fs::read(&path).unwrap();
    std::fs::write(&path, &whole[..whole.len() / 3]).unwrap();
    assert!(matches!(Storage::open(&path), Err(StorageError::Unusable { .. })));
    std::fs::write(&path, vec![0xff; whole.len()]).unwrap();
    assert!(matches!(Storage::open(&path), Err(StorageError::Unusable { .. })));
}

/// With any single bit flipped, the log either reads back unchanged or is rejected. It never differs and never panics.
#[test]
fn fault_f35_a_flipped_bit() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut disk = Storage::create(&path, &first()).unwrap();
    for index in 2..200 {
        disk.write(&Batch { append: vec![entry(index, 1)], ..Batch::default() }).unwrap();
    }
    // Test both the file as left by a crash and as left by a clean shutdown.
    let crashed = std::fs::read(&path).unwrap();
    drop(disk);
    let closed = std::fs::read(&path).unwrap();
    let (_, saved) = Storage::open(&path).unwrap();
    let times = if std::env::var_os("HOMING_FULL").is_some() { 10_000 } else { 200 };
    let (mut random, mut refused) = (policy::balance::Random::new(35), 0);
    for turn in 0..times {
        let mut damaged = if turn % 2 == 0 { crashed.clone() } else { closed.clone() };
        let at = random.below(damaged.len());
        damaged[at] ^= 1 << random.below(8);
        std::fs::write(&path, &damaged).unwrap();
        match Storage::open(&path) {
            Ok((_, read)) => assert_eq!(read, saved, "byte {at}"),
            Err(StorageError::Unusable { .. }) => refused += 1,
            Err(error) => panic!("byte {at}: {error}"),
        }
    }
    println!("{refused} of {times} corrupted logs were rejected, the others read back unchanged");
}
