//! Safe access to paths that another user controls.
//!
//! That user can replace any part of such a path between two system calls, for example a directory by a symbolic link. So
//! a path is resolved once, to a [`PathFd`], and every check and every use goes through that descriptor. There are three
//! ways to get one:
//!
//! - [`PathFd::open_beneath`] stays below a directory and follows no link;
//! - [`Entry::locate`] follows only the links with which no other user can mislead the caller;
//! - [`PathFd::resolve_as`] follows all links, as the kernel does for a user.
//!
//! [`Credentials::run_as`] runs any file operation with a user's permissions. A path that must be used by name has
//! to pass [`check_protected`].

use std::fs::{self, File, Metadata, ReadDir};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, readlinkat};

use crate::procfs;

mod credentials;
mod entry;
mod protected;

pub use credentials::{Credentials, is_machines_root};
pub use entry::{Entry, open_input, open_output};
pub use protected::{check_program, check_protected, reserve_directory, reserve_parent};

/// An `O_PATH` descriptor. It keeps referring to the same file whatever happens to its name, and opening it has no side
/// effects on a FIFO or device.
#[derive(Debug)]
pub struct PathFd {
    file: File,
    metadata: Metadata,
}

impl PathFd {
    /// Opens a path that only root can change.
    ///
    /// # Errors
    /// Returns the errors of open(2).
    pub fn open_trusted(path: &Path) -> io::Result<PathFd> {
        PathFd::open(CWD, path, OFlags::empty(), ResolveFlags::empty())
    }

    /// Opens a path below this directory. If its last component is a link, the handle refers to the link itself.
    ///
    /// # Errors
    /// Returns the errors of openat2(2): ELOOP if a directory component is a symlink, EXDEV if the path leaves this
    /// directory.
    pub fn open_beneath(&self, path: &Path) -> io::Result<PathFd> {
        PathFd::open(self.as_fd(), path, OFlags::NOFOLLOW, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)
    }

    /// Like [`PathFd::open_beneath`], but it enters no other mount.
    ///
    /// # Errors
    /// As for that function, and EXDEV at a mount point.
    pub fn open_on_same_mount(&self, path: &Path) -> io::Result<PathFd> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        PathFd::open(self.as_fd(), path, OFlags::NOFOLLOW, resolve)
    }

    /// Opens an absolute path, or one relative to this directory, as `user` would.
    ///
    /// Links such as `/proc/self/fd/N` are refused, since they would lead to the caller's own files.
    ///
    /// # Errors
    /// Returns the errors of openat2(2) and of [`Credentials::run_as`].
    pub fn resolve_as(&self, user: &Credentials, path: &Path) -> io::Result<PathFd> {
        user.run_as(|| PathFd::open(self.as_fd(), path, OFlags::empty(), ResolveFlags::NO_MAGICLINKS))
    }

    /// Opens an existing file like [`Entry::locate`].
    ///
    /// # Errors
    /// As for that function, and `NotFound`.
    pub fn locate(path: &Path) -> io::Result<PathFd> {
        Entry::locate(path)?.into_file()
    }

    /// Opens an absolute path as a process would whose root directory this is.
    ///
    /// # Errors
    /// Returns the errors of openat2(2).
    pub fn open_in_root(&self, path: &Path) -> io::Result<PathFd> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        loop {
            match PathFd::open(self.as_fd(), path, OFlags::empty(), resolve) {
                // Any rename on the machine disturbs the lookup of a `..`.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                opened => return opened,
            }
        }
    }

    /// Opens this file for I/O, with the permissions that the calling thread has now.
    ///
    /// # Errors
    /// Returns the errors of open(2).
    pub fn reopen(&self, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOCTTY | OFlags::CLOEXEC;
        Ok(rustix::fs::open(self.proc_fd_path(), flags, Mode::empty())?.into())
    }

    /// Returns the file's attributes at the time when it was opened.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Returns whether both refer to the same inode.
    #[must_use]
    pub fn is_same_file(&self, other: &PathFd) -> bool {
        (self.metadata.dev(), self.metadata.ino()) == (other.metadata.dev(), other.metadata.ino())
    }

    /// Returns the content of this symbolic link.
    ///
    /// # Errors
    /// Returns the errors of readlinkat(2).
    pub fn link_target(&self) -> io::Result<PathBuf> {
        Ok(std::ffi::OsString::from_vec(readlinkat(self, "", Vec::new())?.into_bytes()).into())
    }

    /// Lists this directory. Open its entries with [`PathFd::open_beneath`], not by their paths.
    ///
    /// # Errors
    /// Returns the errors of opendir(3).
    pub fn entries(&self) -> io::Result<ReadDir> {
        fs::read_dir(self.proc_fd_path())
    }

    /// Returns a `/proc/self/fd` path to this file, for calls that take no descriptor. It is valid for the lifetime of
    /// the handle.
    #[must_use]
    pub fn proc_fd_path(&self) -> PathBuf {
        procfs::fd_path(&self.file)
    }

    /// Returns the absolute path that the file has now, which contains no link.
    ///
    /// # Errors
    /// When readlink(2) fails.
    pub fn real_path(&self) -> io::Result<PathBuf> {
        self.proc_fd_path().read_link()
    }

    pub(crate) fn open(
        from: BorrowedFd<'_>,
        path: &Path,
        flags: OFlags,
        resolve: ResolveFlags,
    ) -> io::Result<PathFd> {
        let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
        let file = File::from(openat2(from, path, flags, Mode::empty(), resolve)?);
        Ok(PathFd { metadata: file.metadata()?, file })
    }
}

