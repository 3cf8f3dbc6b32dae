//! Reads the temporary files of a suspended tree again before a reboot deletes them. Other programs may have changed them
//! meanwhile, and a lock that they have released or a file that they have consumed must not come back.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use itertools::Itertools;
use machine::runs::FileId;
use machine::user_files::PathFd;

use super::files::{Budget, LinkedFiles, Period, can_read_items, connect_twins, read_items};
use super::is_incomplete;
use crate::description::{Description, Guess, TemporaryEntry, TemporaryItem};
use crate::restore::{may_be_cleaned, undo_reboot};

/// Returns the tree's entries as a resumption would find them now, and whether one has had to keep its older files.
pub(in crate::save) fn read_again(tree: &Description) -> io::Result<(Vec<TemporaryEntry>, bool)> {
    // Only a restore can tell the files that a reboot has deleted from those that another program has.
    let existed = if tree.origin.is_this_boot() { None } else { Some(undo_reboot(tree)?.0) };
    let is_kept = |entry: &TemporaryEntry| existed.as_ref().is_some_and(|paths| !paths.contains(&entry.path));
    let mut update = Update {
        tree,
        budget: Budget::default(),
        deleted_budget: Budget::default(),
        linked: LinkedFiles::new(),
        has_older_files: false,
    };
    // An entry that has grown must not take the room of another.
    tree.temporary.iter().for_each(|entry| update.budget.take(present_items(entry)));
    let mut entries: Vec<TemporaryEntry> = tree
        .temporary
        .iter()
        .filter_map(|entry| if is_kept(entry) { Some(entry.clone()) } else { update.of(entry) })
        .collect();
    connect_twins(&mut entries, update.linked);
    Ok((entries, update.has_older_files))
}

/// A directory that has been created again lists its files in another order.
pub(in crate::save) fn are_same(one: &[TemporaryEntry], other: &[TemporaryEntry]) -> bool {
    fn parts(entry: &TemporaryEntry) -> (TemporaryEntry, Vec<&TemporaryItem>) {
        (with_items(entry, Vec::new()), entry.items.iter().sorted_by_key(|item| &item.path).collect())
    }
    one.iter().map(parts).eq(other.iter().map(parts))
}

struct Update<'a> {
    tree: &'a Description,
    budget: Budget,
    deleted_budget: Budget,
    linked: LinkedFiles,
    has_older_files: bool,
}

