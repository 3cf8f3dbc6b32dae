//! Takes a tree's file locks again.
//!
//! Another program may have had them since the checkpoint, and may take them at any moment until the tree has them. So the
//! files are compared once more after that. The restore never waits for a lock.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use machine::pid::HomePid;
use machine::sys::Errno;
use machine::user_files::PathFd;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, OFlags, flock};

use super::RestoreError;
use super::files::{FileState, file_error};
use super::process::EmptyProcess;
use crate::description::{Description, Lock, LockKind, SavedFile, SavedPath};

/// Fails if another program has changed a locked file, or holds a lock of the tree. This must precede the creation of any
/// file: an old journal beside a database that has changed since would corrupt it.
pub(super) fn check_unused(tree: &Description) -> Result<(), RestoreError> {
    let describe_change = |file: &SavedFile| match tree.state_of(file) {
        FileState::Unchanged => None,
        // It may be a temporary file.
        FileState::Unreadable(error) if error.kind() == io::ErrorKind::NotFound => None,
        state => Some(state.describe(file.path.as_path())),
    };
    let changed: Vec<String> =
        locks_by_file(tree).keys().filter_map(|file| describe_change(&tree.files[*file])).collect();
    if !changed.is_empty() {
        return Err(RestoreError::ChangedFiles(changed));
    }
    check_uncontested(tree)
}

fn locks_by_file(tree: &Description) -> BTreeMap<usize, BTreeSet<&Lock>> {
    let mut by_file: BTreeMap<usize, BTreeSet<&Lock>> = BTreeMap::new();
    for (file, lock) in tree.locks().filter(|(file, _)| tree.files[*file].is_needed()) {
        by_file.entry(file).or_default().insert(lock);
    }
    by_file
}

/// Returns whether a file has a format whose library locks it only for its own sake. Comparing it then shows all that another
/// holder can have done.
pub(super) fn guards_only_itself(path: &SavedPath) -> bool {
    database_of(path.as_path()).is_some() || has_magic(path.as_path(), HDF5_MAGIC)
}

/// Returns the SQLite database that a file is, or that it is a journal of.
pub(super) fn database_of(path: &Path) -> Option<&Path> {
    let name = path.as_os_str().as_bytes();
    let database = DATABASE_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix.as_bytes()));
    Some(Path::new(OsStr::from_bytes(database.unwrap_or(name))))
        .filter(|database| has_magic(database, SQLITE_MAGIC))
}

fn has_magic(path: &Path, magic: &[u8]) -> bool {
    PathFd::locate(path).is_ok_and(|found| starts_with(&found, magic))
}

fn starts_with(file: &PathFd, magic: &[u8]) -> bool {
    let mut start = vec![0; magic.len()];
    let mut read = || file.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?.read_exact_at(&mut start, 0);
    file.metadata().is_file() && read().is_ok() && start == magic
}

/// Fails if another program holds a lock of the tree.
pub(super) fn check_uncontested(tree: &Description) -> Result<(), RestoreError> {
    for (file, locks) in locks_by_file(tree) {
        let path = &tree.files[file].path;
        let found = PathFd::locate(path.as_path()).ok();
        let found = found.filter(|found| found.metadata().is_file() || found.metadata().is_dir());
        let opened = found.and_then(|found| found.reopen(OFlags::RDONLY | OFlags::NONBLOCK).ok());
        if opened.is_some_and(|opened| locks.iter().any(|lock| lock.is_contested(&opened))) {
            return Err(RestoreError::Locked(path.to_string()));
        }
    }
    Ok(())
}

/// Iterates over the locked files and open databases that have other inodes now. A program may compare those with the ones
/// that it has opened, as SQLite does before it writes. That holds no lock between two transactions.
pub(super) fn with_other_inodes(tree: &Description) -> impl Iterator<Item = &SavedPath> {
    let locked: BTreeSet<usize> = tree.locks().map(|(file, _)| file).collect();
    tree.files.iter().zip(&tree.inodes).enumerate().filter_map(move |(index, (file, inode))| {
        let is_locked = locked.contains(&index);
        (file.is_needed() && (is_locked || file.is_output())).then_some(())?;
        let found = PathFd::locate(file.path.as_path()).ok()?;
        let is_another = found.metadata().is_file() && found.metadata().ino() != *inode;
        (is_another && (is_locked || starts_with(&found, SQLITE_MAGIC))).then_some(&file.path)
    })
}

/// Lets the process `pid` take its locks through descriptor `fd`. It must not close any descriptor of that file afterwards.
/// The locks of the open file itself are taken only if it `is_first`.
pub(super) fn take(
    process: &mut EmptyProcess<'_>,
    (pid, fd, is_first): (HomePid, u32, bool),
    locks: &BTreeSet<Lock>,
    file: &SavedFile,
) -> Result<(), RestoreError> {
    let (leader, fd) = (&mut process.leader, u64::from(fd));
    let at = leader.reserved_region.scratch_address();
    for lock in locks {
        let (nr, command) = match lock.kind {
            LockKind::Process(holder) if holder == pid => (libc::SYS_fcntl, libc::F_SETLK),
            LockKind::OpenFile if is_first => (libc::SYS_fcntl, libc::F_OFD_SETLK),
            LockKind::Flock if is_first => (
                libc::SYS_flock,
                libc::LOCK_NB | if lock.is_exclusive { libc::LOCK_EX } else { libc::LOCK_SH },
            ),
            _ => continue,
        };
        // A `struct flock`.
        leader.write_scratch_words(&[lock.mode().unsigned_abs().into(), lock.start, lock.length, 0])?;
        match leader.remote.call(nr, [fd, command.unsigned_abs().into(), at])? {
            Ok(_) => {}
            Err(Errno(libc::EAGAIN | libc::EACCES)) => {
                return Err(RestoreError::Locked(file.path.to_string()));
            }
            Err(errno) => return Err(file_error("lock", file.path.as_path())(errno.into())),
        }
    }
    Ok(())
}

impl Lock {
    /// Excludes all other locks of `fcntl`.
    pub(super) const WHOLE_FILE: Lock =
        Lock { kind: LockKind::OpenFile, is_exclusive: true, start: 0, length: 0 };

    pub(super) fn range(&self) -> libc::flock {
        let (l_start, l_len) = (self.start.cast_signed(), self.length.cast_signed());
        libc::flock { l_type: self.mode(), l_whence: 0, l_start, l_len, l_pid: 0 }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the constants are below 4")]
    fn mode(&self) -> i16 {
        (if self.is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK }) as i16
    }

    /// Returns whether another program is known to hold a lock that excludes this one.
    pub(crate) fn is_contested(&self, file: &File) -> bool {
        if self.kind == LockKind::Flock {
            // There is no other way to ask. Closing the file releases the lock.
            let operation = if self.is_exclusive {
                FlockOperation::NonBlockingLockExclusive
            } else {
                FlockOperation::NonBlockingLockShared
            };
            return flock(file, operation) == Err(rustix::io::Errno::WOULDBLOCK);
        }
        let mut range = self.range();
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut range)).is_ok() && i32::from(range.l_type) != libc::F_UNLCK
    }
}

pub(super) const DATABASE_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

pub(super) const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
const HDF5_MAGIC: &[u8] = b"\x89HDF\r\n\x1a\n";
