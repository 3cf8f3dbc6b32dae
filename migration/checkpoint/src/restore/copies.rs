//! Creates the copies of a tree's deleted files and shared memory.

use std::cell::Cell;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use machine::procfs;
use machine::user_files::PathFd;
use migration::travel::name_caches::NssCache;
use rustix::fs::{MemfdFlags, Mode, OFlags, SealFlags, fcntl_setfl, memfd_create, openat};
use rustix::io::Errno;

use super::files::open_with_flags;
use crate::description::{FileKind, SavedFile};
use crate::unlinked::directories_for;

/// A file without a name.
#[derive(Debug)]
pub(super) struct FileCopy {
    pub(super) file: File,
    /// The first open file of a memfd is the only one that can write to it and still lets it be executed.
    is_memfd: bool,
    /// Whether a descriptor of the tree has got that open file.
    is_taken: Cell<bool>,
}

impl FileCopy {
    /// Creates the copy without its content. `root` is the tree's root directory, or `None` if the tree runs the file.
    pub(super) fn create(saved: &SavedFile, root: Option<&PathFd>) -> io::Result<FileCopy> {
        let FileKind::Unlinked { size, mode, is_memory } = saved.kind else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let (path, may_be_linked) =
            (saved.path.as_path(), saved.attributes.as_ref().is_some_and(|it| it.may_be_linked));
        let in_directory = match root {
            // Without a directory that the user can write to, no link could be made anyway.
            Some(root) if may_be_linked => create_linkable(path, root)?,
            Some(_) if !is_memory => {
                let directory = path.parent().and_then(|directory| PathFd::locate(directory).ok());
                directory.and_then(|directory| tempfile::tempfile_in(directory.proc_fd_path()).ok())
            }
            _ => None,
        };
        let is_memfd = in_directory.is_none();
        let file = in_directory.map_or_else(|| create_in_memory(saved), Ok)?;
        file.set_len(size)?;
        file.set_permissions(Permissions::from_mode(mode | 0o600))?;
        Ok(FileCopy { file, is_memfd, is_taken: Cell::new(false) })
    }

    pub(super) fn open(&self, flags: i32) -> io::Result<File> {
        if self.is_memfd && flags & libc::O_ACCMODE == libc::O_RDWR && !self.is_taken.replace(true) {
            fcntl_setfl(&self.file, OFlags::from_bits_retain(flags.cast_unsigned()))?;
            return self.file.try_clone();
        }
        open_with_flags(&procfs::fd_path(&self.file), flags)
    }

    /// Returns an open file for a writable mapping, if a new one would keep the copy from being executed.
    pub(super) fn for_writable_mapping(&self) -> Option<&File> {
        self.is_memfd.then_some(&self.file)
    }

    pub(super) fn finish(self, saved: &SavedFile) -> io::Result<()> {
        if let Some(cache) = saved.path.as_path().to_str().and_then(NssCache::from_path) {
            let mut header = [0; NSS_HEADER_BYTES];
            let length = self.file.read_at(&mut header, 0)?;
            cache.mark_header_unusable(&mut header);
            self.file.write_all_at(&header[..length], 0)?;
        }
        saved.attributes.iter().try_for_each(|attributes| attributes.apply(&self.file, self.is_memfd))
    }
}

/// A link cannot leave a mount, so the file is created through the tree's own mounts.
fn create_linkable(path: &Path, root: &PathFd) -> io::Result<Option<File>> {
    let open = |directory: &Path| {
        let (checked, reached) = (PathFd::locate(directory)?, root.open_in_root(directory)?);
        if checked.is_same_file(&reached) { Ok(reached) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    for directory in directories_for(path, open) {
        match openat(&directory, ".", flags, Mode::RUSR | Mode::WUSR) {
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::OPNOTSUPP) => {}
            created => return Ok(Some(created?.into())),
        }
    }
    Ok(None)
}

fn create_in_memory(saved: &SavedFile) -> io::Result<File> {
    let name = saved.memfd_name().unwrap_or(saved.path.as_path().file_name().unwrap_or_default().as_bytes());
    let create = |flags| {
        let flags = flags | MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        memfd_create(&name[..name.len().min(MEMFD_NAME_BYTES_MAX)], flags)
    };
    let is_sealed = saved.attributes.as_ref().is_some_and(|it| it.seals & SealFlags::EXEC.bits() != 0);
    // Linux before 6.3 lacks this flag, and the sysctl vm.memfd_noexec can forbid it.
    let executable = (!is_sealed).then(|| create(MemfdFlags::EXEC).ok()).flatten();
    Ok(executable.map_or_else(|| create(MemfdFlags::empty()), Ok)?.into())
}

const NSS_HEADER_BYTES: usize = 64;
const MEMFD_NAME_BYTES_MAX: usize = 249;
