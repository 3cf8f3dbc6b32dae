//! Checks the files of a checkpoint, opens them as the user, and creates those that were deleted.
//!
//! The tree may need nearly all descriptors that its user can have, so the checked files are not held open. Each descriptor
//! that the tree gets is compared with the file that has been checked instead.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::SystemTime;

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::user_files::PathFd;
use rustix::fs::{Mode, OFlags};

use super::RestoreError;
use super::copies::FileCopy;
use crate::content::{Store, Stores};
use crate::description::{AreaOwner, Description, FileKind, Ownership, SavedFile, Writes};
use crate::fingerprint::Difference;

/// The policy for an output that has grown since the checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrownOutput {
    /// Refuse the restore.
    Refuse,
    /// Discard the new bytes.
    Truncate,
    /// Refuse, unless the tree only appends. This is for a tree that cannot have written those bytes itself.
    KeepAppended,
}

/// How a file that a checkpoint needs has changed.
#[derive(Debug)]
pub enum FileState {
    /// The file is unchanged.
    Unchanged,
    /// The file is an output, and has this many more bytes.
    Grown(u64),
    /// The file has other content, or another type.
    Changed,
    /// The file has another owner or mode, as this predicate says.
    Replaced(String),
    /// The file is missing or inaccessible.
    Unreadable(io::Error),
}

impl Description {
    /// Compares one of the files with what the checkpoint knows of it.
    #[must_use]
    pub fn state_of(&self, file: &SavedFile) -> FileState {
        self.pin(file.path.as_path(), file.is_output())
            .map_or_else(|state| state, |found| file.compare(&found))
    }

    /// Describes a file that would keep a frozen job from being restored exactly now.
    pub(crate) fn first_changed_file(&self) -> Option<String> {
        let Err(error) = Files::check_except(self, GrownOutput::KeepAppended, &self.replaceable_files())
        else {
            return self.first_replaced_path().map(|path| format!("{path} has been replaced"));
        };
        match error {
            RestoreError::ChangedFiles(files) | RestoreError::GrownFiles(files) => files.into_iter().next(),
            other => Some(other.to_string()),
        }
    }

    /// Opens what is now at a used path, unless its owner or mode show that it is another file.
    pub(super) fn pin(&self, path: &Path, is_written: bool) -> Result<PathFd, FileState> {
        let found = PathFd::locate(path).map_err(FileState::Unreadable)?;
        self.ownership_change(path, &found, is_written).map_or(Ok(found), |how| Err(FileState::Replaced(how)))
    }
}

impl FileState {
    pub(super) fn describe(&self, path: &Path) -> String {
        let path = path.display();
        match self {
            FileState::Unchanged => format!("{path} is unchanged"),
            FileState::Grown(bytes) => format!("{path} has grown by {bytes} bytes"),
            FileState::Changed => format!("{path} has changed"),
            FileState::Replaced(how) => format!("{path} {how}"),
            FileState::Unreadable(error) => format!("{path}: {error}"),
        }
    }
}

impl SavedFile {
    fn compare(&self, found: &PathFd) -> FileState {
        self.try_compare(found).unwrap_or_else(FileState::Unreadable)
    }

    fn try_compare(&self, found: &PathFd) -> io::Result<FileState> {
        let metadata = found.metadata();
        Ok(match self.kind {
            FileKind::Regular { fingerprint, writes } if metadata.is_file() => {
                let open = |_| found.reopen(OFlags::RDONLY | OFlags::NONBLOCK);
                match fingerprint.compare(
                    metadata,
                    fingerprint.digest.map(open).transpose()?.as_ref(),
                    writes,
                )? {
                    Difference::None => FileState::Unchanged,
                    Difference::Grown => FileState::Grown(metadata.len() - fingerprint.size),
                    Difference::Changed => FileState::Changed,
                }
            }
            FileKind::Directory if metadata.is_dir() => FileState::Unchanged,
            FileKind::Special => FileState::Unchanged,
            _ => FileState::Changed,
        })
    }
}

/// The files of a checkpoint, all of which are usable.
#[derive(Debug)]
pub(super) struct Files<'a> {
    tree: &'a Description,
    /// The outputs to truncate, and their sizes.
    grown: Vec<(usize, u64)>,
    policy: GrownOutput,
    unlinked: HashMap<usize, FileCopy>,
    /// The file that has been checked at each used path.
    checked: HashMap<&'a Path, Identity>,
}

