//! Creates the temporary files of a checkpoint again, after a reboot or a cleaner has deleted them.
//!
//! A user's checkpoints from different times overlap, and may be restored in any order. The newest one that would have
//! saved a file decides whether it exists and what it holds. So a journal, which lasts for one boot, lists what each restore
//! has created. Any other file, and one that has been changed since, is left alone.
//!
//! A job's entries are created once in each boot. From then on it finds what other programs have made of them, as a stopped
//! process would.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use machine::exit::error_chain;
use machine::user_files::PathFd;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::RestoreError;
use super::doubts::Obstacle;
use super::files::file_error;
use super::journal_file::{find_journal, open_journal};
use crate::description::{
    Boot, Description, ForeignEntry, Guess, Omission, Origin, SavedPath, TemporaryEntry, TemporaryItem,
};
use crate::file::{CheckpointFile, overwrite};
use crate::fingerprint::modified;
use crate::ownership::is_own;
pub(super) use deleted::copy_deleted;
use deleted::find_unsaved_changes;
pub(crate) use deleted::{keep_from_cleaners, may_be_cleaned};
use item::{find, remove};

mod deleted;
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
    /// The entries that have been restored or found, by the start time of their program and the time of its checkpoint.
    #[serde(default)]
    present: BTreeMap<(u64, u64), BTreeSet<SavedPath>>,
    /// The programs from earlier boots, by their start times.
    #[serde(default)]
    arrivals: BTreeMap<u64, Arrival>,
    /// The deleted paths that a job has needed, and when.
    #[serde(default)]
    needed_unix_ms: BTreeMap<SavedPath, u64>,
    /// Root's copy of those.
    #[serde(skip)]
    recreated_list: Option<fs::File>,
    /// The entries that have been created with all their files.
    #[serde(default)]
    whole: BTreeSet<SavedPath>,
    /// The directories that have survived, or have been created or filled. They stand for the saved ones.
    #[serde(default)]
    directories: BTreeMap<SavedPath, Identity>,
}

/// The first try to restore a program from an earlier boot. It has used no other entries than these before then.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Arrival {
    pub(crate) unix_ms: u64,
    pub(crate) entries: BTreeSet<SavedPath>,
}

/// What the restores in this boot have noted for the next checkpoint of a program.
#[derive(Debug, Default)]
pub(crate) struct EarlierRestores {
    /// The entries that they have created or claimed without knowing that it needs them, and those of other users that it has used.
    pub(crate) guesses: BTreeSet<SavedPath>,
    pub(crate) arrival: Arrival,
}

/// An inode number, which can be reused, and the birth time if the file system has one.
type Identity = (u64, Option<SystemTime>);

fn identity(found: &fs::Metadata) -> Identity {
    (found.ino(), found.created().ok())
}

fn is_from_an_earlier_boot(found: &fs::Metadata) -> bool {
    let boot = Boot::start_unix_ms().map(Duration::from_millis);
    found.created().ok().zip(boot).is_some_and(|(birth, boot)| birth < UNIX_EPOCH + boot)
}

fn find_surviving_directory(path: &Path, inode: u64) -> Option<fs::Metadata> {
    fs::symlink_metadata(path)
        .ok()
        .filter(|found| found.is_dir() && found.ino() == inode && is_from_an_earlier_boot(found))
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

/// Which temporary files are created again after another program has deleted them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletedFiles {
    /// Those that the tree has used or mentions. Whatever has started it may have cleaned up after it.
    Named,
    /// Only those without which it cannot be restored. Others may have released a lock or consumed a file meanwhile, as they
    /// could while it ran.
    Needed,
}

/// The entries and files that a tree may need, and that are missing or incomplete.
pub(super) type Lacking = Vec<(SavedPath, Obstacle)>;

