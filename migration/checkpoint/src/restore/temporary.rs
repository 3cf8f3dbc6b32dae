//! Creates the temporary files of a checkpoint again, after a reboot or a cleaner has deleted them.
//!
//! A user's checkpoints from different times overlap, and may be restored in any order. The newest one that would have
//! saved a file decides whether it exists and what it holds. So a journal, which lasts for one boot, lists what each restore
//! has created. Any other file, and one that has been changed since, is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::user_files::PathFd;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::RestoreError;
use super::doubts::Obstacle;
use super::files::file_error;
use super::journal_file::{find_journal, open_journal};
use crate::description::{Boot, Description, Guess, Origin, SavedPath, TemporaryEntry, TemporaryItem};
use crate::fingerprint::modified;
use crate::ownership::is_own;
use item::{find, remove};

mod item;
#[cfg(test)]
mod tests;

/// The files that one user's restores have created in this boot.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Journal {
    snapshots: Vec<Snapshot>,
    /// For each path that has been created, the time of its checkpoint, and its modification time.
    created: BTreeMap<SavedPath, (u64, (i64, i64))>,
    /// For each entry that was gone, a time just after a restore first created files in it.
    recreated_unix_ms: BTreeMap<SavedPath, u64>,
    /// The entries that have been created, so that a replacement is recognised.
    identities: BTreeMap<SavedPath, Identity>,
    /// The entries that were only guesses in their checkpoints, or other users', each with the start time of its program.
    #[serde(default)]
    guesses: BTreeSet<(u64, SavedPath)>,
}

/// An inode number, which can be reused, and the birth time if the file system has one.
type Identity = (u64, Option<SystemTime>);

fn identity(found: &fs::Metadata) -> Identity {
    (found.ino(), found.created().ok())
}

/// The extent of the temporary files in one checkpoint.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Snapshot {
    boot: Boot,
    /// The checkpoint has every file that was modified in its boot since then. `None` if only `entries` are restored.
    since_unix_ms: Option<u64>,
    unix_ms: u64,
    entries: BTreeSet<SavedPath>,
    /// The entries that the checkpoint does not decide, because they have survived or could not be restored.
    omitted: BTreeSet<SavedPath>,
}

/// Which deleted temporary files are created again if the node has not rebooted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletedFiles {
    /// Those that the tree has used or mentions. Whatever has started it may have cleaned up after it.
    Named,
    /// Only those without which it cannot be restored, unless a cleaner may have run. Others may have released a lock or
    /// consumed a file meanwhile, as they could while it ran.
    Needed,
}

/// Returns whether a checkpoint is so old that a cleaner of `/tmp` may have deleted its files.
pub(crate) fn may_be_cleaned(origin: &Origin) -> bool {
    machine::clock::unix_ms().saturating_sub(origin.unix_ms) >= CLEANER_AGE_MS_MIN
}

