//! Keeps other programs from writing to an output between the last look at it and its truncation.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use machine::file_system::{Capability, FileSystem};
use machine::sys::lease;
use machine::user_files::PathFd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, OFlags, flock};

use super::OpenGuard;
use crate::description::Lock;

/// Lets `change` work on the file `found`, which must be as it was when it was found. Returns it, open for writing and locked.
/// `change` must call its second argument whenever it makes progress.
///
/// Only a lock reaches the other clients of a file server. Without locks, their writes and the program's own can overwrite
/// each other anyway.
pub(super) fn change_alone(
    found: &PathFd,
    guard: &OpenGuard,
    change: impl FnOnce(&File, &dyn Fn()) -> io::Result<()>,
) -> io::Result<File> {
    let (open, system) = (|access| found.reopen(access | OFlags::NONBLOCK), FileSystem::of_file(found));
    let is_local = system.has(Capability::LocalDirectories);
    // FUSE can have an inode for each name.
    if !is_local && !system.is_network() && found.metadata().nlink() > 1 {
        return Err(io::Error::other(
            "other programs could write to it by its other names; remove those until the job runs",
        ));
    }
    let hold = guard.hold(&open(OFlags::RDONLY)?)?;
    let file = open(OFlags::WRONLY)?;
    let is_leased = !hold.delays_opens && is_local && lease::take_write_lease(file.as_fd()).is_ok();
    if !hold.delays_opens && !is_leased {
        return Err(io::Error::other(
            "without fanotify, it must be a local file of yours that no program has open",
        ));
    }
    lock(&file, system)?;
    let version = |file: &Metadata| (file.len(), file.modified().ok());
    if version(&file.metadata()?) != version(found.metadata()) {
        return Err(io::Error::other("another program is writing to it"));
    }
    change(&file, &|| hold.renew())?;
    if is_leased {
        lease::release(file.as_fd());
    }
    Ok(file)
}

/// Fails if [`change_alone`] would fail now.
pub(super) fn check_unused(found: &PathFd, guard: &OpenGuard) -> io::Result<()> {
    change_alone(found, guard, |_, _| Ok(())).map(drop)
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
