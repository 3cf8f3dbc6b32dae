//! Finds the directories and outputs of a tree whose paths now lead to other files, as after `mv a b; mkdir a`.
//!
//! A restore looks them up by path, and a directory has no content that would show the difference.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

use itertools::Itertools;
use machine::file_system::FileSystem::{self, Btrfs, Ext4, Nfs, Xfs, Zfs};
use machine::user_files::PathFd;

use crate::TEMPORARY_DIRECTORIES;
use crate::description::{Description, FileKind, Process, SavedFile, SavedPath};

impl Description {
    /// Returns a path that has been replaced while the processes exist, and so keep their inode numbers in use.
    pub(crate) fn first_replaced_path(&self) -> Option<&SavedPath> {
        let is_another = |(path, inode): &(&SavedPath, u64)| {
            PathFd::locate(path.as_path()).is_ok_and(|found| found.metadata().ino() != *inode)
        };
        let mut used = self.directory_inodes().chain(self.inodes_of(SavedFile::is_output));
        used.find(is_another).map(|(path, _)| path)
    }

    /// Iterates over the directories that are known to have been replaced. Temporary ones have their own rules.
    pub(crate) fn replaced_directories(&self) -> impl Iterator<Item = &SavedPath> {
        let (saved_at, is_this_boot) =
            (UNIX_EPOCH + Duration::from_millis(self.origin.unix_ms + 1), self.origin.is_this_boot());
        let is_replaced = move |(path, inode): &(&SavedPath, u64)| {
            let is_temporary = TEMPORARY_DIRECTORIES.iter().any(|top| path.as_path().starts_with(top));
            let Some(found) = PathFd::locate(path.as_path()).ok().filter(|_| !is_temporary) else {
                return false;
            };
            let has_stable_inodes = match FileSystem::of_file(&found) {
                Ext4 | Xfs | Btrfs | Zfs | Nfs => true,
                system => system == FileSystem::Tmpfs && is_this_boot,
            };
            // A new directory often gets the number of the one that was deleted.
            let is_new = found.metadata().created().is_ok_and(|birth| birth > saved_at);
            has_stable_inodes && (found.metadata().ino() != *inode || is_new)
        };
        self.directory_inodes().sorted().dedup().filter(is_replaced).map(|(path, _)| path)
    }

    /// Iterates over the working directories and the open ones. Format 1 has no inode numbers.
    fn directory_inodes(&self) -> impl Iterator<Item = (&SavedPath, u64)> {
        let settings = self.processes.iter().filter_map(Process::running).map(|process| &process.settings);
        let working = settings.filter_map(|settings| Some((&settings.directory, settings.directory_inode?)));
        working.chain(self.inodes_of(|file| file.kind == FileKind::Directory))
    }

    fn inodes_of(&self, is_wanted: fn(&SavedFile) -> bool) -> impl Iterator<Item = (&SavedPath, u64)> {
        let all = self.files.iter().zip(&self.inodes);
        all.filter(move |(file, _)| is_wanted(file)).map(|(file, inode)| (&file.path, *inode))
    }
}
