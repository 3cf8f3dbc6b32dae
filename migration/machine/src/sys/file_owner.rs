//! The receiver and the number of the signal that an open file sends (fcntl(2), F_GETOWN_EX and F_GETSIG).

use std::os::fd::{AsRawFd, BorrowedFd};

use super::{Errno, check};

/// Returns the `F_OWNER_*` kind and the ID of the thread, process or group that gets the signal, unless there is none.
///
/// # Errors
/// The errno of fcntl(2); EBADF for a file that is opened with `O_PATH`.
pub fn receiver(file: BorrowedFd<'_>) -> Result<Option<(u32, u32)>, Errno> {
    let mut owner = [0_u32; 2];
    // SAFETY: the kernel writes a `struct f_owner_ex`, which consists of these two integers.
    check(unsafe { libc::fcntl(file.as_raw_fd(), F_GETOWN_EX, owner.as_mut_ptr()) })?;
    Ok((owner[1] != 0).then_some(owner.into()))
}

/// Returns the signal, or 0 for the default.
///
/// # Errors
/// As for [`receiver`].
pub fn signal(file: BorrowedFd<'_>) -> Result<u64, Errno> {
    // SAFETY: the command takes no argument.
    check(unsafe { libc::fcntl(file.as_raw_fd(), F_GETSIG) })
}

/// The command that sets the signal. Like the following constants, it is from asm-generic/fcntl.h.
pub const F_SETSIG: i32 = 10;

/// The command that sets the receiver.
pub const F_SETOWN_EX: i32 = 15;

/// The kind of a receiver that is a process group.
pub const F_OWNER_PGRP: u32 = 2;

const F_GETSIG: i32 = 11;
const F_GETOWN_EX: i32 = 16;
