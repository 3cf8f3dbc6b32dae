//! The temporary files that have been deleted in this boot while their job was suspended.
//!
//! A lock that another program has released must not come back, and a file that a cleaner has deleted must not be lost. Nothing
//! shows which has happened. So cleaners are kept away, and after a day the user decides.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use machine::units::to_usize;
use machine::user_files::PathFd;
use rustix::fs::OFlags;

use super::{Journal, Lacking, Obstacle, RestoreError, file_error};
use crate::description::{Description, Origin, SavedPath, TemporaryEntry, TemporaryItem};
use crate::file::overwrite;
use crate::mounts::is_remote;
use crate::ownership::is_own;
use crate::restore::JOURNAL_PREFIX;

/// Returns whether a checkpoint is so old that a cleaner of `/tmp` may have deleted its files.
pub(crate) fn may_be_cleaned(origin: &Origin) -> bool {
    machine::clock::unix_ms().saturating_sub(origin.unix_ms) >= CLEANER_AGE_MS_MIN
}

/// Renews the access times of a job's files. It reads them, because a new change time would look like a change.
pub(crate) fn keep_from_cleaners(tree: &Description) {
    // An entry that is not saved whole is left to the cleaners, which might otherwise take only its unsaved files.
    for entry in tree.temporary.iter().filter(|entry| entry.may_be_used() && !entry.is_partial) {
        let Some((parent, name)) = entry.path.as_path().parent().zip(entry.path.as_path().file_name()) else {
            continue;
        };
        let Ok(directory) = PathFd::locate(parent) else { continue };
        if entry.items.is_empty() {
            let _ = read_a_little(&directory, name.as_ref(), false);
        }
        // Cleaners remove only empty directories.
        let parents: HashSet<&Path> =
            entry.items.iter().filter_map(|item| item.path.as_path().parent()).collect();
        for item in entry.items.iter().filter(|item| !parents.contains(item.path.as_path())) {
            let _ = read_a_little(&directory, item.path.as_path(), true);
        }
    }
}

fn read_a_little(directory: &PathFd, path: &Path, may_list: bool) -> io::Result<()> {
    let file = directory.open_beneath(path)?;
    match file.metadata() {
        found if found.is_file() => file.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?.read(&mut [0]).map(drop),
        found if found.is_dir() && may_list => file.entries().map(|mut names| drop(names.next())),
        found if found.is_symlink() => file.link_target().map(drop),
        _ => Ok(()),
    }
}

/// Returns the directories that were not saved whole, and in which a cleaner may have deleted something.
pub(super) fn find_unsaved_changes(tree: &Description) -> Lacking {
    let is_exposed = |entry: &&TemporaryEntry| {
        entry.may_be_used()
            && (entry.is_partial || entry.items.is_empty())
            && entry.is_born_after(&tree.origin) != Some(true)
    };
    let exposed = tree.temporary.iter().filter(|_| may_be_cleaned(&tree.origin)).filter(is_exposed);
    let changed = exposed.filter(|entry| has_changed_directory(entry.path.as_path(), tree.origin.unix_ms));
    changed.map(|entry| (entry.path.clone(), Obstacle::Changed)).collect()
}

pub(super) fn has_changed_directory(top: &Path, since_unix_ms: u64) -> bool {
    let mut remaining = vec![top.to_owned()];
    while let Some(path) = remaining.pop() {
        let Some(found) = fs::symlink_metadata(&path).ok().filter(|found| found.is_dir() && is_own(found))
        else {
            continue;
        };
        // Cleaners set the modification time back.
        if crate::fingerprint::changed_unix_ms(&found) > since_unix_ms.cast_signed() {
            return true;
        }
        let children = fs::read_dir(path).into_iter().flatten().flatten();
        let directories = children.filter(|child| child.file_type().is_ok_and(|kind| kind.is_dir()));
        remaining.extend(directories.map(|child| child.path()).filter(|path| !is_remote(path)));
    }
    false
}

