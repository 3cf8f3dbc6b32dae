//! Tests of the page store's entries, parts and limits.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use migration::travel::pages::PAGE_BYTES;
use tempfile::TempDir;
use transport::NodeId;

use super::*;

fn store(limit_pages: u64) -> (TempDir, PageStore) {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let store = PageStore::with_limits(PageStore::open(dir.path()).unwrap().root, limit_pages, u64::MAX);
    (dir, store)
}

fn family(store: &PageStore, home: u8, uid: u32) -> FamilyStore {
    FamilyStore::new(store.clone(), NodeId([home; 32]), uid)
}

/// Returns the key of a file that ends in its tenth page.
fn key(inode: u64) -> ContentKey {
    let version = FileVersion { boot: 1, device: 2, inode, born_ns: 3, changed_ns: 4, bytes: 9 * PAGE + 1 };
    ContentKey { version, is_public: false, is_mapped_data: false }
}

fn pages(fills: &[u8]) -> Vec<u8> {
    fills.iter().flat_map(|fill| [*fill; PAGE_BYTES]).collect()
}

fn read(family: &FamilyStore, key: &ContentKey, offset: u64, window: Range<u64>) -> Option<(u64, Vec<u8>)> {
    family.read(key, offset, window, &mut pages(&[0xff; 2])).map(|(start, data)| (start, data.to_vec()))
}

fn has(family: &FamilyStore, key: &ContentKey) -> bool {
    read(family, key, 0, 0..PAGE).is_some()
}

fn entry_path(store: &PageStore, uid: u32, key: &ContentKey) -> PathBuf {
    store.root.join(NodeId([1; 32]).to_hex()).join(uid.to_string()).join(key.entry_name())
}

/// Adds files until the user's share is full, and returns how many fitted.
fn fill(family: &FamilyStore) -> u64 {
    (0..1000).find(|inode| family.write(&key(*inode), 0, &pages(&[1; 10])).is_err()).unwrap()
}

#[test]
fn a_read_returns_the_stored_run_around_a_page() {
    let (_dir, store) = store(1000);
    let (family, key, all) = (family(&store, 1, 7), key(1), 0..64 * PAGE);
    family.write(&key, 2 * PAGE, &pages(&[2, 3])).unwrap();
    family.write(&key, 4 * PAGE, &pages(&[4])).unwrap();
    family.write(&key, 9 * PAGE, &pages(&[9, 10])).unwrap();
    assert_eq!(read(&family, &key, 3 * PAGE, all.clone()), Some((2 * PAGE, pages(&[2, 3, 4]))));
    assert_eq!(read(&family, &key, 3 * PAGE, 3 * PAGE..4 * PAGE), Some((3 * PAGE, pages(&[3]))));
    assert_eq!(read(&family, &key, 9 * PAGE, all.clone()), Some((9 * PAGE, pages(&[9]))));
    for missing in [1, 5, 10, 63] {
        assert_eq!(read(&family, &key, missing * PAGE, all.clone()), None);
    }
}

#[test]
fn a_part_is_read_only_if_all_of_it_is_stored() {
    let (_dir, store) = store(1000);
    let (family, key) = (family(&store, 1, 7), key(1));
    family.write(&key, 2 * PAGE, &pages(&[2, 3])).unwrap();
    family.write(&key, 8 * PAGE, &pages(&[8, 9])).unwrap();
    assert_eq!(family.read_all(&key, 2 * PAGE..4 * PAGE), Some(pages(&[2, 3])));
    assert_eq!(family.read_all(&key, 8 * PAGE..9 * PAGE + 1), Some([pages(&[8]), vec![9]].concat()));
    for part in [PAGE..3 * PAGE, 2 * PAGE..4 * PAGE + 1, 2 * PAGE + 1..3 * PAGE, 9 * PAGE..11 * PAGE] {
        assert_eq!(family.read_all(&key, part), None);
    }
}

#[test]
fn a_removed_entry_is_closed_when_it_is_due() {
    let (_dir, store) = store(1000);
    let (family, key, start) = (family(&store, 1, 7), key(1), Instant::now());
    family.write(&key, 0, &pages(&[1])).unwrap();
    assert!(has(&family, &key));
    fs::remove_file(entry_path(&store, 7, &key)).unwrap();
    let due = family.close_due_entries(start).unwrap();
    assert!(has(&family, &key));
    assert_eq!((family.close_due_entries(due), has(&family, &key)), (None, false));
}

#[test]
fn the_pages_of_a_killed_writer_are_not_read() {
    use std::os::unix::fs::FileExt;

    let (_dir, store) = store(1000);
    let (family, key) = (family(&store, 1, 7), key(1));
    family.write(&key, 0, &pages(&[1])).unwrap();
    let entry = File::options().write(true).open(entry_path(&store, 7, &key)).unwrap();
    entry.write_all_at(&[2; PAGE_BYTES + 100], 2 * PAGE).unwrap();
    assert_eq!(read(&family, &key, 0, 0..8 * PAGE), Some((0, pages(&[1]))));
    assert_eq!(read(&family, &key, PAGE, 0..8 * PAGE), None);
}

#[test]
fn an_open_entry_that_was_removed_does_not_hide_its_successor() {
    let (_dir, store) = store(1000);
    let (family, key) = (family(&store, 1, 7), key(1));
    family.write(&key, 0, &pages(&[1])).unwrap();
    assert!(has(&family, &key));
    fs::remove_file(entry_path(&store, 7, &key)).unwrap();
    family.write(&key, PAGE, &pages(&[2])).unwrap();
    assert_eq!(read(&family, &key, PAGE, 0..8 * PAGE), Some((PAGE, pages(&[2]))));
}