/// Creates what it can, and returns the entries that the tree may need and that are still missing or incomplete.
pub(super) fn restore(
    tree: &Description,
    deleted: DeletedFiles,
) -> Result<Vec<(&SavedPath, Obstacle)>, RestoreError> {
    let (origin, is_this_boot) = (&tree.origin, tree.origin.is_this_boot());
    if is_this_boot && !tree.temporary.iter().any(|entry| entry.is_named) && tree.foreign_temporary.is_empty()
    {
        return Ok(Vec::new());
    }
    // `/dev/shm` may be missing, or another user may have filled it. A single checkpoint needs no journal.
    let file = open_journal(Path::new("/dev/shm")).ok();
    let mut bytes = Vec::new();
    file.iter().try_for_each(|mut file| file.read_to_end(&mut bytes).map(drop))?;
    let mut journal: Journal = rmp_serde::from_slice(&bytes).unwrap_or_default();
    let mut lacking = Vec::new();
    let restored = if is_this_boot {
        let takes_all = deleted == DeletedFiles::Named || may_be_cleaned(origin);
        journal.restore_in_same_boot(&tree.temporary, origin, |entry| takes_all || entry.is_needed(tree))
    } else if tree.is_format_1() {
        journal.restore(&tree.temporary, origin)
    } else {
        let entries = journal.without_missing_guesses(&tree.temporary, origin, &mut lacking);
        let guesses = tree.temporary.iter().filter(|entry| entry.guess.is_some());
        journal.guesses.extend(guesses.map(|entry| (origin.started_unix_ms, entry.path.clone())));
        journal.restore_entries(&entries, origin, None)
    };
    for (path, owner) in &tree.foreign_temporary {
        match fs::symlink_metadata(path.as_path()) {
            Ok(found) if found.uid() == *owner => {
                _ = journal.guesses.insert((origin.started_unix_ms, path.clone()))
            }
            _ if is_this_boot => {}
            Ok(found) if is_own(&found) => {}
            Ok(_) => lacking.push((path, Obstacle::Foreign)),
            Err(_) => lacking.push((path, Obstacle::Gone("another user's"))),
        }
    }
    if let (Some(file), Ok(updated)) = (file, rmp_serde::to_vec(&journal))
        && updated != bytes
    {
        let _ = file.write_all_at(&updated, 0).and_then(|()| file.set_len(updated.len() as u64));
    }
    restored?;
    let is_new = |entry: &TemporaryEntry| {
        entry.is_born_after(origin).unwrap_or_else(|| journal.created.contains_key(&entry.path))
    };
    let partial = tree.temporary.iter().filter(|entry| entry.lacks_listed_files && is_new(entry));
    lacking.extend(partial.map(|entry| (&entry.path, Obstacle::Partial)));
    Ok(lacking)
}

/// Returns the entries that restores of this program have created or claimed in this boot without knowing that it needs them,
/// and those of other users that it has used.
pub(crate) fn restored_guesses(root: &PathFd, origin: &Origin) -> BTreeSet<SavedPath> {
    let all = read_journal(root).into_iter().flat_map(|journal| journal.guesses);
    all.filter(|(started_unix_ms, _)| *started_unix_ms == origin.started_unix_ms)
        .map(|(_, path)| path)
        .collect()
}

/// Returns whether any of these entries exists as this user's, or has been restored from some checkpoint in this boot.
pub(crate) fn have_returned(entries: &[TemporaryEntry]) -> bool {
    let journal =
        PathFd::open_trusted("/".as_ref()).ok().and_then(|root| read_journal(&root)).unwrap_or_default();
    entries.iter().any(|entry| {
        journal.created.contains_key(&entry.path)
            || entry.path.as_path().symlink_metadata().is_ok_and(|found| is_own(&found))
    })
}

/// Creates the temporary files of a tree from an earlier boot, and returns the entries that stay incomplete.
pub(crate) fn restore_temporary_files(tree: &Description) -> Result<BTreeSet<&SavedPath>, RestoreError> {
    Ok(restore(tree, DeletedFiles::Needed)?.into_iter().map(|(path, _)| path).collect())
}

fn read_journal(root: &PathFd) -> Option<Journal> {
    let directory = root.open_in_root("/dev/shm".as_ref()).ok()?;
    let path = find_journal(&directory.proc_fd_path()).ok()??;
    let file = directory.open_beneath(path.file_name()?.as_ref()).ok()?;
    let file = Some(file).filter(|file| is_own(file.metadata()) && file.metadata().is_file())?;
    let opened = file.reopen(OFlags::RDONLY | OFlags::NONBLOCK).ok()?;
    rmp_serde::from_read(io::BufReader::new(opened)).ok()
}

/// Opens the entries that the tree has used, so that the agent records them for its next checkpoint too.
pub(super) fn claim(tree: &Description) {
    // For a guess that has survived, the record still has a gap.
    let is_claimed = |entry: &&TemporaryEntry| {
        let is_new = || entry.is_born_after(&tree.origin).unwrap_or_else(|| !tree.origin.is_this_boot());
        entry.is_named || entry.guess.is_none_or(|guess| guess > Guess::Unlikely && is_new())
    };
    for place in tree.temporary.iter().filter(is_claimed).flat_map(|entry| find(entry.path.as_path())) {
        let file = place.file().filter(|file| file.metadata().is_file() || file.metadata().is_dir());
        drop(file.map(|file| file.reopen(OFlags::RDONLY | OFlags::NONBLOCK)));
    }
}