/// Creates what it can, and returns the rest.
pub(super) fn restore(checkpoint: &CheckpointFile, deleted: DeletedFiles) -> Result<Lacking, RestoreError> {
    let tree = &checkpoint.description;
    if tree.origin.is_this_boot() && tree.temporary.is_empty() && tree.foreign_temporary.is_empty() {
        return Ok(Vec::new());
    }
    with_journal(|journal| {
        journal.recreated_list = checkpoint.recreated_list.as_ref().map(fs::File::try_clone).transpose()?;
        let mut lacking = journal.restore_tree(tree, deleted)?;
        if checkpoint.may_lack_changes {
            lacking.extend(journal.find_outdated(tree));
        }
        Ok(lacking)
    })?
}

/// Creates the entries of a job from an earlier boot as far as it can. Returns those that have existed in this boot, and the
/// first obstacle for the others.
pub(crate) fn undo_reboot(tree: &Description) -> io::Result<(BTreeSet<SavedPath>, Result<(), RestoreError>)> {
    let is_settled =
        |entry: &TemporaryEntry| entry.items.is_empty() || tree.existed_temporary.contains(&entry.path);
    if tree.temporary.iter().all(is_settled) {
        return Ok((tree.existed_temporary.clone(), Ok(())));
    }
    with_journal(|journal| {
        journal.add_existed(tree);
        let restored = journal.restore_after_reboot(tree, DeletedFiles::Needed, &mut Vec::new());
        let existed = tree.temporary.iter().filter(|entry| journal.has_existed(entry, &tree.origin));
        (existed.map(|entry| entry.path.clone()).collect(), restored)
    })
}

/// Creates the temporary files of a job that a reboot has deleted, and keeps the [list](CheckpointFile::read_existed_list) `existed`.
///
/// # Errors
/// Fails if an entry or the list cannot be written.
pub fn create_temporary_files(checkpoint: &CheckpointFile, existed: Option<&fs::File>) -> io::Result<()> {
    let tree = &checkpoint.description;
    if tree.origin.is_this_boot() {
        return Ok(());
    }
    let (mut paths, restored) = undo_reboot(tree)?;
    // Some of those may be hidden now.
    paths.extend(tree.existed_temporary.iter().cloned());
    if let Some(list) = existed.filter(|_| paths != tree.existed_temporary) {
        checkpoint.write_existed_list(list, &paths)?;
    }
    restored.map_err(|error| io::Error::other(error_chain(&error)))
}

/// Lets `change` work on the user's journal, which is locked meanwhile.
fn with_journal<T>(change: impl FnOnce(&mut Journal) -> T) -> io::Result<T> {
    // `/dev/shm` may be missing, or another user may have filled it. A single checkpoint needs no journal.
    let file = open_journal(Path::new("/dev/shm")).ok();
    let mut bytes = Vec::new();
    file.iter().try_for_each(|mut file| file.read_to_end(&mut bytes).map(drop))?;
    let mut journal: Journal = rmp_serde::from_slice(&bytes).unwrap_or_default();
    let result = change(&mut journal);
    if let (Some(file), Ok(updated)) = (file, rmp_serde::to_vec(&journal))
        && updated != bytes
    {
        let _ = overwrite(&file, &updated);
    }
    Ok(result)
}

