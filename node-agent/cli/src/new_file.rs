//! A checkpoint or backup that is being written. It replaces the file at its path only when it is complete.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use machine::procfs;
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
    path: PathBuf,
    directory: PathBuf,
    /// The file's temporary name, on a file system that cannot do without one.
    name: Option<TempPath>,
}

impl NewFile {
    pub(super) fn create(path: &Path, kind: FileKind) -> io::Result<NewFile> {
        kind.check_replaceable(path)?;
        // The target of a symbolic link is replaced, and not the link.
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?.to_owned();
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
        Ok(NewFile { file, kind, path, directory, name })
    }

    /// Gives the synced file its name, durably.
    pub(super) fn commit(&mut self) -> io::Result<()> {
        self.kind.check_replaceable(&self.path)?;
        let link =
            |name: &Path| Ok(linkat(CWD, procfs::fd_path(&self.file), CWD, name, AtFlags::SYMLINK_FOLLOW)?);
        let name = match self.name.take() {
            Some(name) => name,
            None => Builder::new()
                .prefix(&self.kind.temporary_prefix())
                .make_in(&self.directory, link)?
                .into_temp_path(),
        };
        name.persist(&self.path)?;
        // The user may be unable to read the directory.
        File::open(&self.directory)
            .map_or_else(|_| Ok(rustix::fs::syncfs(&self.file)?), |opened| opened.sync_all())
    }
}

impl FileKind {
    fn check_replaceable(self, path: &Path) -> io::Result<()> {
        match open_regular(path) {
            Ok(file) if file.metadata()?.len() == 0 || (self.has_magic)(&file) => Ok(()),
            Ok(_) => Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("it exists, and is not a {}", self.name),
            )),
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && !path.as_os_str().as_encoded_bytes().ends_with(b"/") =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn temporary_prefix(self) -> String {
        format!(".homing-{}-", self.name)
    }
}

/// Opens a regular file for reading, and does not wait for a FIFO or a device.
pub(super) fn open_regular(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("not a regular file")) }
}