/// Creates the deleted files in a new directory, below their absolute paths, and returns that.
pub(in crate::restore) fn copy_deleted(tree: &Description, lacking: &Lacking) -> io::Result<PathBuf> {
    let copy_to = |parent: &str| copy_deleted_to(parent.as_ref(), tree, lacking);
    // Another user may have filled any of them.
    copy_to("/var/tmp").or_else(|_| copy_to("/tmp")).or_else(|_| copy_to("/dev/shm"))
}

fn copy_deleted_to(parent: &Path, tree: &Description, lacking: &Lacking) -> io::Result<PathBuf> {
    let copies = tempfile::Builder::new()
        .prefix(&format!("{JOURNAL_PREFIX}copies-"))
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    let now = ((machine::clock::unix_ms() / 1000).cast_signed(), 0);
    let deleted = lacking.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Deleted);
    let deleted: HashSet<&Path> = deleted.map(|(path, _)| path.as_path()).collect();
    let above: HashSet<&Path> = deleted.iter().flat_map(|path| path.ancestors()).collect();
    let is_copied = |path: &Path| above.contains(path) || path.ancestors().any(|path| deleted.contains(path));
    for entry in tree.temporary.iter().filter(|entry| is_copied(entry.path.as_path())) {
        let items = entry.items.iter().filter(|item| is_copied(entry.path_of(&item.path).as_path()));
        // With its old time, the same cleaner would delete the copy.
        let items: Vec<_> =
            items.map(|item| TemporaryItem { modified: now, twin: None, ..item.clone() }).collect();
        let names = entry.path.as_path().components().filter(|part| matches!(part, Component::Normal(_)));
        let path = copies.path().join(names.collect::<PathBuf>());
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let copy = TemporaryEntry { path: path.into(), ..entry.clone() };
        Journal::default().create_items(&copy, &items.iter().collect::<Vec<_>>(), 0)?;
    }
    Ok(copies.keep())
}

/// Adds paths to root's list, durably, and returns those that it had before. It keeps the latest.
fn extend_list(list: &fs::File, new: &[(SavedPath, u64)]) -> io::Result<Vec<(SavedPath, u64)>> {
    // The journal's lock does not suffice, because a cleaner may have replaced the journal.
    list.lock()?;
    let extend = || {
        let mut bytes = vec![0; to_usize(list.metadata()?.len())];
        list.read_exact_at(&mut bytes, 0)?;
        let listed: Vec<(SavedPath, u64)> = rmp_serde::from_slice(&bytes).unwrap_or_default();
        if new.is_empty() {
            return Ok(listed);
        }
        let (mut seen, mut size) = (BTreeSet::new(), 0);
        let latest =
            new.iter().chain(&listed).filter(|(path, _)| seen.insert(path)).take_while(|(path, _)| {
                size += path.as_path().as_os_str().len() + LISTED_TIME_BYTES;
                size <= LIST_BYTES_MAX
            });
        let bytes = rmp_serde::to_vec(&latest.collect::<Vec<_>>()).map_err(io::Error::other)?;
        overwrite(list, &bytes).and_then(|()| list.sync_all()).map(|()| listed)
    };
    let extended = extend();
    list.unlock().and(extended)
}

impl Journal {
    /// Returns the tree's deleted files and directories that it or another job has needed, and that therefore come back. They may
    /// have been changed first or only been renamed, or hold a released lock.
    pub(super) fn note_needed(&mut self, tree: &Description) -> Result<Lacking, RestoreError> {
        let mut needed = Vec::new();
        for entry in self.entries_of_this_boot(tree) {
            let paths = entry.deleted_items(tree).0.into_iter().map(|item| entry.path_of(&item.path));
            let topmost = paths.filter(|path| path.as_path().parent().is_some_and(Path::exists));
            needed.extend(topmost.map(|path| (path, machine::clock::unix_ms())));
        }
        // The user can write anything into the journal, so none of that reaches root's list.
        let listed = self.recreated_list.as_ref().map(|list| extend_list(list, &needed)).transpose();
        let listed =
            listed.map_err(file_error("list the files that come back in", "the state directory".as_ref()))?;
        for (path, unix_ms) in listed.into_iter().flatten().chain(needed) {
            self.needed_unix_ms.entry(path).and_modify(|time| *time = unix_ms.max(*time)).or_insert(unix_ms);
        }
        let since = self.needed_unix_ms.iter().filter(|(_, unix_ms)| **unix_ms >= tree.origin.unix_ms);
        // Another job's open file brings nothing else back.
        let has_directory = |path: &SavedPath| {
            let mut entries = tree.temporary.iter().filter(|entry| entry.may_be_used());
            entries.any(|entry| {
                entry.items.iter().any(|item| item.is_directory() && entry.path_of(&item.path) == *path)
            })
        };
        let own = since.filter(|(path, _)| tree.uses(path.as_path()) || has_directory(path));
        Ok(own.map(|(path, _)| (path.clone(), Obstacle::Recreated)).collect())
    }

