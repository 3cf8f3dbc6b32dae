//! Locks on parts of a file that belong to its open file description (fcntl(2), F_OFD_SETLK).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Locks one byte of a file that is open for writing, until the file is closed.
///
/// # Errors
/// The errno of fcntl(2); EAGAIN if the byte is locked already.
pub fn try_lock_byte(file: BorrowedFd<'_>, offset: u64) -> Result<(), Errno> {
    let lock =
        libc::flock { l_type: F_WRLCK, l_whence: 0, l_start: offset.cast_signed(), l_len: 1, l_pid: 0 };
    // SAFETY: the kernel only reads the local.
    check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) }).map(drop)
}

/// The libc crate's constant has another type than the field that takes it.
const F_WRLCK: i16 = 1;