impl Snapshot {
    /// Returns whether the checkpoint has a file with this path and modification time, if that existed in this boot.
    fn covers(&self, path: &Path, (modified_s, _): (i64, i64), boot: &Boot) -> bool {
        let is_below = |entries: &BTreeSet<SavedPath>| {
            path.ancestors().any(|path| entries.contains(&path.to_owned().into()))
        };
        !is_below(&self.omitted)
            && (is_below(&self.entries)
                || boot.is_same(&self.boot)
                    && self.since_unix_ms.is_some_and(|ms| modified_s >= (ms / 1000).cast_signed()))
    }
}

impl Journal {
    /// Restores the named entries that are gone and wanted, and those for which another checkpoint has stood in meanwhile.
    fn restore_in_same_boot(
        &mut self,
        entries: &[TemporaryEntry],
        origin: &Origin,
        is_wanted: impl Fn(&TemporaryEntry) -> bool,
    ) -> Result<(), RestoreError> {
        let mut selected = Vec::new();
        for entry in entries.iter().filter(|entry| entry.is_named) {
            let recreated_ms = self.recreated_unix_ms.get(&entry.path).copied().unwrap_or(0);
            let is_selected = match fs::symlink_metadata(entry.path.as_path()) {
                Ok(found) if !is_own(&found) => is_wanted(entry),
                Ok(found) if !entry.is_directory_born_after(&found, recreated_ms.max(origin.unix_ms)) => {
                    recreated_ms > origin.unix_ms && (!entry.items.is_empty() || is_wanted(entry))
                }
                _ if is_wanted(entry) => {
                    self.forget(&entry.path);
                    true
                }
                _ => false,
            };
            selected.extend(is_selected.then_some(entry));
        }
        if selected.is_empty() {
            return Ok(());
        }
        self.restore_entries(&selected, origin, None)
    }