    /// Returns the saved entries that matter, and for whose deletion no reboot is to blame.
    fn entries_of_this_boot<'a>(&self, tree: &'a Description) -> Vec<&'a TemporaryEntry> {
        let is_this_boot = tree.origin.is_this_boot();
        let saved = tree.temporary.iter().filter(|entry| entry.may_be_used() && !entry.items.is_empty());
        saved.filter(|entry| is_this_boot || self.has_existed(entry, &tree.origin)).collect()
    }

    /// Creates the deleted files and directories without which the tree cannot be restored, with all that was below them. Returns
    /// the others if a cleaner may have run.
    pub(super) fn restore_deleted(&mut self, tree: &Description) -> Result<Lacking, RestoreError> {
        let (origin, may_be_cleaned, mut lacking) = (&tree.origin, may_be_cleaned(&tree.origin), Vec::new());
        for entry in self.entries_of_this_boot(tree) {
            if fs::symlink_metadata(entry.path.as_path()).is_ok_and(|found| !is_own(&found)) {
                let obstacles = [Obstacle::Foreign, Obstacle::Deleted].into_iter().filter(|_| may_be_cleaned);
                lacking.extend(obstacles.map(|obstacle| (entry.path.clone(), obstacle)));
                continue;
            }
            let (needed, others) = entry.deleted_items(tree);
            if self.create_items(entry, &needed, origin.unix_ms).map_err(|error| entry.failure(error))? {
                self.present.entry(origin.key()).or_default().insert(entry.path.clone());
            }
            let reported = others.into_iter().filter(|_| may_be_cleaned);
            lacking.extend(reported.map(|item| (entry.path_of(&item.path), Obstacle::Deleted)));
        }
        Ok(lacking)
    }
}

impl TemporaryEntry {
    /// Returns the deleted items that must come back, and the topmost of the others.
    fn deleted_items(&self, tree: &Description) -> (Vec<&TemporaryItem>, Vec<&TemporaryItem>) {
        let (mut needed, mut others, mut deleted) = (Vec::new(), Vec::new(), HashMap::new());
        let mut links: Vec<&Path> = Vec::new();
        let is_gone =
            |error: io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
        for item in &self.items {
            let path = self.path_of(&item.path);
            // No cleaner replaces a directory with a link, and that can lead to a stalled mount.
            if links.iter().any(|link| item.path.as_path().starts_with(link)) && !tree.uses(path.as_path()) {
                continue;
            }
            let is_needed = match item.path.as_path().parent().and_then(|parent| deleted.get(parent)) {
                Some(is_parent_needed) => *is_parent_needed,
                None if !fs::symlink_metadata(path.as_path()).is_err_and(is_gone) => {
                    links.extend(
                        (item.is_directory() && path.as_path().is_symlink()).then(|| item.path.as_path()),
                    );
                    continue;
                }
                None if tree.uses(path.as_path()) => true,
                None => {
                    others.push(item);
                    false
                }
            };
            deleted.insert(item.path.as_path(), is_needed);
            needed.extend(is_needed.then_some(item));
        }
        (needed, others)
    }
}

/// Maximum size of root's list for one user.
const LIST_BYTES_MAX: usize = 256 << 10;

/// Maximum size of an entry in that list, apart from its path.
const LISTED_TIME_BYTES: usize = 16;

/// The age below which the cleaners of `/tmp` usually delete nothing: a day.
const CLEANER_AGE_MS_MIN: u64 = 24 * 3_600_000;
