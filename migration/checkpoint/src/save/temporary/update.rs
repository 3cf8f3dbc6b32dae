//! Reads the temporary files of a suspended tree again before a reboot deletes them. Other programs may have changed them
//! meanwhile, and a lock that they have released or a file that they have consumed must not come back.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::path::Path;

use machine::runs::FileId;
use machine::user_files::PathFd;

use super::files::{Budget, LinkedFiles, Period, connect_twins, read_items};
use super::is_incomplete;
use crate::description::{Description, Guess, SavedPath, TemporaryEntry, TemporaryItem};
use crate::ownership::is_own;
use crate::restore::{RestoreError, have_returned, may_be_cleaned, restore_temporary_files};

/// Returns the tree's entries as a resumption would find them now, or `None` if they have not existed in this boot.
pub(in crate::save) fn read_again(tree: &Description) -> Result<Option<Vec<TemporaryEntry>>, RestoreError> {
    let is_this_boot = tree.origin.is_this_boot();
    if !is_this_boot && !have_returned(&tree.temporary) {
        return Ok(None);
    }
    // Only a restore can tell the files that a reboot has deleted from those that another program has.
    let lacking = if is_this_boot { BTreeSet::new() } else { restore_free_names(tree)? };
    let is_kept =
        |entry: &TemporaryEntry| lacking.contains(&entry.path) || !is_this_boot && entry.items.is_empty();
    let mut update = Update { tree, budget: Budget::default(), linked: LinkedFiles::new() };
    // An entry that has grown must not take the room of another.
    tree.temporary.iter().for_each(|entry| update.budget.take(&entry.items));
    let mut entries: Vec<TemporaryEntry> = tree
        .temporary
        .iter()
        .filter_map(|entry| if is_kept(entry) { Some(entry.clone()) } else { update.of(entry) })
        .collect();
    connect_twins(&mut entries, update.linked);
    Ok(Some(entries))
}

/// Restores the entries whose names no other user has taken. Returns the others, and those that stay incomplete.
fn restore_free_names(tree: &Description) -> Result<BTreeSet<SavedPath>, RestoreError> {
    let is_taken = |entry: &mut TemporaryEntry| {
        entry.path.as_path().symlink_metadata().is_ok_and(|found| !is_own(&found))
    };
    let mut free = tree.clone();
    let mut lacking: BTreeSet<_> = free.temporary.extract_if(.., is_taken).map(|entry| entry.path).collect();
    lacking.extend(restore_temporary_files(&free)?.into_iter().cloned());
    Ok(lacking)
}

struct Update<'a> {
    tree: &'a Description,
    budget: Budget,
    linked: LinkedFiles,
}

impl Update<'_> {
    /// Returns `None` if the entry is gone, and is to stay so.
    fn of(&mut self, saved: &TemporaryEntry) -> Option<TemporaryEntry> {
        let path = saved.path.as_path();
        let (parent, name) = path.parent().zip(path.file_name())?;
        let is_cleaned = saved.is_named && may_be_cleaned(&self.tree.origin);
        let tree = self.tree;
        let is_needed = |path: &Path| is_cleaned || tree.used_paths().any(|used| used.starts_with(path));
        if saved.items.is_empty() {
            // `*` stands for entries that were not inspected.
            return (name == "*" || path.symlink_metadata().is_ok() || is_needed(path))
                .then(|| saved.clone());
        }
        let mut entry = match PathFd::locate(parent) {
            Ok(directory) => self.read(saved, (parent, &directory), name),
            Err(_) => with_items(saved, Vec::new()),
        };
        // A resumption creates these again too.
        let present: HashSet<&Path> = entry.items.iter().map(|item| item.path.as_path()).collect();
        let deleted = saved.items.iter().filter(|item| !present.contains(item.path.as_path()));
        let needed: Vec<TemporaryItem> =
            deleted.filter(|item| is_needed(&parent.join(item.path.as_path()))).cloned().collect();
        entry.items.extend(needed);
        Some(entry).filter(|entry| !entry.items.is_empty())
    }

    /// Reads what the entry holds now, or only the files that were saved if that is too much.
    fn read(
        &mut self,
        saved: &TemporaryEntry,
        place @ (_, directory): (&Path, &PathFd),
        name: &OsStr,
    ) -> TemporaryEntry {
        let id = |file: &PathFd| FileId::of_link(file.proc_fd_path()).filter(|_| !file.metadata().is_dir());
        let open = |item: &TemporaryItem| directory.open_beneath(item.path.as_path()).ok();
        let ids: HashSet<FileId> = saved.items.iter().filter_map(|item| id(&open(item)?)).collect();
        let is_saved = |file: &PathFd| id(file).is_some_and(|id| ids.contains(&id));
        let origin = &self.tree.origin;
        let [life, suspension] =
            [origin.started_unix_ms, origin.unix_ms].map(|ms| Period::since(ms, directory));
        let is_current = |file: &PathFd| {
            !saved.is_partial
                || is_saved(file)
                || !file.metadata().is_dir() && suspension.has_changed(file.metadata())
        };
        for (is_wanted, is_partial) in
            [(&is_current as &dyn Fn(&PathFd) -> bool, saved.is_partial), (&is_saved, true)]
        {
            let mut rest = self.budget;
            rest.give_back(&saved.items);
            if let Ok(items) = read_items(place, name, is_wanted, &mut rest, &mut self.linked) {
                self.budget = rest;
                let entry = TemporaryEntry { is_partial, ..with_items(saved, items) };
                return TemporaryEntry {
                    lacks_listed_files: is_incomplete(&entry, directory, name, life),
                    ..entry
                };
            }
        }
        // The restore asks before the tree gets these older files.
        let items = saved.items.iter().filter(|item| open(item).is_some()).cloned().collect();
        TemporaryEntry {
            lacks_listed_files: saved.guess != Some(Guess::Unlikely),
            ..with_items(saved, items)
        }
    }
}

fn with_items(saved: &TemporaryEntry, items: Vec<TemporaryItem>) -> TemporaryEntry {
    TemporaryEntry { path: saved.path.clone(), items, ..*saved }
}
