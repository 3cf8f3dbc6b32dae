use std::path::PathBuf;

use super::*;

/// Returns the directory `work` with these files, each of which was modified at the second that is its content.
fn work(root: &Path, files: &[(&str, i64)]) -> [TemporaryEntry; 1] {
    let item = |path: PathBuf, mode, second: i64| {
        let content = second.to_string().into_bytes();
        TemporaryItem {
            path: path.into(),
            mode,
            group: None,
            modified: (second, 0),
            original: None,
            twin: None,
            is_deleted: false,
            partial_inode: None,
            attributes: Vec::new(),
            content,
        }
    };
    let files =
        files.iter().map(|(name, second)| item(Path::new("work").join(name), libc::S_IFREG | 0o600, *second));
    let items = [item("work".into(), libc::S_IFDIR | 0o700, 1)].into_iter().chain(files).collect();
    [TemporaryEntry {
        path: root.join("work").into(),
        items,
        is_named: true,
        guess: None,
        is_partial: false,
        lacks_listed_files: false,
        omission: Omission::default(),
    }]
}

impl Journal {
    /// Restores a checkpoint of format 1 from an earlier boot.
    fn restore(&mut self, entries: &[TemporaryEntry], origin: &Origin) -> Result<(), RestoreError> {
        self.restore_entries(&entries.iter().collect::<Vec<_>>(), origin, Some(origin.started_unix_ms))
    }

    /// Returns the names of the files that the resumption of a job reports.
    fn resume(&mut self, tree: &Description) -> Vec<String> {
        let lacking = self.restore_tree(tree, DeletedFiles::Needed).unwrap();
        lacking.iter().map(|(path, _)| path.as_path().file_name().unwrap().display().to_string()).collect()
    }
}

/// Returns a job that was suspended in this boot or another, with the files `kept` and `lock`.
fn suspended(root: &Path, is_this_boot: bool, hours_ago: u64) -> Description {
    let boot_id = if is_this_boot { machine::procfs::boot_id() } else { "other".into() };
    let unix_ms = machine::clock::unix_ms() - hours_ago * 3_600_000;
    let origin = Origin { boot_id, init_start_ticks: None, ..saved_at(unix_ms) };
    Description {
        origin,
        temporary: work(root, &[("kept", 2), ("lock", 2)]).into(),
        ..Description::default()
    }
}

fn saved_at(unix_ms: u64) -> Origin {
    Origin { started_unix_ms: 1000, unix_ms, init_start_ticks: Some(1), ..Origin::default() }
}

#[test]
fn an_entry_is_outdated_unless_it_has_survived_the_reboot() {
    let root = tempfile::tempdir().unwrap();
    let mut tree = suspended(root.path(), false, 1);
    assert_eq!(
        Journal::default().find_outdated(&tree),
        [(root.path().join("work").into(), Obstacle::Deleted)]
    );
    fs::create_dir(root.path().join("work")).unwrap();
    assert_eq!(
        Journal::default().find_outdated(&tree),
        [(root.path().join("work").into(), Obstacle::Outdated)]
    );
    tree.origin.unix_ms = machine::clock::unix_ms() + 1000;
    assert_eq!(Journal::default().find_outdated(&tree), []);
}

#[test]
fn a_later_entry_is_present_only_if_another_job_has_brought_all_of_it_back() {
    for is_partial in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (mut other, mut journal) = (suspended(root.path(), false, 1), Journal::default());
        other.temporary[0].is_partial = is_partial;
        journal.resume(&other);
        let later =
            TemporaryEntry { omission: Omission::Later, ..TemporaryEntry::guessed(root.path().join("work")) };
        let tree = Description { temporary: vec![later], ..suspended(root.path(), false, 2) };
        assert_eq!(journal.resume(&tree), ["work"][..usize::from(is_partial)]);
    }
}

#[test]
fn a_directory_is_filled_only_if_it_has_been_created_again() {
    let later = machine::clock::unix_ms() + 1_000_000;
    for (unix_ms, expected) in [(3000, &["file 2"][..]), (later, &[])] {
        // Not every file system has birth times.
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        fs::create_dir(root.path().join("work")).unwrap();
        Journal::default().restore(&work(root.path(), &[("file", 2)]), &saved_at(unix_ms)).unwrap();
        assert_eq!(listing(root.path()), expected);
    }
}

