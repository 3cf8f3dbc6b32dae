//! Creates the temporary files of a checkpoint again, after a reboot or a cleaner has deleted them.
//!
//! A user's checkpoints from different times overlap, and may be restored in any order. The newest one that would have
//! saved a file decides whether it exists and what it holds. So a journal, which lasts for one boot, lists what each restore
//! has created. Any other file, and one that has been changed since, is left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::{Component, Path};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, mknodat, utimensat};
use serde::{Deserialize, Serialize};

use super::RestoreError;
use super::files::file_error;
use super::journal_file::{JOURNAL_PREFIX, open_journal};
use crate::description::{Boot, Description, FileKind, Origin, SavedPath, TemporaryEntry, TemporaryItem};
use crate::fingerprint::modified;
use crate::ownership::{self, is_own};

/// The files that one user's restores have created in this boot.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Journal {
    snapshots: Vec<Snapshot>,
    /// For each path that has been created, the time of its checkpoint, and its modification time.
    created: BTreeMap<SavedPath, (u64, (i64, i64))>,
}

/// The extent of the temporary files in one checkpoint.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Snapshot {
    boot: Boot,
    since_unix_ms: u64,
    unix_ms: u64,
    entries: BTreeSet<SavedPath>,
    /// The entries that were too large to be saved.
    omitted: BTreeSet<SavedPath>,
}

/// Which deleted temporary files are created again if the node has not rebooted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletedFiles {
    /// Those whose paths occur in the tree. Whatever has started it may have cleaned up after it.
    Named,
    /// Only those without which it cannot be restored, unless a cleaner may have run. Others may have released a lock or
    /// consumed a file meanwhile, as they could while it ran.
    Needed,
}

pub(super) fn restore(tree: &Description, deleted: DeletedFiles) -> Result<(), RestoreError> {
    if tree.origin.is_this_boot() {
        let age_ms = machine::clock::unix_ms().saturating_sub(tree.origin.unix_ms);
        let takes_all = deleted == DeletedFiles::Named || age_ms >= CLEANER_AGE_MS_MIN;
        let named =
            tree.temporary.iter().filter(|entry| entry.is_named && (takes_all || entry.is_needed(tree)));
        return Journal::default().restore(named, &tree.origin);
    }
    // `/dev/shm` may be missing or full. A single checkpoint needs no journal.
    let file = open_journal(Path::new("/dev/shm")).ok();
    let mut bytes = Vec::new();
    file.iter().try_for_each(|mut file| file.read_to_end(&mut bytes).map(drop))?;
    let mut journal: Journal = rmp_serde::from_slice(&bytes).unwrap_or_default();
    let restored = journal.restore(&tree.temporary, &tree.origin);
    if let Some(file) = file {
        file.write_all_at(&rmp_serde::to_vec(&journal).map_err(io::Error::other)?, 0)?;
    }
    restored
}

impl Snapshot {
    /// Returns whether the checkpoint has a file with this path and modification time, if that existed in this boot.
    fn covers(&self, path: &Path, (modified_s, _): (i64, i64), boot: &Boot) -> bool {
        let is_below = |entries: &BTreeSet<SavedPath>| {
            path.ancestors().any(|path| entries.contains(&path.to_owned().into()))
        };
        !is_below(&self.omitted)
            && (is_below(&self.entries)
                || boot.is_same(&self.boot) && modified_s >= (self.since_unix_ms / 1000).cast_signed())
    }
}