/// A device and an inode, with what tells the file from another that reuses the inode.
type Identity = (u64, u64, Ownership, Option<SystemTime>);

fn identity(file: &Metadata) -> Identity {
    (file.dev(), file.ino(), Ownership::of(file), file.created().ok())
}

impl<'a> Files<'a> {
    pub(super) fn check(tree: &'a Description, policy: GrownOutput) -> Result<Files<'a>, RestoreError> {
        Files::check_except(tree, policy, &BTreeSet::new())
    }

    fn check_except(
        tree: &'a Description,
        policy: GrownOutput,
        skipped: &BTreeSet<usize>,
    ) -> Result<Files<'a>, RestoreError> {
        let (mut changed, mut refused, mut grown) = (Vec::new(), Vec::new(), Vec::new());
        let mut checked = HashMap::new();
        let locked: HashSet<usize> = tree.locks().map(|(file, _)| file).collect();
        let watched: HashSet<usize> = tree.watched_files().collect();
        for (index, file) in
            tree.files.iter().enumerate().filter(|(index, file)| file.is_needed() && !skipped.contains(index))
        {
            let path = file.path.as_path();
            let state = match tree.pin(path, file.is_output()) {
                Ok(found) => {
                    checked.insert(path, identity(found.metadata()));
                    file.compare(&found)
                }
                Err(state) => state,
            };
            match (state, file.kind, policy) {
                // The new bytes may be those of a program that has had the lock. A watch would miss them.
                (state @ FileState::Grown(_), ..)
                    if locked.contains(&index)
                        || watched.contains(&index) && policy == GrownOutput::KeepAppended =>
                {
                    changed.push(state.describe(path));
                }
                (FileState::Unchanged, ..)
                | (
                    FileState::Grown(_),
                    FileKind::Regular { writes: Writes::Appended, .. },
                    GrownOutput::KeepAppended,
                ) => {}
                (FileState::Grown(_), FileKind::Regular { fingerprint, .. }, GrownOutput::Truncate) => {
                    grown.push((index, fingerprint.size));
                }
                (state @ FileState::Grown(_), ..) => refused.push(state.describe(path)),
                (state, ..) => changed.push(state.describe(path)),
            }
        }
        let others =
            tree.directories().map(|path| (path, false)).chain(tree.fifos().map(|path| (path, true)));
        for (path, is_fifo) in others.unique() {
            let has_kind =
                |found: &Metadata| if is_fifo { found.file_type().is_fifo() } else { found.is_dir() };
            match tree.pin(path, is_fifo) {
                Ok(found) if has_kind(found.metadata()) => {
                    _ = checked.insert(path, identity(found.metadata()))
                }
                Ok(_) => changed.push(FileState::Changed.describe(path)),
                Err(state) => changed.push(state.describe(path)),
            }
        }
        if !changed.is_empty() {
            return Err(RestoreError::ChangedFiles(changed));
        }
        if !refused.is_empty() {
            return Err(RestoreError::GrownFiles(refused));
        }
        Ok(Files { tree, grown, policy, unlinked: HashMap::new(), checked })
    }

    fn is_checked(&self, path: &Path, found: &Metadata) -> bool {
        self.has_identity(path, &identity(found))
    }

    fn has_identity(&self, path: &Path, found: &Identity) -> bool {
        // The inode numbers of `/proc` change, and a PID namespace has a `/proc` of its own.
        self.checked.get(path) == Some(found) || path.starts_with("/proc")
    }

    /// Opens a used path, and fails unless it still leads to the file that has been checked.
    pub(super) fn pinned(&self, path: &Path) -> io::Result<PathFd> {
        let found = PathFd::locate(path)?;
        if self.is_checked(path, found.metadata()) {
            return Ok(found);
        }
        Err(io::Error::other("it has been replaced during the restore"))
    }

    /// Fails unless a directory that had to be reached by its path, through the tree's own mounts, is the checked one.
    pub(super) fn verify_directory(&self, path: &Path, reached: &Path) -> Result<(), RestoreError> {
        if self.is_checked(path, &fs::metadata(reached)?) {
            return Ok(());
        }
        Err(RestoreError::ChangedFiles(vec![FileState::Changed.describe(path)]))
    }