pub(crate) fn earlier_restores(root: &PathFd, origin: &Origin) -> EarlierRestores {
    let Journal { guesses, mut arrivals, .. } = read_journal(root).unwrap_or_default();
    let own = guesses.into_iter().filter(|(started_unix_ms, _)| *started_unix_ms == origin.started_unix_ms);
    EarlierRestores {
        guesses: own.map(|(_, path)| path).collect(),
        arrival: arrivals.remove(&origin.started_unix_ms).unwrap_or_default(),
    }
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
    fn restore_tree(&mut self, tree: &Description, deleted: DeletedFiles) -> Result<Lacking, RestoreError> {
        let (origin, is_this_boot, mut lacking) = (&tree.origin, tree.origin.is_this_boot(), Vec::new());
        self.add_existed(tree);
        match deleted {
            DeletedFiles::Named => _ = self.present.remove(&origin.key()),
            DeletedFiles::Needed => lacking.extend(self.note_needed(tree)?),
        }
        if is_this_boot {
            let recreated = self.restore_in_same_boot(&tree.temporary, origin, |entry| {
                // In an entry that exists, a job gets back single files.
                let exists = || entry.path.as_path().symlink_metadata().is_ok_and(|found| is_own(&found));
                deleted == DeletedFiles::Named
                    || entry.is_needed(tree) && (entry.items.is_empty() || !exists())
                    || entry.items.is_empty() && may_be_cleaned(origin)
            })?;
            if deleted == DeletedFiles::Needed {
                let recreated = recreated.into_iter().map(|path| (path, Obstacle::Recreated));
                let others: Lacking = recreated.filter(|found| !lacking.contains(found)).collect();
                lacking.extend(others);
            }
        } else {
            let first = Arrival { unix_ms: machine::clock::unix_ms(), entries: BTreeSet::new() };
            let arrival = self.arrivals.entry(origin.started_unix_ms).or_insert(first);
            arrival.entries.extend(tree.temporary.iter().map(|entry| entry.path.clone()));
            self.restore_after_reboot(tree, deleted, &mut lacking)?;
            // A locked file may have come back in the state of a later update.
            super::locks::check_unused(tree)?;
        }
        if deleted == DeletedFiles::Needed {
            lacking.extend(self.restore_deleted(tree)?);
            lacking.extend(find_unsaved_changes(tree));
            let replaced = self.find_replaced_directories(tree, &lacking);
            lacking.extend(replaced);
        }
        lacking.extend(self.find_foreign(tree));
        let is_new = |entry: &TemporaryEntry| {
            entry.is_born_after(origin).unwrap_or_else(|| self.created.contains_key(&entry.path))
        };
        let partial = tree.temporary.iter().filter(|entry| entry.lacks_listed_files && is_new(entry));
        lacking.extend(partial.map(|entry| (entry.path.clone(), Obstacle::Partial)));
        Ok(lacking)
    }

    /// Returns the saved directories that the tree is in or has open, if another program has put others in their places.
    fn find_replaced_directories(&self, tree: &Description, known: &Lacking) -> Lacking {
        let saved_at = UNIX_EPOCH + Duration::from_millis(tree.origin.unix_ms + 1);
        let is_replaced = |(path, inode): &(&SavedPath, u64)| {
            let contains_it = |entry: &&TemporaryEntry| path.as_path().starts_with(entry.path.as_path());
            let is_another = |entry: &TemporaryEntry, found: fs::Metadata| {
                let is_new = found.created().is_ok_and(|birth| birth > saved_at);
                let is_foreign = match self.directories.get(*path) {
                    Some(restored) => *restored != identity(&found),
                    // A logout can delete the journal, so a restore may have created any entry that has not survived.
                    None => tree.origin.is_this_boot() || entry.is_born_after(&tree.origin) == Some(false),
                };
                let is_renamed =
                    || !tree.origin.is_this_boot() && entry.has_been_renamed(path.as_path(), *inode);
                found.is_dir()
                    && (is_new || found.ino() != *inode && tree.origin.is_this_boot())
                    && (is_foreign || is_renamed())
            };
            !known.iter().any(|(other, _)| path.as_path().starts_with(other.as_path()))
                && tree.temporary.iter().find(contains_it).is_some_and(|entry| {
                    fs::symlink_metadata(path.as_path()).is_ok_and(|found| is_another(entry, found))
                })
        };
        let paths: BTreeSet<&SavedPath> =
            tree.used_inodes().filter(is_replaced).map(|(path, _)| path).collect();
        paths.into_iter().map(|path| (path.clone(), Obstacle::OtherFile)).collect()
    }

    /// Returns the entries whose present state comes from the checkpoint, and has not survived the reboot on a disk.
    fn find_outdated(&self, tree: &Description) -> Lacking {
        // A clock that the reboot has set back can make a new file look old.
        let has_survived = |entry: &TemporaryEntry| {
            entry.is_born_after(&tree.origin) == Some(false) && !self.created.contains_key(&entry.path)
        };
        let saved =
            tree.temporary.iter().filter(|entry| !entry.items.is_empty() && !tree.origin.is_this_boot());
        let obstacle = |entry: &TemporaryEntry| {
            let is_missing = entry.may_be_used() && entry.path.as_path().symlink_metadata().is_err();
            (entry.path.clone(), if is_missing { Obstacle::Deleted } else { Obstacle::Outdated })
        };
        saved.filter(|entry| !has_survived(entry)).map(obstacle).collect()
    }

    /// Notes the entries of other users that the tree has used, and returns those that a reboot has taken away.
    fn find_foreign(&mut self, tree: &Description) -> Lacking {
        let (is_this_boot, mut lacking) = (tree.origin.is_this_boot(), Vec::new());
        for (path, entry) in &tree.foreign_temporary {
            let ForeignEntry::Owned { owner, has_files } = *entry else {
                lacking.extend((!is_this_boot).then(|| (path.clone(), Obstacle::Unsearched)));
                continue;
            };
            let is_emptied =
                |found: &fs::Metadata| !is_this_boot && has_files && !is_from_an_earlier_boot(found);
            match fs::symlink_metadata(path.as_path()) {
                Ok(found) if found.uid() == owner => {
                    self.guesses.insert((tree.origin.started_unix_ms, path.clone()));
                    lacking.extend(is_emptied(&found).then(|| (path.clone(), Obstacle::Emptied)));
                }
                _ if is_this_boot => {}
                Ok(found) if is_own(&found) => {
                    lacking.extend(is_emptied(&found).then(|| (path.clone(), Obstacle::Emptied)))
                }
                Ok(_) => lacking.push((path.clone(), Obstacle::Foreign)),
                Err(_) => lacking.push((path.clone(), Obstacle::Gone("another user's"))),
            }
        }
        lacking
    }

    /// Restores the entries of a checkpoint from an earlier boot. Adds the guessed ones that matter and stay missing to `lacking`.
    fn restore_after_reboot(
        &mut self,
        tree: &Description,
        deleted: DeletedFiles,
        lacking: &mut Lacking,
    ) -> Result<(), RestoreError> {
        let origin = &tree.origin;
        for (path, inode) in tree.used_inodes() {
            let survivor = find_surviving_directory(path.as_path(), inode);
            self.directories.extend(survivor.map(|found| (path.clone(), identity(&found))));
        }
        let entries = self.without_missing_guesses(&tree.temporary, origin, lacking);
        let guesses = tree.temporary.iter().filter(|entry| entry.guess.is_some());
        self.guesses.extend(guesses.map(|entry| (origin.started_unix_ms, entry.path.clone())));
        // Only a job keeps the files of a refused restore, so that no other user takes their names.
        if deleted == DeletedFiles::Named {
            self.check(&entries, origin)?;
        }
        // Format 1 has every file that its user has changed since the start.
        self.restore_entries(&entries, origin, tree.is_format_1().then_some(origin.started_unix_ms))
    }

    fn add_existed(&mut self, tree: &Description) {
        for path in &tree.existed_temporary {
            self.present.entry(tree.origin.key()).or_default().insert(path.clone());
        }
    }

    /// Returns whether a restore of this checkpoint has nothing left to undo for the entry.
    fn has_existed(&self, entry: &TemporaryEntry, origin: &Origin) -> bool {
        entry.items.first().is_some_and(|top| top.is_deleted)
            || self.present.get(&origin.key()).is_some_and(|paths| paths.contains(&entry.path))
    }

    /// Fails if an entry cannot be restored, so that a refusal can come before any change.
    fn check(&self, entries: &[&TemporaryEntry], origin: &Origin) -> Result<(), RestoreError> {
        entries.iter().try_for_each(|entry| {
            self.is_lost(entry, origin).map(drop).map_err(|obstacle| entry.failure(obstacle.into()))
        })
    }

    /// Restores the named entries that are gone and wanted, and those for which another checkpoint has stood in meanwhile.
    /// Returns the latter.
    fn restore_in_same_boot(
        &mut self,
        entries: &[TemporaryEntry],
        origin: &Origin,
        is_wanted: impl Fn(&TemporaryEntry) -> bool,
    ) -> Result<Vec<SavedPath>, RestoreError> {
        let (mut selected, mut recreated) = (Vec::new(), Vec::new());
        for entry in entries.iter().filter(|entry| entry.is_named) {
            let recreated_ms = self.recreated_unix_ms.get(&entry.path).copied().unwrap_or(0);
            let is_selected = match fs::symlink_metadata(entry.path.as_path()) {
                Ok(found) if !is_own(&found) => is_wanted(entry),
                Ok(found) if !entry.is_directory_born_after(&found, recreated_ms.max(origin.unix_ms)) => {
                    let has_stand_in = recreated_ms > origin.unix_ms;
                    recreated.extend((has_stand_in && !entry.items.is_empty()).then(|| entry.path.clone()));
                    has_stand_in && (!entry.items.is_empty() || is_wanted(entry))
                }
                _ if is_wanted(entry) => {
                    self.forget(&entry.path);
                    true
                }
                _ => false,
            };
            selected.extend(is_selected.then_some(entry));
        }
        if !selected.is_empty() {
            self.check(&selected, origin)?;
            self.restore_entries(&selected, origin, None)?;
        }
        Ok(recreated)
    }

    /// Returns the entries, except the guessed ones that cannot be restored. Adds those that matter to `lacking`.
    fn without_missing_guesses<'a>(
        &self,
        entries: &'a [TemporaryEntry],
        origin: &Origin,
        lacking: &mut Lacking,
    ) -> Vec<&'a TemporaryEntry> {
        let mut kept = Vec::new();
        for entry in entries {
            let is_foreign = || find(entry.path.as_path()).is_err().then_some(Obstacle::Foreign);
            match entry
                .guess
                .filter(|_| !self.has_existed(entry, origin))
                .and_then(|guess| Some((guess, self.is_lost(entry, origin).err().or_else(is_foreign)?)))
            {
                None => kept.push(entry),
                Some((Guess::Unlikely, _)) => {}
                Some((_, obstacle)) => lacking.push((entry.path.clone(), obstacle)),
            }
        }
        kept
    }

    /// Drops the records of an entry that has been deleted since they were made.
    fn forget(&mut self, entry: &SavedPath) {
        self.recreated_unix_ms.remove(entry);
        self.identities.remove(entry);
        self.whole.remove(entry);
        self.created.retain(|path, _| !path.as_path().starts_with(entry.as_path()));
        self.snapshots.iter_mut().for_each(|snapshot| _ = snapshot.entries.remove(entry));
    }

    /// Restores each entry that it can, and returns the first error.
    fn restore_entries(
        &mut self,
        entries: &[&TemporaryEntry],
        origin: &Origin,
        since_unix_ms: Option<u64>,
    ) -> Result<(), RestoreError> {
        let (mut lost, mut omitted, mut present, mut result) =
            (Vec::new(), BTreeSet::new(), Vec::new(), Ok(()));
        for entry in entries {
            match if self.has_existed(entry, origin) { Ok(false) } else { self.is_lost(entry, origin) } {
                Ok(true) => {
                    lost.push(*entry);
                    continue;
                }
                Ok(false) => present.push(*entry),
                Err(obstacle) => result = result.and(Err(entry.failure(obstacle.into()))),
            }
            omitted.insert(entry.path.clone());
        }
        let entries = lost.iter().flat_map(|entry| entry.decided_paths()).collect();
        let mut snapshot =
            Snapshot { boot: origin.boot(), since_unix_ms, unix_ms: origin.unix_ms, entries, omitted };
        self.remove_outdated(&snapshot, &lost);
        for entry in lost {
            match self.create_items(entry, &self.surviving_items(entry, origin), origin.unix_ms) {
                Ok(has_created) => {
                    if has_created {
                        self.note_recreated(entry);
                    }
                    self.whole
                        .extend((!entry.is_partial && !entry.lacks_listed_files).then(|| entry.path.clone()));
                    present.push(entry);
                }
                Err(error) => {
                    snapshot.omitted.insert(entry.path.clone());
                    result = result.and(Err(entry.failure(error)));
                }
            }
        }
        // What stands in for an entry without items is checked each time.
        let present = present.into_iter().filter(|entry| !entry.items.is_empty());
        self.present.entry(origin.key()).or_default().extend(present.map(|entry| entry.path.clone()));
        if !self.snapshots.contains(&snapshot) {
            self.snapshots.push(snapshot);
        }
        result
    }

    /// Returns whether the entry is not the one that the checkpoint has seen. Fails if it then cannot be restored.
    fn is_lost(&self, entry: &TemporaryEntry, origin: &Origin) -> Result<bool, Obstacle> {
        let is_found_by_search = matches!(entry.omission, Omission::Later | Omission::Unrecorded);
        // No file may stand in for this name, or another user could renew the hold with one.
        if is_found_by_search && entry.path.as_path().ends_with("*") {
            return Err(Obstacle::Unsearched);
        }
        match (fs::symlink_metadata(entry.path.as_path()), entry.omission()) {
            (Ok(found), _) if !is_own(&found) => Err(Obstacle::Foreign),
            (Ok(found), None) => Ok(self.created.contains_key(&entry.path)
                || entry.is_directory_born_after(&found, origin.unix_ms)),
            (Err(_), None) if entry.has_directory() => Ok(true),
            (Err(_), None) => Err(Obstacle::NoDirectory),
            // A login may have created it again, or another job a part of it.
            (Ok(found), Some(why)) if is_found_by_search => {
                let is_whole = self.whole.contains(&entry.path) || is_from_an_earlier_boot(&found);
                if is_whole { Ok(false) } else { Err(Obstacle::Gone(why)) }
            }
            (Ok(found), Some(_)) if self.identities.get(&entry.path) != Some(&identity(&found)) => Ok(false),
            (Ok(_), Some(why)) => Err(Obstacle::Replaced(why)),
            (Err(_), Some(why)) => Err(Obstacle::Gone(why)),
        }
    }

    /// Removes what older checkpoints have created, if it had been changed or deleted by the time of this one.
    fn remove_outdated(&mut self, snapshot: &Snapshot, entries: &[&TemporaryEntry]) {
        let items =
            entries.iter().flat_map(|entry| entry.items.iter().map(|item| (entry.path_of(&item.path), item)));
        let saved: BTreeMap<SavedPath, &TemporaryItem> = items.filter(|(_, item)| !item.is_deleted).collect();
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

    /// Returns the items that have not been deleted since the checkpoint, as far as the other checkpoints show.
    fn surviving_items<'a>(&self, entry: &'a TemporaryEntry, origin: &Origin) -> Vec<&'a TemporaryItem> {
        let (unix_ms, boot) = (origin.unix_ms, origin.boot());
        let is_deleted = |item: &TemporaryItem| {
            let path = entry.path_of(&item.path);
            item.is_deleted
                || self.created.get(&path).is_some_and(|(creator, _)| *creator != unix_ms)
                || self.snapshots.iter().any(|other| {
                    other.unix_ms > unix_ms && other.covers(path.as_path(), item.modified, &boot)
                })
        };
        entry.items.iter().filter(|item| !is_deleted(item)).collect()
    }

    /// Creates those of an entry's items that are missing, for the checkpoint of that time. Returns whether there were any.
    fn create_items(
        &mut self,
        entry: &TemporaryEntry,
        items: &[&TemporaryItem],
        unix_ms: u64,
    ) -> io::Result<bool> {
        let mut new_items = Vec::new();
        if let Err(error) = entry.create_missing(items, &mut new_items) {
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
            self.note_recreated(entry);
        }
        for path in items.iter().filter(|item| item.is_directory()).map(|item| entry.path_of(&item.path)) {
            let found = fs::symlink_metadata(path.as_path()).map(|found| identity(&found));
            self.directories.extend(found.map(|found| (path, found)));
        }
        // Children first, because creating them changes the time of their directory and needs its permission.
        let mut directories = new_items.iter().rev().filter(|(_, item)| item.is_directory());
        directories.try_for_each(|(path, item)| item.restore_attributes(path.as_path(), 0))?;
        Ok(!new_items.is_empty())
    }

    fn note_recreated(&mut self, entry: &TemporaryEntry) {
        self.recreated_unix_ms.entry(entry.path.clone()).or_insert(machine::clock::unix_ms() + 1);
    }
}