    /// Returns the entries, except the guessed ones that cannot be restored. Adds those that matter to `lacking`.
    fn without_missing_guesses<'a>(
        &self,
        entries: &'a [TemporaryEntry],
        origin: &Origin,
        lacking: &mut Vec<(&'a SavedPath, Obstacle)>,
    ) -> Vec<&'a TemporaryEntry> {
        let mut kept = Vec::new();
        for entry in entries {
            let is_foreign = || find(entry.path.as_path()).is_err().then_some(Obstacle::Foreign);
            match entry
                .guess
                .and_then(|guess| Some((guess, self.is_lost(entry, origin).err().or_else(is_foreign)?)))
            {
                None => kept.push(entry),
                Some((Guess::Unlikely, _)) => {}
                Some((_, obstacle)) => lacking.push((&entry.path, obstacle)),
            }
        }
        kept
    }

    /// Drops the records of an entry that has been deleted since they were made.
    fn forget(&mut self, entry: &SavedPath) {
        self.recreated_unix_ms.remove(entry);
        self.identities.remove(entry);
        self.created.retain(|path, _| !path.as_path().starts_with(entry.as_path()));
        self.snapshots.iter_mut().for_each(|snapshot| _ = snapshot.entries.remove(entry));
    }

    /// Restores all entries of a checkpoint from an earlier boot that has every changed file of its user, as format 1 does.
    fn restore(&mut self, entries: &[TemporaryEntry], origin: &Origin) -> Result<(), RestoreError> {
        self.restore_entries(&entries.iter().collect::<Vec<_>>(), origin, Some(origin.started_unix_ms))
    }

    fn restore_entries(
        &mut self,
        entries: &[&TemporaryEntry],
        origin: &Origin,
        since_unix_ms: Option<u64>,
    ) -> Result<(), RestoreError> {
        let failed = |entry: &TemporaryEntry, error| {
            file_error("restore the temporary file", entry.path.as_path())(error)
        };
        let (mut lost, mut omitted) = (Vec::new(), BTreeSet::new());
        // A refusal must come before any change.
        for entry in entries {
            match self.is_lost(entry, origin).map_err(|obstacle| failed(entry, obstacle.into()))? {
                true => lost.push(*entry),
                false => _ = omitted.insert(entry.path.clone()),
            }
        }
        let entries = lost.iter().flat_map(|entry| entry.decided_paths()).collect();
        let mut snapshot =
            Snapshot { boot: origin.boot(), since_unix_ms, unix_ms: origin.unix_ms, entries, omitted };
        self.remove_outdated(&snapshot, &lost);
        // Each entry is tried, because its older files are gone now.
        let mut result = Ok(());
        for entry in lost {
            if let Err(error) = self.restore_entry(entry, origin) {
                snapshot.omitted.insert(entry.path.clone());
                result = result.and(Err(failed(entry, error)));
            }
        }
        if !self.snapshots.contains(&snapshot) {
            self.snapshots.push(snapshot);
        }
        result
    }

    /// Returns whether the entry is not the one that the checkpoint has seen. Fails if it then cannot be restored.
    fn is_lost(&self, entry: &TemporaryEntry, origin: &Origin) -> Result<bool, Obstacle> {
        match (fs::symlink_metadata(entry.path.as_path()), entry.omission()) {
            (Ok(found), _) if !is_own(&found) => Err(Obstacle::Foreign),
            (Ok(found), None) => Ok(self.created.contains_key(&entry.path)
                || entry.is_directory_born_after(&found, origin.unix_ms)),
            (Err(_), None) if entry.has_directory() => Ok(true),
            (Err(_), None) => Err(Obstacle::NoDirectory),
            (Ok(found), Some(_)) if self.identities.get(&entry.path) != Some(&identity(&found)) => Ok(false),
            (Ok(_), Some(why)) => Err(Obstacle::Replaced(why)),
            (Err(_), Some(why)) => Err(Obstacle::Gone(why)),
        }
    }

    /// Removes what older checkpoints have created, if it had been changed or deleted by the time of this one.
    fn remove_outdated(&mut self, snapshot: &Snapshot, entries: &[&TemporaryEntry]) {
        let items =
            entries.iter().flat_map(|entry| entry.items.iter().map(|item| (entry.path_of(&item.path), item)));
        let saved: BTreeMap<SavedPath, &TemporaryItem> = items.collect();
        let is_removed = |path: &SavedPath, (unix_ms, time): (u64, (i64, i64))| {
            let is_older = |other: &Snapshot| {
                other.unix_ms == unix_ms && snapshot.covers(path.as_path(), time, &other.boot)
            };
            let is_candidate = unix_ms < snapshot.unix_ms && self.snapshots.iter().any(is_older);
            let Some(place) = is_candidate.then(|| find(path.as_path()).ok()).flatten() else { return false };
            match (place.file().map(PathFd::metadata), saved.get(path)) {
                (Some(found), item) if found.is_dir() => item.is_none() && remove(&place).is_ok(),
                (Some(found), Some(item))
                    if item.modified == time && (!found.is_file() || item.has_size(found.len())) =>
                {
                    false
                }
                (Some(found), _) => modified(found) == time && remove(&place).is_ok(),
                (None, _) => false,
            }
        };
        // Children come before their directories.
        for (path, origin) in self.created.clone().into_iter().rev() {
            if is_removed(&path, origin) {
                self.created.remove(&path);
            }
        }
    }

    fn restore_entry(&mut self, entry: &TemporaryEntry, origin: &Origin) -> io::Result<()> {
        let unix_ms = origin.unix_ms;
        let mut new_items = Vec::new();
        if let Err(error) = self.create_items(entry, origin, &mut new_items) {
            // Another attempt would take a partial entry for one that has survived.
            for (path, _) in new_items.iter().rev() {
                let _ = find(path.as_path()).and_then(|place| remove(&place));
            }
            return Err(error);
        }
        self.created.extend(new_items.iter().map(|(path, item)| (path.clone(), (unix_ms, item.modified))));
        if new_items.iter().any(|(path, _)| *path == entry.path) {
            self.identities
                .insert(entry.path.clone(), identity(&fs::symlink_metadata(entry.path.as_path())?));
        }
        if !new_items.is_empty() {
            self.recreated_unix_ms.entry(entry.path.clone()).or_insert(machine::clock::unix_ms() + 1);
        }
        // Children first, because creating them changes the time of their directory and needs its permission.
        new_items.iter().rev().try_for_each(|(path, item)| item.restore_attributes(path.as_path()))
    }

    /// Creates the missing items of an entry, and adds each to `new_items`.
    fn create_items<'a>(
        &self,
        entry: &'a TemporaryEntry,
        origin: &Origin,
        new_items: &mut Vec<(SavedPath, &'a TemporaryItem)>,
    ) -> io::Result<()> {
        let (unix_ms, boot) = (origin.unix_ms, origin.boot());
        for item in &entry.items {
            let path = entry.path_of(&item.path);
            let is_deleted = self.created.get(&path).is_some_and(|(creator, _)| *creator != unix_ms)
                || self.snapshots.iter().any(|other| {
                    other.unix_ms > unix_ms && other.covers(path.as_path(), item.modified, &boot)
                });
            if is_deleted
                || !item.path.as_path().components().all(|part| matches!(part, Component::Normal(_)))
            {
                continue;
            }
            match item.create(path.as_path(), entry) {
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) =>
                {
                    if fs::symlink_metadata(path.as_path()).is_ok_and(|found| !is_own(&found)) {
                        return Err(Obstacle::Foreign.into());
                    }
                    continue;
                }
                created => created?,
            }
            new_items.push((path.clone(), item));
            item.restore_extended_attributes(path.as_path())?;
        }
        Ok(())
    }
}

