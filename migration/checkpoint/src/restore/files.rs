//! Checks the files of a checkpoint, opens them as the user, and creates those that were deleted.
//!
//! The tree may need nearly all descriptors that its user can have, so the checked files are not held open. Each descriptor
//! that the tree gets is compared with the file that has been checked instead.

use std::collections::HashMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;

use itertools::Itertools;
use machine::procfs;
use machine::user_files::PathFd;
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};

use super::RestoreError;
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

    /// Opens what is now at a used path, unless its owner or mode show that it is another file.
    fn pin(&self, path: &Path, is_written: bool) -> Result<PathFd, FileState> {
        let found = PathFd::locate(path).map_err(FileState::Unreadable)?;
        self.ownership_change(path, &found, is_written).map_or(Ok(found), |how| Err(FileState::Replaced(how)))
    }
}

impl FileState {
    fn describe(&self, path: &Path) -> String {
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
    unlinked: HashMap<usize, File>,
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
        let (mut changed, mut refused, mut grown) = (Vec::new(), Vec::new(), Vec::new());
        let mut checked = HashMap::new();
        for (index, file) in tree.files.iter().enumerate().filter(|(_, file)| file.is_needed()) {
            let path = file.path.as_path();
            let state = match tree.pin(path, file.is_output()) {
                Ok(found) => {
                    checked.insert(path, identity(found.metadata()));
                    file.compare(&found)
                }
                Err(state) => state,
            };
            match (state, file.kind, policy) {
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
        Ok(Files { tree, grown, unlinked: HashMap::new(), checked })
    }

    fn is_checked(&self, path: &Path, found: &Metadata) -> bool {
        // The inode numbers of `/proc` change, and a PID namespace has a `/proc` of its own.
        self.checked.get(path) == Some(&identity(found)) || path.starts_with("/proc")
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

    /// Creates the files that were deleted, still without their content.
    pub(super) fn create_unlinked(&mut self) -> Result<Stores, RestoreError> {
        let mut stores = Stores::default();
        for (index, SavedFile { path, kind }) in self.tree.files.iter().enumerate() {
            let FileKind::Unlinked { size, mode, is_memory } = *kind else { continue };
            // A file that is open for writing cannot be executed, unless it is a memfd.
            let is_executed =
                self.tree.processes.iter().filter_map(|one| one.running()).any(|one| one.executable == index);
            let create = || {
                let on_disk = path.as_path().parent().filter(|_| !is_memory && !is_executed);
                let on_disk = on_disk.and_then(|directory| PathFd::locate(directory).ok());
                let on_disk =
                    on_disk.and_then(|directory| tempfile::tempfile_in(directory.proc_fd_path()).ok());
                let file = on_disk.map_or_else(|| create_in_memory(path.as_path()), Ok)?;
                file.set_len(size)?;
                file.set_permissions(Permissions::from_mode(mode | 0o600))?;
                Ok((file.try_clone()?, file))
            };
            let (store, file) = create().map_err(file_error("create a copy of", path.as_path()))?;
            stores.insert(AreaOwner::File(index), Store::File(store));
            self.unlinked.insert(index, file);
        }
        Ok(stores)
    }

    /// Opens the file with this index, with those of the `O_*` flags that neither create nor destroy anything.
    pub(super) fn open(&self, index: usize, flags: i32) -> Result<File, RestoreError> {
        let path = self.tree.files[index].path.as_path();
        let opened = match self.unlinked.get(&index) {
            Some(copy) => open_with_flags(&procfs::fd_path(copy), flags),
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

fn create_in_memory(path: &Path) -> io::Result<File> {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let name = name.strip_prefix(b"memfd:").unwrap_or(name);
    Ok(memfd_create(&name[..name.len().min(MEMFD_NAME_BYTES_MAX)], MemfdFlags::CLOEXEC)?.into())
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

const MEMFD_NAME_BYTES_MAX: usize = 249;
