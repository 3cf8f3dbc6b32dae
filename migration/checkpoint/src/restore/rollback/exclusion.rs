//! Keeps other programs from writing to an output between the last look at it and its truncation.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine::file_system::{Capability, FileSystem};
use machine::sys::lease;
use machine::user_files::PathFd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, OFlags, flock};

use super::guard::{Hold, OpenGuard};
use crate::description::Lock;
use crate::fingerprint;

/// The inode, size and modification time of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u64, u64, (i64, i64));

impl Version {
    pub(super) fn at(path: &Path) -> Option<Version> {
        path.symlink_metadata().ok().as_ref().map(Version::from)
    }
}

impl From<&Metadata> for Version {
    fn from(file: &Metadata) -> Version {
        Version(file.ino(), file.len(), fingerprint::modified(file))
    }
}

/// An output that no other program is known to use.
pub(super) struct Exclusion<'a> {
    /// The output, which is open for writing and locked.
    pub(super) file: File,
    /// Whether no other program can write to it. That cannot be known on a file server.
    pub(super) is_complete: bool,
    is_leased: bool,
    hold: Hold<'a>,
}

impl<'a> Exclusion<'a> {
    /// Fails if the file has a writer or a lock, or is not as it was when it was found.
    pub(super) fn take(found: &PathFd, guard: &'a OpenGuard) -> io::Result<Exclusion<'a>> {
        let (open, system) = (|access| found.reopen(access | OFlags::NONBLOCK), FileSystem::of_file(found));
        let hold = guard.hold(&open(OFlags::RDONLY)?)?;
        let file = open(OFlags::WRONLY)?;
        let is_leased = !hold.is_complete
            && system.has(Capability::LocalDirectories)
            && lease::take_write_lease(file.as_fd()).is_ok();
        lock(&file, system)?;
        if Version::from(&file.metadata()?) != found.metadata().into() {
            return Err(io::Error::other("another program is writing to it"));
        }
        Ok(Exclusion { file, is_complete: hold.is_complete || is_leased, is_leased, hold })
    }

    /// Must be called whenever the work on the file makes progress.
    pub(super) fn renew(&self) {
        // The kernel breaks a lease on time, whatever the progress.
        if !self.is_leased {
            self.hold.renew();
        }
    }

    /// Lets other programs open the file. It stays locked.
    pub(super) fn release(self) -> File {
        if self.is_leased {
            lease::release(self.file.as_fd());
        }
        self.file
    }
}

/// Takes both kinds of locks, as far as the file system has them. They last until the file is closed.
fn lock(file: &File, system: FileSystem) -> io::Result<()> {
    let check = |result: Result<(), Errno>| match result {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOSYS | Errno::EOPNOTSUPP) => Ok(()),
        Err(Errno::EAGAIN | Errno::EACCES) => Err(io::Error::other("another program has locked it")),
        Err(errno) => Err(io::Error::other(format!("cannot lock it: {}", errno.desc()))),
    };
    check(fcntl(file, FcntlArg::F_OFD_SETLK(&Lock::WHOLE_FILE.range())).map(drop))?;
    // NFS and SMB have one kind, so the two would exclude each other.
    if system.is_network() {
        return Ok(());
    }
    check(
        flock(file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|errno| Errno::from_raw(errno.raw_os_error())),
    )
}
