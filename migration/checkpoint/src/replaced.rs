//! Finds the directories and outputs of a tree whose paths now lead to other files, as after `mv a b; mkdir a`.
//!
//! A restore looks them up by path, and no content shows the difference of a directory or of a copy.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

use itertools::Itertools;
use machine::file_system::FileSystem::{self, Btrfs, Ext4, Nfs, Xfs, Zfs};
use machine::user_files::PathFd;

use crate::TEMPORARY_DIRECTORIES;
use crate::description::{Description, FileKind, Process, SavedPath};

impl Description {
    /// Returns a path that has been replaced while the processes exist, and so keep their inode numbers in use.
    pub(crate) fn first_replaced_path(&self) -> Option<&SavedPath> {
        let is_another = |(path, inode): &(&SavedPath, u64)| {
            PathFd::locate(path.as_path()).is_ok_and(|found| found.metadata().ino() != *inode)
        };
        self.used_inodes().find(is_another).map(|(path, _)| path)
    }

    /// Iterates over the paths that are known to have been replaced. Temporary ones have their own rules.
    pub(crate) fn replaced_paths(&self) -> impl Iterator<Item = &SavedPath> {
        let (saved_at, is_this_boot) =
            (UNIX_EPOCH + Duration::from_millis(self.origin.unix_ms + 1), self.origin.is_this_boot());
        let is_replaced = move |(path, inode): &(&SavedPath, u64)| {
            let is_temporary = TEMPORARY_DIRECTORIES.iter().any(|top| path.as_path().starts_with(top));
            let Some(found) = PathFd::locate(path.as_path()).ok().filter(|_| !is_temporary) else {
                return false;
            };
            let system = FileSystem::of_file(&found);
            let has_stable_inodes = match system {
                Ext4 | Xfs | Btrfs | Zfs | Nfs => true,
                _ => system == FileSystem::Tmpfs && is_this_boot,
            };
            // A new file often gets the number of the one that was deleted. A server has another clock.
            let is_new = system != Nfs && found.metadata().created().is_ok_and(|birth| birth > saved_at);
            has_stable_inodes && (found.metadata().ino() != *inode || is_new)
        };
        self.used_inodes().sorted().dedup().filter(is_replaced).map(|(path, _)| path)
    }

    /// Iterates over the working directories, the open ones and the outputs. Format 1 has no inode numbers.
    pub(crate) fn used_inodes(&self) -> impl Iterator<Item = (&SavedPath, u64)> {
        let settings = self.processes.iter().filter_map(Process::running).map(|process| &process.settings);
        let working = settings.filter_map(|settings| Some((&settings.directory, settings.directory_inode?)));
        let files = self.files.iter().zip(&self.inodes);
        let files = files.filter(|(file, _)| file.kind == FileKind::Directory || file.is_output());
        working.chain(files.map(|(file, inode)| (&file.path, *inode)))
    }
}
