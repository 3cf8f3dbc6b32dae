//! The temporary files that have been deleted in this boot while their job was suspended.
//!
//! A lock that another program has released must not come back, and a file that a cleaner has deleted must not be lost. Nothing
//! shows which has happened. So cleaners are kept away, and after a day the user decides.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::OFlags;

use super::item::find;
use super::{Journal, Lacking, Obstacle, RestoreError};
use crate::description::{Description, Origin, TemporaryEntry, TemporaryItem};
use crate::ownership::is_own;
use crate::restore::JOURNAL_PREFIX;

/// Returns whether a checkpoint is so old that a cleaner of `/tmp` may have deleted its files.
pub(crate) fn may_be_cleaned(origin: &Origin) -> bool {
    machine::clock::unix_ms().saturating_sub(origin.unix_ms) >= CLEANER_AGE_MS_MIN
}

/// Renews the access times of a job's files. It reads them, because a new change time would look like a change.
pub(crate) fn keep_from_cleaners(tree: &Description) {
    for entry in tree.temporary.iter().filter(|entry| entry.may_be_used()) {
        let parents: HashSet<&Path> =
            entry.items.iter().filter_map(|item| item.path.as_path().parent()).collect();
        // Cleaners remove only empty directories. A listing of a partial one would count as the job's.
        let leaves = entry.items.iter().filter(|item| !parents.contains(item.path.as_path()));
        let paths = leaves.map(|item| entry.path_of(&item.path));
        for path in paths.chain(entry.items.is_empty().then(|| entry.path.clone())) {
            let _ = read_a_little(path.as_path(), !entry.is_partial);
        }
    }
}

fn read_a_little(path: &Path, may_list: bool) -> io::Result<()> {
    let file = find(path)?.into_file()?;
    match file.metadata() {
        found if found.is_file() => file.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?.read(&mut [0]).map(drop),
        found if found.is_dir() && may_list => file.entries().map(|mut names| drop(names.next())),
        found if found.is_symlink() => file.link_target().map(drop),
        _ => Ok(()),
    }
}

/// Creates the deleted files in a new directory, below their absolute paths, and returns that.
pub(in crate::restore) fn copy_deleted(tree: &Description, lacking: &Lacking) -> io::Result<PathBuf> {
    let copies = tempfile::Builder::new()
        .prefix(&format!("{JOURNAL_PREFIX}copies-"))
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in("/tmp")?;
    let deleted = lacking.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Deleted);
    let deleted: HashSet<&Path> = deleted.map(|(path, _)| path.as_path()).collect();
    let above: HashSet<&Path> = deleted.iter().flat_map(|path| path.ancestors()).collect();
    let is_copied = |path: &Path| above.contains(path) || path.ancestors().any(|path| deleted.contains(path));
    for entry in tree.temporary.iter().filter(|entry| is_copied(entry.path.as_path())) {
        let items = entry.items.iter().filter(|item| is_copied(entry.path_of(&item.path).as_path()));
        let names = entry.path.as_path().components().filter(|part| matches!(part, Component::Normal(_)));
        let path = copies.path().join(names.collect::<PathBuf>());
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let copy = TemporaryEntry { path: path.into(), ..entry.clone() };
        Journal::default().create_items(&copy, &items.collect::<Vec<_>>(), 0)?;
    }
    Ok(copies.keep())
}

impl Journal {
    /// Creates the deleted files and directories without which the tree cannot be restored, with all that was below them. Returns
    /// the others if a cleaner may have run.
    pub(super) fn restore_deleted(&mut self, tree: &Description) -> Result<Lacking, RestoreError> {
        let (origin, mut lacking) = (&tree.origin, Vec::new());
        let (is_this_boot, may_be_cleaned) = (origin.is_this_boot(), may_be_cleaned(origin));
        for entry in tree.temporary.iter().filter(|entry| entry.may_be_used() && !entry.items.is_empty()) {
            if !is_this_boot && !self.has_existed(entry, origin) {
                continue;
            }
            if fs::symlink_metadata(entry.path.as_path()).is_ok_and(|found| !is_own(&found)) {
                lacking.extend(may_be_cleaned.then(|| (entry.path.clone(), Obstacle::Foreign)));
                continue;
            }
            let (needed, others) = entry.deleted_items(tree);
            self.create_items(entry, &needed, origin.unix_ms).map_err(|error| entry.failure(error))?;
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
        let is_gone =
            |error: io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
        for item in &self.items {
            let path = self.path_of(&item.path);
            let is_needed = match item.path.as_path().parent().and_then(|parent| deleted.get(parent)) {
                Some(is_parent_needed) => *is_parent_needed,
                None if !fs::symlink_metadata(path.as_path()).is_err_and(is_gone) => continue,
                None if tree.used_paths().any(|used| used.starts_with(path.as_path())) => true,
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

/// The age below which the cleaners of `/tmp` usually delete nothing: a day.
const CLEANER_AGE_MS_MIN: u64 = 24 * 3_600_000;
