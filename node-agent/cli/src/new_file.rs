//! A checkpoint or backup that is being written. It replaces the file at its path only when it is complete.
//!
//! The path is resolved once, so a user who controls a part of it cannot redirect the file.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use machine::procfs;
use machine::user_files::{Entry, PathFd, open_input};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use tempfile::{Builder, TempPath};

/// The files that may be replaced, besides empty ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileKind {
    /// A noun such as `checkpoint`.
    pub(super) name: &'static str,
    pub(super) has_magic: fn(&File) -> bool,
}

#[derive(Debug)]
pub(super) struct NewFile {
    pub(super) file: File,
    kind: FileKind,
    /// The file's temporary name, on a file system that cannot do without one. It leads through `entry`, so it is
    /// dropped first.
    name: Option<TempPath>,
    entry: Entry,
}

impl NewFile {
    pub(super) fn create(path: &Path, kind: FileKind) -> io::Result<NewFile> {
        // The target of a symbolic link is replaced, and not the link.
        let entry = Entry::locate(path)?;
        entry.file().map_or(Ok(()), |old| kind.check_replaceable(old))?;
        let directory = entry.directory().proc_fd_path();
        let (file, name) =
            match open(&directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)
            {
                Err(rustix::io::Errno::OPNOTSUPP) => {
                    let (file, name) =
                        Builder::new().prefix(&kind.temporary_prefix()).tempfile_in(&directory)?.into_parts();
                    (file, Some(name))
                }
                opened => (File::from(opened?), None),
            };
        // A file system without modes has the ones that its user has mounted it with.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
        Ok(NewFile { file, kind, name, entry })
    }

    /// Gives the synced file its name, durably.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        match self.entry.look_up_again() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            old => self.kind.check_replaceable(&old?)?,
        }
        let directory = self.entry.directory().proc_fd_path();
        let link =
            |name: &Path| Ok(linkat(CWD, procfs::fd_path(&self.file), CWD, name, AtFlags::SYMLINK_FOLLOW)?);
        let name = match self.name.take() {
            Some(name) => name,
            None => Builder::new()
                .prefix(&self.kind.temporary_prefix())
                .make_in(&directory, link)?
                .into_temp_path(),
        };
        name.persist(self.entry.proc_fd_path())?;
        // The user may be unable to read the directory.
        File::open(&directory)
            .map_or_else(|_| Ok(rustix::fs::syncfs(&self.file)?), |opened| opened.sync_all())
    }
}

impl FileKind {
    fn check_replaceable(self, old: &PathFd) -> io::Result<()> {
        if !old.metadata().is_file() {
            return Err(not_regular());
        }
        if old.metadata().len() == 0 || (self.has_magic)(&old.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("it exists, and is not a {}", self.name)))
    }

    fn temporary_prefix(self) -> String {
        format!(".homing-{}-", self.name)
    }
}

/// Opens a regular file for reading, and does not wait for a FIFO or a device.
pub(super) fn open_regular(path: &Path) -> io::Result<File> {
    let file = open_input(path, OFlags::RDONLY | OFlags::NONBLOCK)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(not_regular()) }
}

fn not_regular() -> io::Error {
    io::Error::other("not a regular file")
}
