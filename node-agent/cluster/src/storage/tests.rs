use super::*;
use crate::raft_types::{EntryKind, Snapshot, StoredHardState, VoterConfig};

fn entry(index: u64, term: u64) -> Entry {
    Entry { kind: EntryKind::Normal, term, index, data: vec![7; 100] }
}

fn initial_batch() -> WriteBatch {
    let conf = VoterConfig { voters: vec![1], ..VoterConfig::default() };
    WriteBatch {
        snapshot: Some(Snapshot { index: 1, term: 1, conf, state: vec![1, 2, 3] }),
        compact_through: Some((1, 1)),
        hard_state: Some(StoredHardState { term: 1, vote: 0, commit: 1 }),
        ..WriteBatch::default()
    }
}

#[test]
fn storage_matches_the_in_memory_model() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let (mut model, mut disk) = (StoredLog::default(), LogStorage::create(&path, &initial_batch()).unwrap());
    model.apply_batch(&initial_batch());
    let batches = [
        WriteBatch { new_entries: (2..=9).map(|index| entry(index, 1)).collect(), ..WriteBatch::default() },
        WriteBatch { new_entries: (5..=6).map(|index| entry(index, 2)).collect(), ..WriteBatch::default() },
        WriteBatch {
            compact_through: Some((3, 1)),
            hard_state: Some(StoredHardState { term: 2, vote: 9, commit: 5 }),
            ..WriteBatch::default()
        },
        WriteBatch {
            clear_log: true,
            compact_through: Some((20, 3)),
            snapshot: Some(Snapshot {
                index: 20,
                term: 3,
                conf: VoterConfig::default(),
                state: vec![0; 2 << 20],
            }),
            new_entries: vec![entry(21, 3)],
            hard_state: None,
        },
    ];
    for batch in batches {
        model.apply_batch(&batch);
        disk.write(&batch).unwrap();
        drop(disk);
        let (reopened, saved) = LogStorage::open(&path).unwrap();
        disk = reopened;
        assert_eq!(saved, model);
    }
}

/// After a failed write the page cache holds data that never reached the disk, so a new agent must not read from it.
#[test]
fn open_bypasses_the_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let state = vec![7; 4 << 20];
    let snapshot = Snapshot { index: 1, term: 1, conf: VoterConfig::default(), state };
    drop(LogStorage::create(&path, &WriteBatch { snapshot: Some(snapshot), ..initial_batch() }).unwrap());
    let bytes_read_from_disk = |read: &dyn Fn()| {
        let count = || {
            let text = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            let line = text.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().to_owned();
            line.parse::<usize>().unwrap()
        };
        let before = count();
        read();
        count() - before
    };
    let has_disk = bytes_read_from_disk(&|| {
        drop_page_cache(&path).unwrap();
        std::fs::read(&path).unwrap();
    }) > 0;
    let read = bytes_read_from_disk(&|| drop(LogStorage::open(&path).unwrap()));
    // An in-memory file system has no disk to read from.
    assert!(!has_disk || read >= 4 << 20, "only {read} bytes were read from disk");
}

#[test]
fn missing_log_is_not_treated_as_empty() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    assert!(matches!(LogStorage::open(&path), Err(StorageError::Missing { .. })));
    drop(LogStorage::create(&path, &initial_batch()).unwrap());
    assert!(matches!(LogStorage::create(&path, &initial_batch()), Err(StorageError::Exists { .. })));
}

#[test]
fn truncated_or_overwritten_log_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut disk = LogStorage::create(&path, &initial_batch()).unwrap();
    for index in 2..50 {
        disk.write(&WriteBatch { new_entries: vec![entry(index, 1)], ..WriteBatch::default() }).unwrap();
    }
    drop(disk);
    let contents = std::fs::read(&path).unwrap();
    std::fs::write(&path, &contents[..contents.len() / 3]).unwrap();
    assert!(matches!(LogStorage::open(&path), Err(StorageError::Unusable { .. })));
    std::fs::write(&path, vec![0xff; contents.len()]).unwrap();
    assert!(matches!(LogStorage::open(&path), Err(StorageError::Unusable { .. })));
}

/// With any single bit flipped, the log either reads back unchanged or is rejected. It never differs and never panics.
#[test]
fn a_flipped_bit_is_detected_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut disk = LogStorage::create(&path, &initial_batch()).unwrap();
    for index in 2..200 {
        disk.write(&WriteBatch { new_entries: vec![entry(index, 1)], ..WriteBatch::default() }).unwrap();
    }
    // Test both the file as left by a crash and as left by a clean shutdown.
    let crashed = std::fs::read(&path).unwrap();
    drop(disk);
    let closed = std::fs::read(&path).unwrap();
    let (_, saved) = LogStorage::open(&path).unwrap();
    let iterations = test_tier::repetitions(200, 10_000);
    let (mut random, mut refused) = (policy::balance::Random::new(35), 0);
    for iteration in 0..iterations {
        let mut damaged = if iteration % 2 == 0 { crashed.clone() } else { closed.clone() };
        let offset = random.below(damaged.len());
        damaged[offset] ^= 1 << random.below(8);
        std::fs::write(&path, &damaged).unwrap();
        match LogStorage::open(&path) {
            Ok((_, read)) => assert_eq!(read, saved, "byte {offset}"),
            Err(StorageError::Unusable { .. }) => refused += 1,
            Err(error) => panic!("byte {offset}: {error}"),
        }
    }
    println!("{refused} of {iterations} corrupted logs were rejected, the others read back unchanged");
    assert!((1..iterations).contains(&refused));
}