    /// Creates those of these files that were deleted, still without their content.
    pub(super) fn copy_executables(
        &mut self,
        executables: &[usize],
        stores: &mut Stores,
    ) -> Result<(), RestoreError> {
        executables.iter().try_for_each(|index| self.copy(*index, None, stores))
    }

    /// Creates the other files that were deleted, for the tree of `program`.
    pub(super) fn copy_other_files(
        &mut self,
        program: LocalPid,
        stores: &mut Stores,
    ) -> Result<(), RestoreError> {
        let root = PathFd::open_trusted(format!("/proc/{program}/root").as_ref())?;
        (0..self.tree.files.len()).try_for_each(|index| self.copy(index, Some(&root), stores))
    }

    fn copy(&mut self, index: usize, root: Option<&PathFd>, stores: &mut Stores) -> Result<(), RestoreError> {
        let saved = &self.tree.files[index];
        if !saved.is_needed() && !self.unlinked.contains_key(&index) {
            let copy = FileCopy::create(saved, root)
                .map_err(file_error("create a copy of", saved.path.as_path()))?;
            stores.insert(AreaOwner::File(index), Store::File(copy.file.try_clone()?));
            self.unlinked.insert(index, copy);
        }
        Ok(())
    }

    /// Completes the copies. Now that the tree has its locks and watches, it also checks the other files once more.
    pub(super) fn finish(&mut self) -> Result<(), RestoreError> {
        let tree = self.tree;
        for (index, copy) in self.unlinked.drain() {
            let saved = &tree.files[index];
            copy.finish(saved).map_err(file_error("restore the attributes of", saved.path.as_path()))?;
        }
        if tree.locks().next().is_none() && tree.watched_files().next().is_none() {
            return Ok(());
        }
        let again = Files::check(tree, self.policy)?;
        if let Some((path, _)) = again.checked.iter().find(|(path, found)| !self.has_identity(path, found)) {
            return Err(RestoreError::ChangedFiles(vec![FileState::Changed.describe(path)]));
        }
        self.grown = again.grown;
        Ok(())
    }

    pub(super) fn open_for_mapping(&self, index: usize, may_write: bool) -> Result<File, RestoreError> {
        match self.unlinked.get(&index).and_then(FileCopy::for_writable_mapping) {
            Some(first) if may_write => Ok(first.try_clone()?),
            _ => self.open(index, if may_write { libc::O_RDWR } else { libc::O_RDONLY }),
        }
    }

    /// Opens the file with this index, with those of the `O_*` flags that neither create nor destroy anything.
    pub(super) fn open(&self, index: usize, flags: i32) -> Result<File, RestoreError> {
        let path = self.tree.files[index].path.as_path();
        let opened = match self.unlinked.get(&index) {
            Some(copy) => copy.open(flags),
            None => self.pinned(path).and_then(|file| open_with_flags(&file.proc_fd_path(), flags)),
        };
        opened.map_err(file_error("open", path))
    }

    pub(super) fn truncate_grown(&self) -> Result<(), RestoreError> {
        self.grown.iter().try_for_each(|(index, size)| {
            self.open(*index, libc::O_WRONLY)?
                .set_len(*size)
                .map_err(file_error("truncate", self.tree.files[*index].path.as_path()))
        })
    }
}

/// Opens a file without waiting, even if it is a FIFO.
pub(super) fn open_with_flags(path: &Path, flags: i32) -> io::Result<File> {
    let flags = OFlags::from_bits_retain((flags & RESTORED_FLAGS).cast_unsigned());
    let opened =
        rustix::fs::open(path, flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
    if !flags.intersects(OFlags::NONBLOCK | OFlags::PATH) {
        rustix::io::ioctl_fionbio(&opened, false)?;
    }
    Ok(opened.into())
}

/// Returns a function that adds the action and the path to an error.
pub(super) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    move |source| RestoreError::File { action, path: path.display().to_string(), source }
}

const RESTORED_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_DIRECT
    | libc::O_SYNC
    | libc::O_NOATIME
    | libc::O_NONBLOCK
    | libc::O_PATH;