impl Update<'_> {
    /// Returns `None` if the entry is gone, and is to stay so.
    fn of(&mut self, saved: &TemporaryEntry) -> Option<TemporaryEntry> {
        let path = saved.path.as_path();
        let (parent, name) = path.parent().zip(path.file_name())?;
        if saved.items.is_empty() {
            let is_missed =
                saved.may_be_used() && may_be_cleaned(&self.tree.origin) || saved.is_needed(self.tree);
            // `*` stands for entries that were not inspected.
            return (name == "*" || path.symlink_metadata().is_ok() || is_missed).then(|| saved.clone());
        }
        let mut entry = match PathFd::locate(parent) {
            Ok(directory) => self.read(saved, (parent, &directory), name),
            Err(_) => with_items(saved, Vec::new()),
        };
        // What an earlier reboot has deleted cannot be seen any more.
        entry.lacks_listed_files |= saved.lacks_listed_files && !self.tree.origin.is_this_boot();
        if saved.may_be_used() {
            self.add_deleted(saved, &mut entry);
        } else if entry.items.is_empty() {
            // Only the name is kept, so that a later update finds the entry if it is created again.
            let top = saved.items[0].clone();
            entry.items.push(TemporaryItem { is_deleted: true, content: Vec::new(), twin: None, ..top });
        }
        Some(entry).filter(|entry| !entry.items.is_empty())
    }

    /// Adds the saved items that the entry has lost, because the resumption decides about them. Those that were deleted before an
    /// earlier reboot come last, and are the first to find no room.
    fn add_deleted(&mut self, saved: &TemporaryEntry, entry: &mut TemporaryEntry) {
        let mut is_directory: HashMap<&Path, bool> =
            entry.items.iter().map(|item| (item.path.as_path(), item.is_directory())).collect();
        let (mut deleted, mut is_full) = (Vec::new(), false);
        for item in &saved.items {
            let path = item.path.as_path();
            // No cleaner replaces a directory, and a link in its place must not be followed.
            let has_place = path.parent().and_then(Path::parent).is_none()
                || path.parent().is_some_and(|parent| is_directory.get(parent) == Some(&true));
            if is_directory.contains_key(path) || !has_place {
                continue;
            }
            let items = std::slice::from_ref(item);
            if !self.tree.uses(saved.path_of(&item.path).as_path()) {
                is_full |= !self.deleted_budget.has_room_for(items);
                if is_full {
                    continue;
                }
            }
            self.deleted_budget.take(items);
            is_directory.insert(path, item.is_directory());
            deleted.push(TemporaryItem { is_deleted: true, ..item.clone() });
        }
        entry.items.extend(deleted);
        entry.lacks_listed_files |= is_full;
    }

    /// Reads what the entry holds now, or only the files that were saved if that is too much.
    fn read(
        &mut self,
        saved: &TemporaryEntry,
        place @ (_, directory): (&Path, &PathFd),
        name: &OsStr,
    ) -> TemporaryEntry {
        let id = |file: &PathFd| FileId::of_link(file.proc_fd_path());
        let open = |item: &TemporaryItem| directory.open_beneath(item.path.as_path()).ok();
        let open_same = |item: &TemporaryItem| {
            open(item)
                .filter(|file| !file.metadata().is_dir() || item.partial_inode == Some(file.metadata().ino()))
        };
        let ids: HashSet<FileId> = saved.items.iter().filter_map(|item| id(&open_same(item)?)).collect();
        let is_known = |file: &PathFd| id(file).is_some_and(|id| ids.contains(&id));
        let is_saved = |file: &PathFd| !file.metadata().is_dir() && is_known(file);
        let origin = &self.tree.origin;
        let [life, suspension] =
            [origin.started_unix_ms, origin.unix_ms].map(|ms| Period::since(ms, directory));
        // Any other directory is taken whole, because the files in one that has been moved keep their times.
        let is_new = |file: &PathFd| suspension.has_changed(file.metadata()) && !is_known(file);
        let is_current = |file: &PathFd| !saved.is_partial || is_saved(file) || is_new(file);
        for (is_wanted, omits_new_files) in
            [(&is_current as &dyn Fn(&PathFd) -> bool, false), (&is_saved, true)]
        {
            let mut rest = self.budget;
            rest.give_back(present_items(saved));
            let would_be_empty = omits_new_files && !saved.may_be_used() && present_items(saved).is_empty();
            // Without the dry run, each of many entries could cost a read of the whole budget.
            if !would_be_empty
                && can_read_items(place, name, is_wanted, rest)
                && let Ok(items) = read_items(place, name, is_wanted, &mut rest, &mut self.linked)
            {
                self.budget = rest;
                let entry = TemporaryEntry {
                    is_partial: saved.is_partial || omits_new_files,
                    ..with_items(saved, items)
                };
                return TemporaryEntry {
                    lacks_listed_files: omits_new_files && saved.may_be_used()
                        || is_incomplete(&entry, directory, name, life),
                    ..entry
                };
            }
        }
        // No restore asks about such a guess, so its older files must not come back.
        if saved.guess == Some(Guess::Unlikely) {
            return with_items(saved, Vec::new());
        }
        // The restore asks before the tree gets these older files.
        self.has_older_files = true;
        let items = saved.items.iter().filter(|item| open(item).is_some());
        let items = items.map(|item| TemporaryItem { is_deleted: false, ..item.clone() }).collect();
        TemporaryEntry { lacks_listed_files: true, ..with_items(saved, items) }
    }
}

pub(super) fn present_items(entry: &TemporaryEntry) -> &[TemporaryItem] {
    &entry.items[..entry.items.partition_point(|item| !item.is_deleted)]
}