#[test]
fn a_read_only_file_gets_its_extended_attributes() {
    // Before Linux 6.6, tmpfs has none.
    let root = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut entries = work(root.path(), &[("file", 2)]);
    entries[0].items[1].mode = libc::S_IFREG | 0o400;
    entries[0].items[1].attributes = vec![(PathBuf::from("user.step").into(), b"9".to_vec())];
    Journal::default().restore(&entries, &saved_at(3000)).unwrap();
    let mut value = [0];
    rustix::fs::getxattr(root.path().join("work/file"), "user.step", &mut value).unwrap();
    assert_eq!(&value, b"9");
}

#[test]
fn a_checkpoint_of_another_boot_deletes_nothing() {
    assert_deletes_nothing(&Origin { boot_id: "other".into(), ..saved_at(6000) });
}

#[test]
fn a_checkpoint_of_another_boot_of_a_container_deletes_nothing() {
    assert_deletes_nothing(&Origin { init_start_ticks: Some(2), ..saved_at(6000) });
}

fn assert_deletes_nothing(other: &Origin) {
    for order in [[0, 1], [1, 0]] {
        let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
        let checkpoints = [(&work(root.path(), &[("file", 2)])[..], &saved_at(3000)), (&[], other)];
        for (entries, origin) in order.map(|index| &checkpoints[index]) {
            journal.restore(entries, origin).unwrap();
        }
        assert_eq!(listing(root.path()), ["file 2"], "{order:?}");
    }
}

fn listing(root: &Path) -> Vec<String> {
    let describe = |file: fs::DirEntry| {
        format!("{} {}", file.file_name().display(), fs::read_to_string(file.path()).unwrap())
    };
    let files: BTreeSet<String> = fs::read_dir(root.join("work")).unwrap().flatten().map(describe).collect();
    files.into_iter().collect()
}

#[test]
fn the_newer_checkpoint_decides_in_either_order() {
    for order in [[0, 1], [1, 0]] {
        let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
        let checkpoints = [
            (work(root.path(), &[("changed", 2), ("deleted", 2), ("same", 2)]), 3000),
            (work(root.path(), &[("changed", 5), ("new", 5), ("same", 2)]), 6000),
        ];
        for (entries, unix_ms) in order.map(|index| &checkpoints[index]) {
            journal.restore(entries, &saved_at(*unix_ms)).unwrap();
        }
        assert_eq!(listing(root.path()), ["changed 5", "new 5", "same 2"], "{order:?}");
    }
}

#[test]
fn what_a_restored_program_has_done_since_is_kept() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    journal.restore(&work(root.path(), &[("changed", 2), ("deleted", 2)]), &saved_at(3000)).unwrap();
    fs::write(root.path().join("work/changed"), "since").unwrap();
    fs::remove_file(root.path().join("work/deleted")).unwrap();
    journal.restore(&work(root.path(), &[("changed", 2), ("deleted", 2)]), &saved_at(6000)).unwrap();
    assert_eq!(listing(root.path()), ["changed since"]);
}

/// Returns checkpoints of the same directory, between which one file has changed.
fn older_and_newer(root: &Path) -> [([TemporaryEntry; 1], Origin); 2] {
    [(2, 3000), (5, 6000)].map(|(second, unix_ms)| (work(root, &[("file", second)]), saved_at(unix_ms)))
}

#[test]
fn the_newer_checkpoint_decides_without_a_reboot() {
    for order in [[0, 1], [1, 0]] {
        let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
        let checkpoints = older_and_newer(root.path());
        for (entries, origin) in order.map(|index| &checkpoints[index]) {
            journal.restore_in_same_boot(entries, origin, |entry| !entry.path.as_path().exists()).unwrap();
        }
        assert_eq!(listing(root.path()), ["file 5"], "{order:?}");
    }
}

#[test]
fn an_entry_that_is_deleted_a_second_time_is_restored_again() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let [older, newer] = older_and_newer(root.path());
    journal.restore_in_same_boot(&newer.0, &newer.1, |_| true).unwrap();
    fs::remove_dir_all(root.path().join("work")).unwrap();
    journal.restore_in_same_boot(&older.0, &older.1, |_| true).unwrap();
    assert_eq!(listing(root.path()), ["file 2"]);
}

#[test]
fn a_failed_restore_leaves_no_partial_entry() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let entries = work(root.path(), &[("file", 2), (&"long".repeat(100), 2)]);
    journal.restore(&entries, &saved_at(3000)).unwrap_err();
    assert!(!root.path().join("work").exists() && journal.created.is_empty());
}

