//! Read leases on files (fcntl(2), F_SETLEASE): a process that opens the file for writing or truncates it blocks until
//! the lease is released.

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Takes a read lease, which ends when the file is closed. This process gets SIGIO when a writer arrives, and must
/// handle it.
///
/// # Errors
/// EAGAIN if the file is open for writing; other errors where leases are unsupported, as on network file systems.
pub fn take_read_lease(file: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the command takes an integer and no pointer.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) }).map(drop)
}

/// Returns whether any process has a file open or mapped for writing. The kernel reveals that only by refusing a lease,
/// so one is taken and released at once. The caller need not handle SIGIO.
///
/// # Errors
/// Fails where leases are unsupported, or if this process may not take one.
pub fn has_writers(file: BorrowedFd<'_>) -> Result<bool, Errno> {
    // SIGURG is ignored by default, so a writer that arrives in between does not kill this process.
    // SAFETY: the command takes an integer and no pointer.
    let set_signal = |signal: i32| check(unsafe { libc::fcntl(file.as_raw_fd(), F_SETSIG, signal) });
    set_signal(libc::SIGURG)?;
    let taken = take_read_lease(file);
    // Releasing a lease restores the default signal.
    match taken {
        Ok(()) => release(file),
        Err(_) => _ = set_signal(0)?,
    }
    match taken {
        Ok(()) => Ok(false),
        Err(Errno(libc::EAGAIN)) => Ok(true),
        Err(errno) => Err(errno),
    }
}

/// Releases the file lease, if there is one.
pub fn release(file: BorrowedFd<'_>) {
    // SAFETY: the command takes an integer and no pointer.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK) };
}

/// Returns whether the file lease is still held and no writer has started to break it.
#[must_use]
pub fn is_intact(file: BorrowedFd<'_>) -> bool {
    // SAFETY: the command takes no argument.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLEASE) == libc::F_RDLCK }
}

/// The fcntl(2) command that selects the signal for a broken lease, which the libc crate lacks.
const F_SETSIG: i32 = 10;