fn with_items(saved: &TemporaryEntry, items: Vec<TemporaryItem>) -> TemporaryEntry {
    TemporaryEntry { path: saved.path.clone(), items, ..*saved }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Instant;

    use super::*;
    use crate::description::{Omission, Origin};
    use crate::save::temporary::later;
    use crate::save::temporary::writers::Writers;

    /// Returns a tree of this boot with the entry `work`, whose first update reads all of it.
    fn suspended(root: &Path) -> Description {
        let (directory, mut budget) = (PathFd::locate(root).unwrap(), Budget::default());
        let items =
            read_items((root, &directory), "work".as_ref(), &|_| true, &mut budget, &mut LinkedFiles::new());
        let entry = TemporaryEntry {
            path: root.join("work").into(),
            items: items.unwrap(),
            is_named: true,
            guess: None,
            is_partial: false,
            lacks_listed_files: false,
            omission: Omission::default(),
        };
        let origin = Origin { boot_id: machine::procfs::boot_id(), ..Origin::default() };
        Description { origin, temporary: vec![entry], ..Description::default() }
    }

    fn soon() -> Instant {
        Instant::now() + std::time::Duration::from_secs(600)
    }

    fn deleted(entry: &TemporaryEntry) -> Vec<String> {
        entry.items.iter().filter(|item| item.is_deleted).map(|item| item.path.to_string()).collect()
    }

    #[test]
    fn a_replaced_directory_keeps_no_deleted_files() {
        let root = tempfile::tempdir().unwrap();
        let path = |name| root.path().join("work").join(name);
        for name in ["link", "file", "gone"] {
            fs::create_dir_all(path(name)).unwrap();
            fs::write(path(name).join("lock"), "").unwrap();
        }
        let tree = suspended(root.path());
        ["link", "file", "gone"].into_iter().for_each(|name| fs::remove_dir_all(path(name)).unwrap());
        std::os::unix::fs::symlink(root.path(), path("link")).unwrap();
        fs::write(path("file"), "").unwrap();
        assert_eq!(deleted(&read_again(&tree).unwrap().0[0]), ["work/gone", "work/gone/lock"]);
    }

    #[test]
    fn an_update_differs_after_each_change() {
        type Change = fn(&Path);
        let changes: [(Change, bool); 6] = [
            (|_| {}, true),
            (|file| fs::remove_file(file).unwrap(), false),
            (|file| fs::write(file.with_file_name("new"), "").unwrap(), false),
            (|file| fs::File::create(file).unwrap().set_len(40 << 20).unwrap(), false),
            (|file| fs::set_permissions(file, fs::Permissions::from_mode(0o400)).unwrap(), false),
            (rewrite_unseen, false),
        ];
        for guess in [None, Some(Guess::Unlikely)] {
            for (index, (change, is_same)) in changes.into_iter().enumerate() {
                let root = tempfile::tempdir().unwrap();
                fs::create_dir(root.path().join("work")).unwrap();
                fs::write(root.path().join("work/file"), "old").unwrap();
                let mut tree = suspended(root.path());
                tree.temporary[0].guess = guess;
                tree.temporary[0].is_named = guess.is_none();
                change(&root.path().join("work/file"));
                for is_same in [is_same, true] {
                    let found = read_again(&tree).unwrap().0;
                    assert_eq!(are_same(&found, &tree.temporary), is_same, "{guess:?} {index}");
                    tree.temporary = found;
                }
            }
        }
    }

    #[test]
    fn a_partial_entry_takes_the_directories_that_are_moved_in_it() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join("work").join(name);
        for name in ["in", "next", "kept"] {
            fs::create_dir_all(path(name)).unwrap();
            fs::write(path(name).join(name), "").unwrap();
        }
        let mut tree = suspended(root.path());
        let place = (root.path(), &PathFd::locate(root.path()).unwrap());
        let items =
            read_items(place, "work".as_ref(), &|_| false, &mut Budget::default(), &mut LinkedFiles::new());
        tree.temporary[0] =
            TemporaryEntry { is_partial: true, ..with_items(&tree.temporary[0], items.unwrap()) };
        // A period begins up to two seconds before its time.
        let written_ms = machine::clock::unix_ms();
        tree.origin.unix_ms = written_ms + 2000;
        while machine::clock::unix_ms() < (written_ms / 1000 + 1) * 1000 + 50 {
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        fs::rename(path("in"), path("old")).unwrap();
        fs::rename(path("next"), path("in")).unwrap();
        fs::write(path("in/done"), "").unwrap();
        fs::set_permissions(path("kept"), fs::Permissions::from_mode(0o700)).unwrap();
        let items = read_again(&tree).unwrap().0.remove(0).items;
        let mut files: Vec<_> =
            items.iter().filter(|it| !it.is_directory()).map(|it| it.path.to_string()).collect();
        files.sort();
        assert_eq!(files, ["work/in/done", "work/in/next", "work/old/in"]);
    }

    fn rewrite_unseen(path: &Path) {
        let time = fs::metadata(path).unwrap().modified().unwrap();
        fs::write(path, "new").unwrap();
        fs::File::open(path).unwrap().set_modified(time).unwrap();
    }

    #[test]
    fn an_unlikely_guess_that_was_gone_is_saved_when_it_is_back() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("work");
        fs::write(&path, "old").unwrap();
        let mut tree = suspended(root.path());
        (tree.temporary[0].guess, tree.temporary[0].is_named) = (Some(Guess::Unlikely), false);
        fs::remove_file(&path).unwrap();
        tree.temporary = read_again(&tree).unwrap().0;
        assert_eq!(deleted(&tree.temporary[0]), ["work"]);
        fs::write(&path, "new").unwrap();
        let item = read_again(&tree).unwrap().0.remove(0).items.remove(0);
        assert_eq!((item.is_deleted, item.content), (false, b"new".to_vec()));
    }

    #[test]
    fn later_entries_are_listed_once_another_program_has_changed_one_of_the_tree() {
        let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(root.path().join("work"), "result").unwrap();
        let (tree, paths) = (suspended(root.path()), [root.path().join("done"), other.path().join("new")]);
        let list = || later::list(&tree, &read_again(&tree).unwrap().0, &[root.path(), other.path()], soon());
        fs::write(&paths[1], "").unwrap();
        assert_eq!(list(), []);
        fs::rename(root.path().join("work"), &paths[0]).unwrap();
        let listed: HashSet<_> = list().into_iter().map(|entry| entry.path.as_path().to_owned()).collect();
        assert_eq!(listed, paths.into());
    }

    #[test]
    fn an_entry_that_is_too_large_to_be_saved_is_noticed_when_it_moves() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("work"), "").unwrap();
        let mut tree = suspended(root.path());
        tree.temporary[0].items.clear();
        tree.origin.unix_ms = machine::clock::unix_ms();
        let list = || later::list(&tree, &read_again(&tree).unwrap().0, &[root.path()], soon()).len();
        assert_eq!(list(), 0);
        fs::rename(root.path().join("work"), root.path().join("done")).unwrap();
        assert_eq!(list(), 1);
        let unsearched = later::list(&tree, &[], &[root.path()], Instant::now());
        assert_eq!(unsearched[0].path.as_path(), root.path().join("*"));
    }

    #[test]
    fn other_users_can_change_only_what_they_can_reach_and_write() {
        // The modes of the entry's parent, the entry and its file, and whether a member of their group and a stranger can change one.
        for (modes, expected) in [
            ([0o1777, 0o755, 0o644], [false, false]),
            ([0o1777, 0o700, 0o666], [false, false]),
            ([0o1777, 0o755, 0o664], [true, false]),
            ([0o1777, 0o770, 0o600], [true, false]),
            ([0o1777, 0o711, 0o666], [true, true]),
            ([0o1777, 0o777, 0o600], [true, true]),
            ([0o777, 0o700, 0o600], [true, true]),
            ([0o775, 0o700, 0o600], [true, false]),
            ([0o700, 0o777, 0o666], [false, false]),
        ] {
            let root = tempfile::tempdir().unwrap();
            let paths = ["", "work", "work/file"].map(|name| root.path().join(name));
            fs::create_dir(&paths[1]).unwrap();
            fs::write(&paths[2], "").unwrap();
            std::os::unix::fs::symlink("file", paths[1].join("link")).unwrap();
            for (path, mode) in paths.iter().zip(modes) {
                fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            }
            let (writers, group) =
                (Writers::of(&suspended(root.path()).temporary), paths[1].metadata().unwrap().gid());
            assert_eq!(
                [group, group + 1].map(|group| writers.include_member_of(&[group])),
                expected,
                "{modes:?}"
            );
        }
    }

    #[test]
    fn an_update_says_whether_it_keeps_older_files() {
        let root = tempfile::tempdir().unwrap();
        let file = fs::File::create(root.path().join("work")).unwrap();
        let tree = suspended(root.path());
        let has_older_files = |bytes| file.set_len(bytes).and_then(|()| read_again(&tree)).unwrap().1;
        assert_eq!([1, 40 << 20].map(has_older_files), [false, true]);
    }

    #[test]
    fn deleted_files_do_not_pile_up() {
        let root = tempfile::tempdir().unwrap();
        let path = |number: u8| root.path().join(format!("work/{number}"));
        fs::create_dir(root.path().join("work")).unwrap();
        fs::File::create(path(0)).unwrap().set_len(20 << 20).unwrap();
        let mut tree = suspended(root.path());
        for (number, lacks_files) in [(0, false), (1, true), (2, true)] {
            fs::rename(path(number), path(number + 1)).unwrap();
            tree.temporary = read_again(&tree).unwrap().0;
            let entry = &tree.temporary[0];
            assert_eq!((entry.items.len(), entry.lacks_listed_files), (3, lacks_files));
            assert_eq!(deleted(entry), [format!("work/{number}")]);
        }
    }
}
