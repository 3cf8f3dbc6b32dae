//! Keeps other programs from writing to an output between the last look at it and its truncation.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;

use machine::file_system::{Capability, FileSystem};
use machine::sys::lease;
use machine::user_files::PathFd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::unistd::truncate;
use rustix::fs::{FlockOperation, OFlags, flock};

use super::OpenGuard;
use crate::description::Lock;

/// Sets the size of a file.
pub(super) type Resize<'a> = &'a dyn Fn(u64) -> io::Result<()>;

/// Lets `change` resize the file `found`, which must be as it was when it was found. Returns it, open for writing.
///
/// A write lease makes openers wait. There is none for a file that has a reader, like `tail -f`, that is on a server, or that is
/// another user's, so the guard does that then. Only a lock reaches the other clients of a file server. Without locks, their
/// writes and the program's own can overwrite each other anyway.
pub(super) fn change_alone(
    found: &PathFd,
    guard: &OpenGuard,
    change: impl FnOnce(Resize<'_>) -> io::Result<()>,
) -> io::Result<File> {
    let open = |access| found.reopen(access | OFlags::NONBLOCK);
    let change_if_same = |file: &File, resize: Resize<'_>| {
        let version = |file: &Metadata| (file.len(), file.modified().ok());
        if version(&file.metadata()?) != version(found.metadata()) {
            return Err(io::Error::other("another program is writing to it"));
        }
        change(resize)
    };
    let (file, system) = (open(OFlags::WRONLY)?, FileSystem::of_file(found));
    if !system.has(Capability::LocalDirectories) {
        let _hold = guard.hold(&file)?;
        lock(&file, system)?;
        return change_if_same(&file, &|size| file.set_len(size)).map(|()| file);
    }
    if lease::take_write_lease(file.as_fd()).is_ok() {
        change_if_same(&file, &|size| file.set_len(size))?;
        lease::release(file.as_fd());
        return Ok(file);
    }
    lock(&file, system)?;
    // The kernel tells the guard only whether there is any writer, so this process must be none.
    drop(file);
    let file = open(OFlags::RDONLY)?;
    let hold = guard.hold(&file)?;
    change_if_same(&file, &|size| Ok(truncate(&found.proc_fd_path(), size.cast_signed())?))?;
    drop(hold);
    open(OFlags::WRONLY)
}

/// Fails if [`change_alone`] would fail now.
pub(super) fn check_unused(found: &PathFd, guard: &OpenGuard) -> io::Result<()> {
    change_alone(found, guard, |_| Ok(())).map(drop)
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