#[test]
fn users_share_only_public_files_and_homes_share_nothing() {
    let (_dir, store) = store(1000);
    let (owner, colleague, stranger) = (family(&store, 1, 7), family(&store, 1, 8), family(&store, 2, 7));
    let (private, public) = (key(1), ContentKey { is_public: true, ..key(2) });
    for key in [private, public] {
        owner.write(&key, 0, &pages(&[1])).unwrap();
        assert!(has(&owner, &key) && !has(&stranger, &key));
        assert_eq!(has(&colleague, &key), key.is_public);
    }
    let changed = ContentKey { version: FileVersion { changed_ns: 5, ..private.version }, ..private };
    assert!(!has(&owner, &changed));
}

#[test]
fn without_sweeps_each_user_leaves_a_third() {
    let (_dir, store) = store(540);
    // The home may hold 360 pages, and each file counts as twelve pages.
    assert_eq!([7, 8, 9].map(|uid| fill(&family(&store, 1, uid))), [20, 6, 2]);
}

#[test]
fn a_home_with_many_users_leaves_room_for_other_homes() {
    let (_dir, store) = store(540);
    assert_eq!((0..20).map(|uid| fill(&family(&store, 1, uid))).sum::<u64>(), 29);
    let other = family(&store, 2, 7);
    assert_eq!(fill(&other), 7);
    store.sweep(SystemTime::now()).unwrap();
    assert!((0..7).all(|inode| has(&other, &key(inode))));
    assert!(fill(&other) > 7);
}

#[test]
fn small_files_cannot_take_all_inodes() {
    let (_dir, unlimited) = store(0);
    let store = PageStore::with_limits(unlimited.root, 90_000, 90);
    assert_eq!([7, 8].map(|uid| fill(&family(&store, 1, uid))), [40, 13]);
    store.sweep(SystemTime::now()).unwrap();
    let entries = (0..40).flat_map(|inode| [7, 8].map(|uid| entry_path(&store, uid, &key(inode))));
    let left = entries.filter(|path| path.exists()).count() as u64;
    assert!((30..53).contains(&left), "{left}");
    assert_eq!(fs::metadata(store.root.join(USAGE_FILE)).unwrap().len(), left * 1000);
}

#[test]
fn one_user_cannot_fill_the_public_part() {
    let (_dir, store) = store(540);
    let fill_public = |uid: u32, first: u64| {
        let (family, data) = (family(&store, 1, uid), pages(&[1; 10]));
        let public = |index: u64| ContentKey { is_public: true, ..key(first + index) };
        (0..100).find(|index| family.write(&public(*index), 0, &data).is_err()).unwrap()
    };
    assert_eq!([fill_public(7, 0), fill_public(8, 100), fill_public(7, 200)], [13, 4, 0]);
    store.sweep(SystemTime::now()).unwrap();
    assert!(fill_public(7, 200) > 0);
}

#[test]
fn pages_that_are_written_again_are_counted_once() {
    let (_dir, store) = store(540);
    let family = family(&store, 1, 7);
    (0..30).for_each(|_| family.write(&key(0), 0, &pages(&[1; 10])).unwrap());
    assert_eq!(fill(&family), 20);
}

#[test]
fn a_sweep_removes_the_oldest_entries_of_the_largest_part() {
    let (_dir, store) = store(540);
    let (modest, greedy, now) = (family(&store, 1, 7), family(&store, 1, 8), SystemTime::now());
    let set_age = |uid, inode, seconds| {
        let entry = File::open(entry_path(&store, uid, &key(inode))).unwrap();
        entry.set_modified(now - Duration::from_secs(seconds)).unwrap();
    };
    modest.write(&key(0), 0, &pages(&[1])).unwrap();
    let count = fill(&greedy);
    set_age(7, 0, 3000);
    (0..count).for_each(|inode| set_age(8, inode, 1000 - inode));
    assert!(has(&greedy, &key(0)));

    store.sweep(now).unwrap();
    assert!(has(&modest, &key(0)) && has(&greedy, &key(0)) && has(&greedy, &key(count - 1)));
    assert!(!has(&greedy, &key(1)));
    greedy.write(&key(count), 0, &pages(&[1; 10])).unwrap();

    store.sweep(SystemTime::now() + Duration::from_secs(3601)).unwrap();
    let left: Vec<_> = fs::read_dir(&store.root).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!(left, [USAGE_FILE]);
    assert_eq!(fill(&greedy), 20);
}

#[test]
fn malformed_ranges_from_home_are_invalid() {
    let is_valid = |start, end, offset| MappedContent { range: start..end, key: key(1), offset }.is_valid();
    assert!(is_valid(PAGE, 3 * PAGE, PAGE));
    assert!(!is_valid(PAGE, PAGE, 0) && !is_valid(2 * PAGE, PAGE, 0) && !is_valid(0, PAGE, 1));
    assert!(!is_valid(0, 2 * PAGE, u64::MAX - PAGE + 1));
}

#[test]
fn one_mapped_data_file_takes_at_most_a_quarter() {
    let (_dir, store) = store(400);
    let version = FileVersion { bytes: 1000 * PAGE, ..key(1).version };
    let (family, data) = (family(&store, 1, 7), ContentKey { version, is_mapped_data: true, ..key(1) });
    let refused = (0..100).find(|index| family.write(&data, index * 10 * PAGE, &pages(&[1; 10])).is_err());
    assert_eq!(refused, Some(10));
    store.sweep(SystemTime::now()).unwrap();
    assert!(has(&family, &data) && fill(&family) > 0);
}