#[test]
fn a_failed_restore_does_not_hide_the_files_of_an_older_checkpoint() {
    for is_too_large in [false, true] {
        let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
        let mut newer = work(root.path(), &[(&"long".repeat(100), 5)]);
        newer[0].items.retain(|_| !is_too_large);
        journal.restore(&newer, &saved_at(6000)).unwrap_err();
        journal.restore(&work(root.path(), &[("file", 2)]), &saved_at(3000)).unwrap();
        assert_eq!(listing(root.path()), ["file 2"], "{is_too_large}");
    }
}

#[test]
fn a_checkpoint_whose_directory_has_survived_deletes_nothing_in_it() {
    for is_same_boot in [false, true] {
        let (root, mut journal) = (tempfile::tempdir_in("/dev/shm").unwrap(), Journal::default());
        fs::create_dir(root.path().join("work")).unwrap();
        journal.restore(&work(root.path(), &[("file", 2)]), &saved_at(3000)).unwrap();
        // The newer checkpoint lies between the directory's birth and that restore.
        let (entries, origin) = (work(root.path(), &[]), saved_at(machine::clock::unix_ms() + 1000));
        journal.recreated_unix_ms.insert(entries[0].path.clone(), origin.unix_ms + 1);
        match is_same_boot {
            true => _ = journal.restore_in_same_boot(&entries, &origin, |_| true).unwrap(),
            false => journal.restore(&entries, &origin).unwrap(),
        }
        assert_eq!(listing(root.path()), ["file 2"], "{is_same_boot}");
    }
}

#[test]
fn an_entry_that_was_too_large_can_be_put_back_after_an_older_restore() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let [older, (mut large, origin)] = older_and_newer(root.path());
    large[0].items.clear();
    journal.restore(&older.0, &older.1).unwrap();
    journal.restore_in_same_boot(&large, &origin, |_| false).unwrap();
    journal.restore(&large, &origin).unwrap_err();
    assert_eq!(listing(root.path()), ["file 2"]);
    fs::rename(root.path().join("work"), root.path().join("older")).unwrap();
    fs::create_dir(root.path().join("work")).unwrap();
    journal.restore(&large, &origin).unwrap();
}

#[test]
fn a_deleted_file_stays_so_and_is_reported_after_a_day() {
    for (is_this_boot, hours_ago) in [(true, 1), (true, 25), (false, 1), (false, 25)] {
        let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
        let tree = suspended(root.path(), is_this_boot, hours_ago);
        let creator = if is_this_boot { &mut Journal::default() } else { &mut journal };
        creator.restore_after_reboot(&tree, DeletedFiles::Needed, &mut Vec::new()).unwrap();
        assert_eq!(journal.resume(&tree), [""; 0]);
        let reported = |name| if hours_ago > 24 { vec![name] } else { Vec::new() };
        fs::remove_file(root.path().join("work/lock")).unwrap();
        assert_eq!(journal.resume(&tree), reported("lock"), "{is_this_boot}");
        assert_eq!(listing(root.path()), ["kept 2"]);
        fs::remove_dir_all(root.path().join("work")).unwrap();
        assert_eq!(journal.resume(&tree), reported("work"), "{is_this_boot}");
        assert!(!root.path().join("work").exists());
    }
}

#[test]
fn a_file_that_was_deleted_before_a_reboot_is_reported_with_a_copy() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let mut tree = suspended(root.path(), false, 25);
    tree.temporary[0].items[2].is_deleted = true;
    let lacking = journal.restore_tree(&tree, DeletedFiles::Needed).unwrap();
    assert_eq!(lacking, [(root.path().join("work/lock").into(), Obstacle::Deleted)]);
    assert_eq!(listing(root.path()), ["kept 2"]);
    let copies = copy_deleted(&tree, &lacking).unwrap();
    let copy = copies.join(root.path().strip_prefix("/").unwrap());
    let (copied, modified_s) = (listing(&copy), fs::metadata(copy.join("work/lock")).unwrap().mtime());
    fs::remove_dir_all(copies).unwrap();
    assert_eq!(copied, ["lock 2"]);
    assert!(modified_s > 2);
}

