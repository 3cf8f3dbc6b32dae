//! Lists the entries on which a tree may depend without a record of that, such as those that have changed while it was suspended.
//!
//! The program that has released the tree's lock may have left its result in a new file, or renamed one. They are not saved, because
//! they may as well be the locks of programs that the shutdown has killed. The restore asks before it does without them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use machine::user_files::PathFd;
use rustix::fs::{Access, FileType};

use super::files::{self, LISTED_ENTRIES_MAX, entry_names, has_changed_since};
use super::foreign::is_allowed;
use super::update::present_items;
use crate::description::{Description, Omission, SavedPath, TemporaryEntry};
use crate::mounts::ReachableMounts;
use crate::ownership::is_own;

/// Searches `directories` and all of other users' below them. `present` is the state of the tree's entries now.
/// Other users can make the search long, so it ends at `deadline`.
pub(in crate::save) fn list(
    tree: &Description,
    present: &[TemporaryEntry],
    directories: &[&Path],
    deadline: Instant,
) -> Vec<TemporaryEntry> {
    if files(&tree.temporary) == files(present) {
        return Vec::new();
    }
    let known = present.iter().map(|entry| entry.path.as_path()).collect();
    let mut search = Search { since_unix_ms: tree.origin.unix_ms, deadline, known, found: BTreeSet::new() };
    directories.iter().for_each(|top| search.add_all_below(top));
    let mounts = ReachableMounts::below(directories).remote.into_iter();
    let new = mounts.filter(|mount| !tree.foreign_temporary.contains_key(&mount.clone().into()));
    // An entry below the mount would make the next steps look at it.
    search.found.extend(new.map(|mount| mount.with_file_name("*")));
    search.into_entries(Omission::Later)
}

/// Returns the user's entries on those of these mounts that are other users', where no use is recorded.
pub(super) fn on_mounts(mounts: &[PathBuf]) -> Vec<TemporaryEntry> {
    let deadline = Instant::now() + MOUNT_SEARCH_TIME_MAX;
    let mut search = Search { since_unix_ms: 0, deadline, known: BTreeSet::new(), found: BTreeSet::new() };
    let foreign =
        mounts.iter().filter(|path| path.metadata().is_ok_and(|found| found.is_dir() && !is_own(&found)));
    foreign.for_each(|path| search.add_all_below(path));
    search.into_entries(Omission::Unrecorded)
}

struct Search<'a> {
    since_unix_ms: u64,
    deadline: Instant,
    known: BTreeSet<&'a Path>,
    /// The name `*` stands for the entries of a directory that are not listed.
    found: BTreeSet<PathBuf>,
}

impl Search<'_> {
    fn into_entries(self, omission: Omission) -> Vec<TemporaryEntry> {
        self.found
            .into_iter()
            .map(|path| TemporaryEntry { omission, ..TemporaryEntry::guessed(path) })
            .collect()
    }

    /// Adds the user's entries in a temporary directory, and in each directory below it that is not the user's.
    fn add_all_below(&mut self, top: &Path) {
        let Ok(opened) = PathFd::locate(top) else { return };
        let (mut remaining, mut room) =
            (vec![(PathBuf::from("."), opened.metadata().ino())], SEARCHED_FILES_MAX);
        while let Some((relative, inode)) = remaining.pop() {
            let path: PathBuf = top.join(&relative).components().collect();
            if path.as_os_str().len() > PATH_BYTES_MAX
                || self.found.len() > LATER_ENTRIES_MAX
                || Instant::now() >= self.deadline
            {
                return self.add_rest(top);
            }
            let directory = match opened.open_beneath(&relative) {
                Ok(directory) if directory.metadata().ino() == inode => directory,
                Err(error) if error.kind() == ErrorKind::PermissionDenied => continue,
                // It may have been renamed.
                _ => {
                    self.add_rest(&path);
                    continue;
                }
            };
            let Ok(listing) = files::list(&directory) else {
                // The user may know names in it.
                if is_allowed(&directory, Access::EXEC_OK) {
                    self.add_rest(&path);
                }
                continue;
            };
            for (name, file) in listing {
                let Some(rest) = room.checked_sub(1) else { return self.add_rest(top) };
                room = rest;
                let is_directory = FileType::from_raw_mode(file.stx_mode.into()).is_dir();
                remaining.extend(is_directory.then(|| (relative.join(name), file.stx_ino)));
            }
            if path == top || !is_own(directory.metadata()) {
                self.add_entries(&path, &directory);
            }
            // A listing can miss a name that is renamed meanwhile.
            let changed = |file: &Metadata| (file.ctime(), file.ctime_nsec());
            if directory
                .proc_fd_path()
                .metadata()
                .ok()
                .is_none_or(|now| changed(&now) != changed(directory.metadata()))
            {
                self.add_rest(&path);
            }
        }
    }

    fn add_entries(&mut self, path: &Path, directory: &PathFd) {
        let names = entry_names(directory).take(LISTED_ENTRIES_MAX).filter(|name| {
            !self.known.contains(path.join(name).as_path())
                && has_changed_since(directory, name, self.since_unix_ms)
        });
        for (index, name) in names.take(LATER_ENTRIES_MAX).enumerate() {
            self.found.insert(path.join(if index + 1 < LATER_ENTRIES_MAX { name } else { "*".into() }));
        }
    }

    fn add_rest(&mut self, directory: &Path) {
        self.found.insert(directory.join("*"));
    }
}

/// Returns the modification time of each file that the tree may use, and the paths of such entries that are not saved.
fn files(entries: &[TemporaryEntry]) -> BTreeMap<SavedPath, Option<(i64, i64)>> {
    let mut files = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.may_be_used()) {
        files.extend(entry.items.is_empty().then(|| (entry.path.clone(), None)));
        files
            .extend(present_items(entry).iter().map(|item| (entry.path_of(&item.path), Some(item.modified))));
    }
    files
}

/// Maximum number of entries that are listed for one directory.
const LATER_ENTRIES_MAX: usize = 1000;

/// Maximum number of files, of any user, that are inspected below one temporary directory.
const SEARCHED_FILES_MAX: usize = 200_000;

/// Bounds the memory for the paths of those.
const PATH_BYTES_MAX: usize = 1024;

/// The tree is frozen meanwhile.
const MOUNT_SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
