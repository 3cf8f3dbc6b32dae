//! Lists the other entries that have appeared or changed while a tree was suspended, if it may depend on them.
//!
//! The program that has released the tree's lock may have left its result in a new file, or renamed one. They are not saved, because
//! they may as well be the locks of programs that the shutdown has killed. The restore asks before it does without them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use machine::user_files::PathFd;

use super::files::{LISTED_ENTRIES_MAX, has_changed_since, own_names, roots_directories};
use super::update::present_items;
use crate::description::{Description, SavedPath, TemporaryEntry};
use crate::restore::JOURNAL_PREFIX;

/// Searches `directories`, root's directories in them, and those of the tree's entries. `present` is the state of these entries now.
pub(in crate::save) fn list<'a>(
    tree: &Description,
    present: &[TemporaryEntry],
    directories: impl IntoIterator<Item = &'a Path>,
) -> Vec<TemporaryEntry> {
    if files(&tree.temporary) == files(present) {
        return Vec::new();
    }
    let known: BTreeSet<&Path> = present.iter().map(|entry| entry.path.as_path()).collect();
    let parents = tree.temporary.iter().filter_map(|entry| entry.path.as_path().parent());
    let mut parents: BTreeSet<PathBuf> = parents.map(Path::to_owned).collect();
    for top in directories {
        parents.insert(top.to_owned());
        let opened = PathFd::locate(top);
        parents.extend(opened.iter().flat_map(roots_directories).map(|(name, _)| top.join(name)));
    }
    let mut later = Vec::new();
    for parent in &parents {
        let Ok(directory) = PathFd::locate(parent) else { continue };
        let names = own_names(&directory).into_iter().flatten().take(LISTED_ENTRIES_MAX);
        let names = names.filter(|name| !name.as_encoded_bytes().starts_with(JOURNAL_PREFIX.as_bytes()));
        let names = names.filter(|name| {
            !known.contains(parent.join(name).as_path())
                && has_changed_since(&directory, name, tree.origin.unix_ms)
        });
        // The last name stands for all further ones.
        let names = names.take(LATER_ENTRIES_MAX).enumerate();
        let paths = names
            .map(|(index, name)| parent.join(if index + 1 < LATER_ENTRIES_MAX { name } else { "*".into() }));
        later.extend(paths.map(|path| TemporaryEntry { is_later: true, ..TemporaryEntry::guessed(path) }));
    }
    later
}

/// Returns the modification time of each file that the tree may use.
fn files(entries: &[TemporaryEntry]) -> BTreeMap<SavedPath, (i64, i64)> {
    let used = entries.iter().filter(|entry| entry.may_be_used());
    used.flat_map(|entry| present_items(entry).iter().map(|item| (entry.path_of(&item.path), item.modified)))
        .collect()
}

/// Maximum number of entries that are listed for one directory.
const LATER_ENTRIES_MAX: usize = 1000;