impl Journal {
    fn restore<'a>(
        &mut self,
        entries: impl IntoIterator<Item = &'a TemporaryEntry>,
        origin: &Origin,
    ) -> Result<(), RestoreError> {
        let entries: Vec<&TemporaryEntry> = entries.into_iter().collect();
        let paths = |is_omitted| {
            entries
                .iter()
                .filter(move |entry| entry.items.is_empty() == is_omitted)
                .map(|entry| entry.path.clone())
        };
        let snapshot = Snapshot {
            boot: origin.boot(),
            since_unix_ms: origin.started_unix_ms,
            unix_ms: origin.unix_ms,
            entries: paths(false).collect(),
            omitted: paths(true).collect(),
        };
        self.remove_outdated(&snapshot, &entries);
        if !self.snapshots.contains(&snapshot) {
            self.snapshots.push(snapshot);
        }
        let mut restore = |entry: &TemporaryEntry| self.restore_entry(entry, origin);
        entries.iter().try_for_each(|entry| {
            restore(entry).map_err(file_error("restore the temporary file", &entry.path))
        })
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
            match (fs::symlink_metadata(path.as_path()).ok().filter(|_| is_candidate), saved.get(path)) {
                (Some(found), item) if found.is_dir() => {
                    item.is_none() && fs::remove_dir(path.as_path()).is_ok()
                }
                (Some(found), Some(item))
                    if item.modified == time && (!found.is_file() || item.has_size(found.len())) =>
                {
                    false
                }
                (Some(found), _) => modified(&found) == time && fs::remove_file(path.as_path()).is_ok(),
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
        let (unix_ms, foreign) = (origin.unix_ms, || io::Error::other("it now belongs to another user"));
        // A login or another job may have created the directory again, as with `mkdir -p /tmp/$USER`.
        let is_new_directory = |found: &fs::Metadata| {
            let saved_at = UNIX_EPOCH + Duration::from_millis(unix_ms);
            found.is_dir() && !entry.items.is_empty() && found.created().is_ok_and(|birth| birth > saved_at)
        };
        match fs::symlink_metadata(entry.path.as_path()) {
            Ok(found) if !is_own(&found) => return Err(foreign()),
            // It has survived the reboot.
            Ok(found) if !self.created.contains_key(&entry.path) && !is_new_directory(&found) => {
                return Ok(());
            }
            _ if entry.items.is_empty() => {
                let why = "it is gone, and was too large to be saved; put it back, or an empty file if the program does not need it";
                return Err(io::Error::other(why));
            }
            _ => {}
        }
        let (mut new_items, boot) = (Vec::new(), origin.boot());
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
                        return Err(foreign());
                    }
                    continue;
                }
                created => created?,
            }
            self.created.insert(path.clone(), (unix_ms, item.modified));
            new_items.push((path, item));
        }
        // Children first, because creating them changes the time of their directory and needs its permission.
        new_items.iter().rev().try_for_each(|(path, item)| item.restore_attributes(path.as_path()))
    }
}

impl TemporaryEntry {
    /// Returns whether the entry is gone, although the tree has a file or a directory at or below it in use.
    fn is_needed(&self, tree: &Description) -> bool {
        let linked = tree.files.iter().filter(|file| !matches!(file.kind, FileKind::Unlinked { .. }));
        let mut used = linked.map(|file| &file.path).chain(tree.directories_and_fifos());
        !self.path.as_path().exists() && used.any(|path| path.as_path().starts_with(self.path.as_path()))
    }

    fn path_of(&self, relative: &SavedPath) -> SavedPath {
        self.path.as_path().with_file_name(relative.as_path()).into()
    }
}

impl TemporaryItem {
    fn has_size(&self, bytes: u64) -> bool {
        self.original.is_some() || self.content.len() as u64 == bytes
    }

    /// Creates the item atomically.
    fn create(&self, path: &Path, entry: &TemporaryEntry) -> io::Result<()> {
        match FileType::from_raw_mode(self.mode) {
            FileType::Directory => DirBuilder::new().mode(0o700).create(path),
            FileType::Symlink => symlink(std::ffi::OsStr::from_bytes(&self.content), path),
            FileType::Fifo => Ok(mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0)?),
            _ if let Some(original) = &self.original => {
                fs::hard_link(entry.path_of(original).as_path(), path)
            }
            _ if path.try_exists()? => Err(io::ErrorKind::AlreadyExists.into()),
            _ => {
                let directory = path.parent().ok_or(io::ErrorKind::InvalidData)?;
                let mut file = tempfile::Builder::new().prefix(JOURNAL_PREFIX).tempfile_in(directory)?;
                file.write_all(&self.content)?;
                Ok(file.persist_noclobber(path).map(drop)?)
            }
        }
    }

    fn restore_attributes(&self, path: &Path) -> io::Result<()> {
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            ownership::set_group_and_mode(path, self.group, self.mode & 0o1777)?;
        }
        let time = Timespec { tv_sec: self.modified.0, tv_nsec: self.modified.1 };
        Ok(utimensat(
            CWD,
            path,
            &Timestamps { last_access: time, last_modification: time },
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}

/// The age below which the cleaners of `/tmp` usually delete nothing: a day.
const CLEANER_AGE_MS_MIN: u64 = 24 * 3_600_000;

#[cfg(test)]
mod tests {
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
                content,
            }
        };
        let files = files
            .iter()
            .map(|(name, second)| item(Path::new("work").join(name), libc::S_IFREG | 0o600, *second));
        let items = [item("work".into(), libc::S_IFDIR | 0o700, 1)].into_iter().chain(files).collect();
        [TemporaryEntry { path: root.join("work").into(), items, is_named: true }]
    }

    fn saved_at(unix_ms: u64) -> Origin {
        Origin { started_unix_ms: 1000, unix_ms, init_start_ticks: Some(1), ..Origin::default() }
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
                journal.restore(*entries, origin).unwrap();
            }
            assert_eq!(listing(root.path()), ["file 2"], "{order:?}");
        }
    }

    fn listing(root: &Path) -> Vec<String> {
        let describe = |file: fs::DirEntry| {
            format!("{} {}", file.file_name().display(), fs::read_to_string(file.path()).unwrap())
        };
        let files: BTreeSet<String> =
            fs::read_dir(root.join("work")).unwrap().flatten().map(describe).collect();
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
}
