//! Checks the files of a checkpoint, opens them as the user, and creates those that were deleted.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use machine::procfs;
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create};

use super::RestoreError;
use crate::content::{Store, Stores};
use crate::description::{AreaOwner, Description, FileKind, SavedFile, SavedPath, Writes};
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
    /// The file is missing or inaccessible.
    Unreadable(io::Error),
}

impl SavedFile {
    /// Compares the file with what the checkpoint knows of it.
    #[must_use]
    pub fn state(&self) -> FileState {
        self.compare().unwrap_or_else(FileState::Unreadable)
    }

    fn compare(&self) -> io::Result<FileState> {
        if !self.is_needed() {
            return Ok(FileState::Unchanged);
        }
        let (path, metadata) = (self.path.as_path(), fs::metadata(self.path.as_path())?);
        Ok(match self.kind {
            FileKind::Regular { fingerprint, writes } if metadata.is_file() => {
                let open = || File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
                match fingerprint.compare(
                    &metadata,
                    fingerprint.digest.map(|_| open()).transpose()?.as_ref(),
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
}

impl<'a> Files<'a> {
    pub(super) fn check(tree: &'a Description, policy: GrownOutput) -> Result<Files<'a>, RestoreError> {
        let (mut changed, mut refused, mut grown) = (Vec::new(), Vec::new(), Vec::new());
        for (index, file) in tree.files.iter().enumerate() {
            match (file.state(), file.kind, policy) {
                (FileState::Unchanged, ..)
                | (
                    FileState::Grown(_),
                    FileKind::Regular { writes: Writes::Appended, .. },
                    GrownOutput::KeepAppended,
                ) => {}
                (FileState::Grown(_), FileKind::Regular { fingerprint, .. }, GrownOutput::Truncate) => {
                    grown.push((index, fingerprint.size));
                }
                (FileState::Grown(bytes), ..) => {
                    refused.push(format!("{} has grown by {bytes} bytes", file.path))
                }
                (FileState::Changed, ..) => changed.push(format!("{} has changed", file.path)),
                (FileState::Unreadable(error), ..) => changed.push(format!("{}: {error}", file.path)),
            }
        }
        for path in tree.directories_and_fifos() {
            changed.extend(fs::metadata(path.as_path()).err().map(|error| format!("{path}: {error}")));
        }
        changed.dedup();
        if !changed.is_empty() {
            return Err(RestoreError::ChangedFiles(changed));
        }
        if !refused.is_empty() {
            return Err(RestoreError::GrownFiles(refused));
        }
        Ok(Files { tree, grown, unlinked: HashMap::new() })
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
                let on_disk = on_disk.and_then(|directory| tempfile::tempfile_in(directory).ok());
                let file = on_disk.map_or_else(|| create_in_memory(path.as_path()), Ok)?;
                file.set_len(size)?;
                file.set_permissions(Permissions::from_mode(mode | 0o600))?;
                Ok((file.try_clone()?, file))
            };
            let (store, file) = create().map_err(file_error("create a copy of", path))?;
            stores.insert(AreaOwner::File(index), Store::File(store));
            self.unlinked.insert(index, file);
        }
        Ok(stores)
    }

    /// Opens the file with this index, with those of the `O_*` flags that neither create nor destroy anything.
    pub(super) fn open(&self, index: usize, flags: i32) -> Result<File, RestoreError> {
        let saved = &self.tree.files[index].path;
        let copy = self.unlinked.get(&index).map(procfs::fd_path);
        open_with_flags(copy.as_deref().unwrap_or(saved.as_path()), flags).map_err(file_error("open", saved))
    }

    pub(super) fn truncate_grown(&self) -> Result<(), RestoreError> {
        self.grown.iter().try_for_each(|(index, size)| {
            self.open(*index, libc::O_WRONLY)?
                .set_len(*size)
                .map_err(file_error("truncate", &self.tree.files[*index].path))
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
pub(super) fn file_error(action: &'static str, path: &SavedPath) -> impl FnOnce(io::Error) -> RestoreError {
    move |source| RestoreError::File { action, path: path.to_string(), source }
}

const RESTORED_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_DIRECT
    | libc::O_SYNC
    | libc::O_NOATIME
    | libc::O_NONBLOCK
    | libc::O_PATH;

const MEMFD_NAME_BYTES_MAX: usize = 249;