impl AsFd for PathFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl From<PathFd> for OwnedFd {
    fn from(handle: PathFd) -> OwnedFd {
        handle.file.into()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use rustix::io::Errno;
    use rustix::process::{getegid, geteuid, getgroups};

    use super::*;

    /// Creates a directory that contains `private/file`, and `link`, which points to `private`.
    fn tree() -> (tempfile::TempDir, PathFd) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        fs::create_dir(path.join("private")).unwrap();
        fs::write(path.join("private/file"), "").unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(path.join("private"), Permissions::from_mode(0o750)).unwrap();
        symlink("private", path.join("link")).unwrap();
        let top = PathFd::open_trusted(path).unwrap();
        (directory, top)
    }

    fn errno(result: io::Result<PathFd>) -> Option<Errno> {
        Errno::from_io_error(&result.err()?)
    }

    #[test]
    fn a_path_beneath_a_directory_follows_no_link() {
        let (_directory, top) = tree();
        assert!(top.open_beneath("private/file".as_ref()).unwrap().metadata().is_file());
        assert_eq!(top.open_beneath("link".as_ref()).unwrap().link_target().unwrap(), Path::new("private"));
        assert_eq!(errno(top.open_beneath("link/file".as_ref())), Some(Errno::LOOP));
        assert_eq!(errno(top.open_beneath("..".as_ref())), Some(Errno::XDEV));
    }

    #[test]
    #[ignore = "needs root"]
    fn links_are_followed_with_the_permissions_of_the_user() {
        let (_directory, top) = tree();
        let current_ids = || (geteuid(), getegid(), getgroups().unwrap());
        let (before, file) = (current_ids(), top.open_beneath("private/file".as_ref()).unwrap());
        let stranger = Credentials { uid: 4242, gid: 4242, groups: Vec::new() };
        let member = Credentials { groups: vec![getegid().as_raw()], ..stranger.clone() };
        assert_eq!(errno(top.resolve_as(&stranger, "link/file".as_ref())), Some(Errno::ACCESS));
        assert!(top.resolve_as(&member, "link/file".as_ref()).unwrap().is_same_file(&file));
        assert_eq!(errno(top.resolve_as(&stranger, &file.proc_fd_path())), Some(Errno::LOOP));
        assert_eq!(current_ids(), before);
    }
}