impl Origin {
    fn key(&self) -> (u64, u64) {
        (self.started_unix_ms, self.unix_ms)
    }
}

impl TemporaryEntry {
    fn failure(&self, error: io::Error) -> RestoreError {
        file_error("restore the temporary file", self.path.as_path())(error)
    }

    /// Only root can create the directory of a nested entry, as in `/tmp/user/1000`.
    pub(crate) fn has_directory(&self) -> bool {
        self.path.as_path().parent().is_some_and(Path::is_dir)
    }

    /// Returns whether the file that has the entry's name is newer than the checkpoint, or `None` without a birth time.
    fn is_born_after(&self, origin: &Origin) -> Option<bool> {
        let birth = fs::symlink_metadata(self.path.as_path()).and_then(|found| found.created()).ok()?;
        Some(birth > UNIX_EPOCH + Duration::from_millis(origin.unix_ms))
    }

    /// Returns whether a file or a directory that the tree uses is gone, and was at or below the entry.
    pub(crate) fn is_needed(&self, tree: &Description) -> bool {
        tree.used_paths().any(|path| path.starts_with(self.path.as_path()) && !path.exists())
    }

    /// Returns the paths at and below which the checkpoint has all files.
    fn decided_paths(&self) -> Vec<SavedPath> {
        let files = self.items.iter().filter(|item| !item.is_directory());
        if self.is_partial {
            files.map(|item| self.path_of(&item.path)).collect()
        } else {
            vec![self.path.clone()]
        }
    }

    /// Returns whether a directory at or below the entry has survived a reboot, and the entry has another name now.
    fn has_been_renamed(&self, directory: &Path, inode: u64) -> bool {
        let entry = self.path.as_path();
        let (Some(parent), Ok(below)) = (entry.parent(), directory.strip_prefix(entry)) else { return false };
        let has_it = |other: fs::DirEntry| {
            other.file_type().is_ok_and(|kind| kind.is_dir())
                && find_surviving_directory(&other.path().join(below), inode).is_some()
        };
        fs::read_dir(parent).is_ok_and(|others| others.flatten().any(has_it))
    }

    /// Detects that a login or another job has created the directory again, as with `mkdir -p /tmp/$USER`.
    fn is_directory_born_after(&self, found: &fs::Metadata, unix_ms: u64) -> bool {
        let time = UNIX_EPOCH + Duration::from_millis(unix_ms);
        found.is_dir() && !self.items.is_empty() && found.created().is_ok_and(|birth| birth > time)
    }
}
