//! Reads the temporary files of a suspended tree again before a reboot deletes them. Other programs may have changed them
//! meanwhile, and a lock that they have released or a file that they have consumed must not come back.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::path::Path;

use machine::runs::FileId;
use machine::user_files::PathFd;

use super::files::{Budget, LinkedFiles, Period, connect_twins, read_items};
use super::is_incomplete;
use crate::description::{Description, Guess, TemporaryEntry, TemporaryItem};
use crate::restore::{may_be_cleaned, undo_reboot};

/// Returns the tree's entries as a resumption would find them now.
pub(in crate::save) fn read_again(tree: &Description) -> io::Result<Vec<TemporaryEntry>> {
    // Only a restore can tell the files that a reboot has deleted from those that another program has.
    let existed = if tree.origin.is_this_boot() { None } else { Some(undo_reboot(tree)?.0) };
    let is_kept = |entry: &TemporaryEntry| existed.as_ref().is_some_and(|paths| !paths.contains(&entry.path));
    let mut update = Update { tree, budget: Budget::default(), linked: LinkedFiles::new() };
    // An entry that has grown must not take the room of another.
    tree.temporary.iter().for_each(|entry| update.budget.take(&entry.items));
    let mut entries: Vec<TemporaryEntry> = tree
        .temporary
        .iter()
        .filter_map(|entry| if is_kept(entry) { Some(entry.clone()) } else { update.of(entry) })
        .collect();
    connect_twins(&mut entries, update.linked);
    Ok(entries)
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
        // The resumption decides about the deleted files.
        let present: HashSet<&Path> = entry.items.iter().map(|item| item.path.as_path()).collect();
        let deleted =
            saved.items.iter().filter(|item| saved.may_be_used() && !present.contains(item.path.as_path()));
        let deleted: Vec<_> =
            deleted.map(|item| TemporaryItem { is_deleted: true, ..item.clone() }).collect();
        entry.items.extend(deleted);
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
        for (is_wanted, omits_new_files) in
            [(&is_current as &dyn Fn(&PathFd) -> bool, false), (&is_saved, true)]
        {
            let mut rest = self.budget;
            rest.give_back(&saved.items);
            if let Ok(items) = read_items(place, name, is_wanted, &mut rest, &mut self.linked) {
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
        // The restore asks before the tree gets these older files.
        let items = saved.items.iter().filter(|item| open(item).is_some());
        let items = items.map(|item| TemporaryItem { is_deleted: false, ..item.clone() }).collect();
        TemporaryEntry {
            lacks_listed_files: saved.guess != Some(Guess::Unlikely),
            ..with_items(saved, items)
        }
    }
}

fn with_items(saved: &TemporaryEntry, items: Vec<TemporaryItem>) -> TemporaryEntry {
    TemporaryEntry { path: saved.path.clone(), items, ..*saved }
}