#[test]
fn a_job_is_asked_before_it_continues_in_a_directory_that_another_has_created_again() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let (older, newer) = (suspended(root.path(), true, 2), suspended(root.path(), true, 1));
    journal.restore_tree(&older, DeletedFiles::Named).unwrap();
    let lacking = journal.restore_tree(&newer, DeletedFiles::Needed).unwrap();
    assert_eq!(lacking, [(root.path().join("work").into(), Obstacle::Recreated)]);
}

#[test]
fn a_job_is_asked_about_a_lock_that_has_come_back_for_another() {
    let (root, mut journal) = (tempfile::tempdir().unwrap(), Journal::default());
    let tree = suspended(root.path(), false, 1);
    assert_eq!(journal.resume(&tree), [""; 0]);
    let cases = [("work/kept", 0, 0), ("other", 0, 0), ("work", 2 * 3_600_000, 0), ("work", 0, 1)];
    for (name, age_ms, reports) in cases {
        journal.needed_unix_ms.insert(root.path().join(name).into(), machine::clock::unix_ms() - age_ms);
        assert_eq!(journal.resume(&tree), vec![name; reports]);
    }
}

#[test]
fn a_deletion_deep_in_a_directory_is_noticed() {
    let root = tempfile::tempdir().unwrap();
    let inner = root.path().join("work/inner");
    fs::create_dir_all(inner.join("input")).unwrap();
    let changed_ms =
        |path: &Path| fs::metadata(path).map(|found| found.ctime() * 1000 + found.ctime_nsec() / 1_000_000);
    let since_ms = changed_ms(&inner).unwrap();
    let has_changed = || deleted::has_changed_directory(&root.path().join("work"), since_ms.cast_unsigned());
    assert!(!has_changed());
    fs::remove_dir(inner.join("input")).unwrap();
    // The change time has the resolution of a clock tick.
    while changed_ms(&inner).unwrap() == since_ms {
        fs::File::open(&inner).unwrap().set_modified(UNIX_EPOCH).unwrap();
    }
    assert!(has_changed());
}

#[test]
fn a_hard_link_has_its_content_without_its_original() {
    let root = tempfile::tempdir().unwrap();
    let mut tree = suspended(root.path(), false, 1);
    let [_, original, link] = &mut tree.temporary[0].items[..] else { panic!() };
    (original.is_deleted, link.original, link.content) = (true, Some(original.path.clone()), Vec::new());
    Journal::default().resume(&tree);
    assert_eq!(listing(root.path()), ["lock 2"]);
}

#[test]
fn an_entry_that_cannot_be_restored_keeps_no_other_name_free() {
    let root = tempfile::tempdir().unwrap();
    let mut tree = suspended(root.path(), false, 1);
    let [in_missing_directory] = work(&root.path().join("missing"), &[]);
    tree.temporary.insert(0, in_missing_directory);
    Journal::default().restore_tree(&tree, DeletedFiles::Named).unwrap_err();
    assert!(!root.path().join("work").exists());
    Journal::default().restore_tree(&tree, DeletedFiles::Needed).unwrap_err();
    assert_eq!(listing(root.path()), ["kept 2", "lock 2"]);
}

#[test]
fn cleaners_find_the_files_of_a_complete_entry_recently_used() {
    for is_partial in [false, true] {
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let (mut tree, path) = (suspended(root.path(), false, 25), root.path().join("work/kept"));
        tree.temporary[0].is_partial = is_partial;
        Journal::default().resume(&tree);
        let file = || fs::metadata(&path).unwrap();
        assert!(file().atime() > file().mtime());
        fs::File::open(&path).unwrap().set_times(fs::FileTimes::new().set_accessed(UNIX_EPOCH)).unwrap();
        let changed = file().ctime_nsec();
        keep_from_cleaners(&tree);
        assert_eq!((file().atime() == 0, file().ctime_nsec()), (is_partial, changed));
    }
}

#[test]
fn an_interrupted_restore_leaves_the_modes_of_what_it_has_created() {
    let root = tempfile::tempdir().unwrap();
    let [mut entry] = work(root.path(), &[("program", 2)]);
    entry.items.iter_mut().for_each(|item| (item.mode, item.group) = (item.mode | 0o755, None));
    entry.create_missing(&entry.items.iter().collect::<Vec<_>>(), &mut Vec::new()).unwrap();
    let modes =
        ["work", "work/program"].map(|path| fs::metadata(root.path().join(path)).unwrap().mode() & 0o777);
    assert_eq!(modes, [0o755; 2]);
}
