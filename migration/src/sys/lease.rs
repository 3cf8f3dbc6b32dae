//! Read leases on files (fcntl(2), F_SETLEASE): whoever opens one for writing, or cuts it, waits until the lease is given back.

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Takes a lease, which ends when the file is closed. This process hears of a writer by SIGIO, which it must be ready for.
///
/// # Errors
/// EAGAIN if the file is open for writing; others where there are no leases, as for files of other machines.
pub fn take(file: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the command takes an integer and no pointer.
    check(i64::from(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) })).map(drop)
}

/// Gives a lease back, if there is one.
pub fn release(file: BorrowedFd<'_>) {
    // SAFETY: the command takes an integer and no pointer.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_UNLCK) };
}

/// Whether the lease is there, and no writer has run into it.
#[must_use]
pub fn is_intact(file: BorrowedFd<'_>) -> bool {
    // SAFETY: the command takes no argument.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLEASE) == libc::F_RDLCK }
}