impl TemporaryEntry {
    /// Only root can create the directory of a nested entry, as in `/tmp/user/1000`.
    fn has_directory(&self) -> bool {
        self.path.as_path().parent().is_some_and(Path::is_dir)
    }

    /// Returns whether the file that has the entry's name is newer than the checkpoint, or `None` without a birth time.
    fn is_born_after(&self, origin: &Origin) -> Option<bool> {
        let birth = fs::symlink_metadata(self.path.as_path()).and_then(|found| found.created()).ok()?;
        Some(birth > UNIX_EPOCH + Duration::from_millis(origin.unix_ms))
    }

    /// Returns whether a file or a directory that the tree uses is gone, and was at or below the entry.
    fn is_needed(&self, tree: &Description) -> bool {
        tree.used_paths().any(|path| path.starts_with(self.path.as_path()) && !path.exists())
    }

    /// Returns the paths at and below which the checkpoint has all files.
    fn decided_paths(&self) -> Vec<SavedPath> {
        let files = self.items.iter().filter(|item| item.mode & libc::S_IFMT != libc::S_IFDIR);
        if self.is_partial {
            files.map(|item| self.path_of(&item.path)).collect()
        } else {
            vec![self.path.clone()]
        }
    }

    /// Detects that a login or another job has created the directory again, as with `mkdir -p /tmp/$USER`.
    fn is_directory_born_after(&self, found: &fs::Metadata, unix_ms: u64) -> bool {
        let time = UNIX_EPOCH + Duration::from_millis(unix_ms);
        found.is_dir() && !self.items.is_empty() && found.created().is_ok_and(|birth| birth > time)
    }

    fn path_of(&self, relative: &SavedPath) -> SavedPath {
        self.path.as_path().with_file_name(relative.as_path()).into()
    }
}

/// The age below which the cleaners of `/tmp` usually delete nothing: a day.
const CLEANER_AGE_MS_MIN: u64 = 24 * 3_600_000;
